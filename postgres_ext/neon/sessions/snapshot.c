/*
 * snapshot.c
 *		Describes a session to the proxy, and restores it in another backend.
 *
 * Invariant: a restore gives the session all of its snapshot, or ends the backend.
 */
#include "sessions/sessions.h"

#include "commands/prepare.h"
#include "miscadmin.h"
#include "storage/proc.h"

#define FORMAT		1
#define SLACK_BYTES	8192		/* of outdated records, beyond as many as the snapshot has */

static int	sent_idle_timeout = 0;

static uint64
login_settings(void)
{
	static uint64 digest;
	static bool is_known = false;

	if (!is_known)
		digest = neon_digest_login_settings();
	is_known = true;
	return digest;
}

/* The proxy reads the timeline and the timeout: see kept_session.py. */
static void
put_origin(StringInfo out)
{
	StringInfoData fields;

	initStringInfo(&fields);
	pq_sendbyte(&fields, FORMAT);
	pq_sendbyte(&fields, PG_MAJORVERSION_NUM);
	neon_put_text(&fields, neon_timeline_id);
	pq_sendint32(&fields, MyDatabaseId);
	pq_sendint32(&fields, GetAuthenticatedUserId());
	pq_sendint64(&fields, login_settings());
	pq_sendint32(&fields, sent_idle_timeout = IdleSessionTimeout);
	neon_put_record(out, RECORD_ORIGIN, &fields);
}

static void
check_origin(StringInfo in)
{
	if (pq_getmsgbyte(in) != FORMAT || pq_getmsgbyte(in) != PG_MAJORVERSION_NUM)
		neon_refuse_resume("other_version", "the endpoint runs another major version now");
	if (strcmp(neon_get_text(in), neon_timeline_id) != 0)
		neon_refuse_resume("other_data", "the branch has been restored, reset or replaced");
	if (pq_getmsgint(in, 4) != MyDatabaseId || pq_getmsgint(in, 4) != GetAuthenticatedUserId())
		neon_refuse_resume("other_data", "its database or role has been replaced by another of the same name");
	if ((uint64) pq_getmsgint64(in) != login_settings())
		neon_refuse_resume("other_defaults", "ALTER ROLE or ALTER DATABASE has changed its default settings");
}

/* After each utility statement that has succeeded, at any depth. */
void
neon_note_session_statement(const Node *statement)
{
	neon_note_obstacles(statement);
	if (!neon_session_is_kept)
		return;
	if (!IsA(statement, TransactionStmt))
		neon_settings_may_differ = true;
	if (IsA(statement, PrepareStmt))
		neon_note_prepare(((const PrepareStmt *) statement)->name);
	if (IsA(statement, DiscardStmt) &&
		(((const DiscardStmt *) statement)->target == DISCARD_ALL || ((const DiscardStmt *) statement)->target == DISCARD_SEQUENCES))
		neon_forget_sequences();
}

static bool
put_state(StringInfo out, bool all)
{
	neon_put_libraries(out, all);
	neon_put_unlogged(out, all);
	neon_put_settings(out, all);
	return neon_put_statements(out, all);
}

/* Append the records of a mark; its obstacle.  While there is one, the proxy's snapshot is left as it is. */
uint8
neon_describe_session(StringInfo out, bool leaves, uint8 *flags)
{
	static int	room = -1;		/* for changes, until the snapshot begins anew */
	int			begin = out->len;
	uint8		obstacle = neon_find_obstacle(leaves);

	(void) login_settings();
	if (obstacle != NO_OBSTACLE)
		return obstacle;
	neon_settings_may_differ |= leaves;
	if (room < 0 || sent_idle_timeout != IdleSessionTimeout || !put_state(out, false) || (room -= out->len - begin) < 0)
	{
		out->len = begin;
		*flags |= MARK_REPLACES;
		put_origin(out);
		(void) put_state(out, true);
		room = Max(0, Min(out->len + SLACK_BYTES, SNAPSHOT_MAX_BYTES * 3 / 4 - out->len));
	}
	if (leaves)
		neon_put_sequences(out);
	return NO_OBSTACLE;
}

static char
next_record(StringInfo snapshot, StringInfo fields)
{
	char		kind = pq_getmsgbyte(snapshot);

	fields->cursor = 0;
	fields->len = pq_getmsgint(snapshot, 4);
	fields->data = (char *) pq_getmsgbytes(snapshot, fields->len);
	return kind;
}

/* In a transaction, where any error is fatal.  Whether the session has an unnamed statement. */
bool
neon_restore_session(StringInfo snapshot, int64 idle_ms)
{
	StringInfoData fields,
				settings = {0},
				statements;

	if (next_record(snapshot, &fields) != RECORD_ORIGIN)
		elog(ERROR, "the snapshot of the session has no origin");
	check_origin(&fields);
	for (statements = *snapshot; snapshot->cursor < snapshot->len;)
	{
		char		kind = next_record(snapshot, &fields);

		if (kind == RECORD_SETTINGS)
			settings = fields;
		else if (kind == RECORD_LIBRARY)
			neon_restore_library(&fields);
		else if (kind == RECORD_UNLOGGED)
			neon_restore_unlogged(&fields);
		else if (kind == RECORD_SEQUENCE)
			neon_restore_sequence(&fields);
		else if (kind != RECORD_STATEMENT && kind != RECORD_DEALLOCATION)
			neon_refuse_resume("other_version", "the endpoint runs an older release now");
	}
	neon_restore_settings(&settings);
	if (IdleSessionTimeout > 0 && idle_ms > IdleSessionTimeout)
		neon_refuse_resume("idle_timeout", "it was idle for longer than idle_session_timeout");
	DropAllPreparedStatements();	/* those of a login trigger */
	while (statements.cursor < statements.len)	/* after the settings, which a prepared SHOW needs */
	{
		char		kind = next_record(&statements, &fields);

		if (kind == RECORD_STATEMENT)
			neon_restore_statement(&fields);
		else if (kind == RECORD_DEALLOCATION)
			neon_restore_deallocation(&fields);
	}
	return neon_restore_unnamed();
}
