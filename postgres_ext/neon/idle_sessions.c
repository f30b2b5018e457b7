/*
 * idle_sessions.c
 *		Sessions that wait in a pool give way to a statement that needs their database alone.
 *
 * No client holds such a session, so no user could close it.  A backend of SQL
 * over HTTP decides by itself whether it is in the proxy's pool: that is from
 * DISCARD ALL to the next statement.  It ends with the error of an idle timeout,
 * by which the proxy knows that a request that crossed it has not begun.
 */
#include "neon.h"

#include <signal.h>

#include "catalog/pg_database.h"
#include "commands/dbcommands.h"
#include "commands/defrem.h"
#include "miscadmin.h"
#include "parser/analyze.h"
#include "storage/proc.h"
#include "utils/backend_status.h"
#include "utils/lsyscache.h"

#define POOLER_REQUEST		"asking pools to close their idle sessions" /* as compute_ctl looks for it in the log */

static volatile sig_atomic_t is_in_pool = false;
static volatile sig_atomic_t is_in_the_way = false;

static ClientAuthentication_hook_type previous_client_authentication = NULL;
static post_parse_analyze_hook_type previous_post_parse = NULL;

static void
leave_if_idle(void)
{
	if (!is_in_pool || !is_in_the_way)
		return;
	IdleSessionTimeout = 1;		/* the server ignores the timeout while the setting is 0 */
	IdleSessionTimeoutPending = true;
	InterruptPending = true;
	SetLatch(MyLatch);
}

static void
handle_request(SIGNAL_ARGS)
{
	int			saved_errno = errno;

	is_in_the_way = true;
	leave_if_idle();
	errno = saved_errno;
}

/* Every statement comes here before it does anything, and before the client hears of it. */
static void
leave_pool(ParseState *state, Query *query, NeonJumble *jumble)
{
	is_in_pool = false;
	CHECK_FOR_INTERRUPTS();
	if (previous_post_parse)
		previous_post_parse(state, query, jumble);
}

static void
note_login(Port *port, int status)
{
	if (neon_is_http_session())
	{
		pqsignal(SIGUSR2, handle_request);	/* the other backends of clients ignore it */
		previous_post_parse = post_parse_analyze_hook;
		post_parse_analyze_hook = leave_pool;
	}
	if (previous_client_authentication)
		previous_client_authentication(port, status);
}

/* Call this after DISCARD ALL, which would reset the timeout's setting. */
void
neon_note_discard(void)
{
	is_in_pool = true;
	neon_await_request();
	leave_if_idle();
}

/* The database that the statement needs without other sessions; NULL if there is none. */
static const char *
database_needed_alone(const Node *statement)
{
	ListCell   *cell;

	if (IsA(statement, DropdbStmt))
		return ((const DropdbStmt *) statement)->dbname;
	if (IsA(statement, RenameStmt) && ((const RenameStmt *) statement)->renameType == OBJECT_DATABASE)
		return ((const RenameStmt *) statement)->subname;
	if (!IsA(statement, CreatedbStmt))
		return NULL;
	foreach(cell, ((const CreatedbStmt *) statement)->options)
		if (strcmp(lfirst_node(DefElem, cell)->defname, "template") == 0 && lfirst_node(DefElem, cell)->arg != NULL)
			return defGetString(lfirst_node(DefElem, cell));
	return "template1";
}

/* The server then waits up to five seconds for the other sessions to end. */
void
neon_close_idle_sessions(const Node *statement)
{
	const char *name = database_needed_alone(statement);
	Oid			database = name == NULL ? InvalidOid : get_database_oid(name, true);
	bool		has_local_client = false;

	if (!OidIsValid(database))
		return;
	pgstat_clear_backend_activity_snapshot();
	for (int i = 1; i <= pgstat_fetch_stat_numbackends(); i++)
	{
		const PgBackendStatus *other = &pgstat_get_local_beentry_by_index(i)->backendStatus;

		if (other->st_backendType != B_BACKEND || other->st_databaseid != database || other->st_procpid == MyProcPid)
			continue;
		has_local_client |= other->st_clientaddr.addr.ss_family == AF_UNIX;
		(void) kill(other->st_procpid, SIGUSR2);	/* it may have ended meanwhile */
	}
	if (has_local_client)		/* only PgBouncer knows which of its backends are free */
		ereport(LOG_SERVER_ONLY, (errmsg_internal(POOLER_REQUEST), errhidestmt(true)));
}

void
neon_watch_pooling(void)
{
	previous_client_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = note_login;
}
