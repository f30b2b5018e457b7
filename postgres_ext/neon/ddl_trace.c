/*
 * ddl_trace.c
 *		Say in the WAL which locks a transaction has held against writers, and what it did meanwhile.
 *
 * The migration check reads this (compute/jobs/history/check/trace.py has the
 * format), so a migration needs no preparation.  The trace is one logical message
 * of database 0 before the commit: SQL cannot forge that, and logical decoding
 * skips it.  A transaction that has only written for long leaves its start time.
 *
 * Tracing changes no result and reads no catalog.  A transaction without DDL pays
 * one reading of the clock, if it has written.
 */
#include "neon.h"

#include "access/relscan.h"
#include "access/tableam.h"
#include "access/xact.h"
#include "access/xlog.h"
#include "access/xloginsert.h"
#include "commands/defrem.h"
#include "miscadmin.h"
#include "pgstat.h"
#include "storage/proc.h"
#include "tcop/pquery.h"
#include "utils/fmgrprotos.h"
#include "utils/guc.h"
#include "utils/json.h"
#include "utils/memutils.h"
#include "utils/rel.h"

#define TRACE_BYTES		(4 << 20)
#define TEXT_BYTES		2000
#define LONG_US			USECS_PER_SEC
#define SCAN_ROWS		1000	/* fewer are a lookup in a small table */
#define MANY_LOCKS		4096	/* beyond, a search after each quick statement would make a restore quadratic */
#define QUICK_US		10000

/* What the trace has of a relation. */
typedef struct Note
{
	Oid			relation;
	LOCKMODE	mode;			/* the strongest */
	Oid			file;			/* the last one that this transaction gave it */
	int64		rows_before;	/* its counter includes earlier transactions; -1 before the first scan */
	int64		rows_traced;
} Note;

typedef struct Statement
{
	const char *text;
	int			length;
	TimestampTz started;
	bool		truncates;
} Statement;

/* Of the current transaction, in its memory.  notes is NULL until it runs DDL. */
static HTAB *notes = NULL;
static StringInfoData events;
static Statement described;		/* the last statement in the events */
static TimestampTz skipped_since;	/* the start of the first statement after which the locks were not searched */
static bool has_locks;

static const Statement *running = NULL; /* the innermost DDL; it may span transactions */
static Statement scanning = {"", 0, 0, false};	/* the last query that has begun a scan */
static int	ddl_lock_timeout_ms = 0;
static TableAmRoutine heap;

static void
begin_trace(void)
{
	HASHCTL		layout = {.keysize = sizeof(Oid),.entrysize = sizeof(Note),.hcxt = TopTransactionContext};
	MemoryContext before;

	if (notes != NULL)
		return;
	before = MemoryContextSwitchTo(TopTransactionContext);
	initStringInfo(&events);
	MemoryContextSwitchTo(before);
	described = (Statement) {0};
	skipped_since = 0;
	has_locks = false;
	notes = hash_create("neon trace", 16, &layout, HASH_ELEM | HASH_BLOBS | HASH_CONTEXT);
}

static Note *
note_of(Oid relation)
{
	bool		found;
	Note	   *note = hash_search(notes, &relation, HASH_ENTER, &found);

	if (!found)
		*note = (Note) {.relation = relation,.rows_before = -1};
	return note;
}

static Statement
statement_in(const char *text, const PlannedStmt *plan, TimestampTz started)
{
	bool		is_located = text != NULL && plan != NULL && plan->stmt_location >= 0;
	Statement	statement = {text == NULL ? "" : text + (is_located ? plan->stmt_location : 0),.started = started};

	statement.length = is_located && plan->stmt_len > 0 ? plan->stmt_len : (int) strnlen(statement.text, TEXT_BYTES + 1);
	return statement;
}

static void
add_event(const Statement *statement, const char *kind, Oid relation, int64 value)
{
	if (events.len >= TRACE_BYTES)
		return;
	if (statement->text != described.text || statement->started != described.started)
	{
		char	   *text = pnstrdup(statement->text, Min(statement->length, TEXT_BYTES));

		/* WAL reaches backups.  A column may be called "password", so the text ends only where a value can begin. */
		text[neon_length_without_password(text)] = '\0';
		appendStringInfo(&events, ",[\"statement\",%d,%lld,", LockTimeout, (long long) statement->started);
		escape_json(&events, text);
		appendStringInfo(&events, ",%s]", (int) strlen(text) < statement->length ? "true" : "false");
		pfree(text);
		described = *statement;
	}
	appendStringInfo(&events, ",[\"%s\",%u,%lld]", kind, relation, (long long) value);
}

/* Others can use it, and it is no catalog. */
static bool
is_shared(Relation relation)
{
	return RelationGetRelid(relation) >= FirstNormalObjectId && relation->rd_createSubid == InvalidSubTransactionId &&
		relation->rd_rel->relpersistence != RELPERSISTENCE_TEMP;
}

static void
trace_locks(const Statement *statement, bool may_skip)
{
	HTAB	   *locks = neon_local_locks();
	Statement	unknown = {"", 0, skipped_since, false};
	HASH_SEQ_STATUS scan;
	LOCALLOCK  *lock;

	if (may_skip && hash_get_num_entries(locks) > MANY_LOCKS && GetCurrentTimestamp() < statement->started + QUICK_US)
	{
		skipped_since = skipped_since != 0 ? skipped_since : statement->started;
		return;
	}
	for (hash_seq_init(&scan, locks); (lock = hash_seq_search(&scan)) != NULL;)
	{
		Oid			oid = lock->tag.lock.locktag_field2;
		Relation	relation;
		Note	   *note;

		if (lock->tag.lock.locktag_type != LOCKTAG_RELATION || lock->tag.mode < ShareLock || lock->nLocks == 0 || oid < FirstNormalObjectId)
			continue;
		/* The cache has forgotten a relation that was dropped. */
		if ((relation = neon_cached_relation(oid)) != NULL && !is_shared(relation))
			continue;
		if (lock->tag.mode > (note = note_of(oid))->mode)
		{
			add_event(skipped_since != 0 ? &unknown : statement, "lock", oid, note->mode = lock->tag.mode);
			has_locks = true;
		}
		if (relation != NULL && relation->rd_firstRelfilelocatorSubid != InvalidSubTransactionId &&
			relation->rd_rel->relfilenode != note->file)
		{
			note->file = relation->rd_rel->relfilenode;
			if (!statement->truncates)
				add_event(statement, "rewrite", oid, note->file);
		}
	}
	skipped_since = 0;
}

static int64
rows_scanned(Relation relation)
{
	return DatumGetInt64(DirectFunctionCall1(pg_stat_get_xact_tuples_returned, ObjectIdGetDatum(RelationGetRelid(relation))));
}

/* A query's scans end after its portal has run, so its text is copied when one begins. */
static void
remember_query(void)
{
	static char text[TEXT_BYTES];
	static Statement last;
	Statement	query = {"", 0, GetCurrentStatementStartTimestamp(), false};

	if (ActivePortal != NULL && ActivePortal->stmts != NIL)
		query = statement_in(ActivePortal->sourceText, linitial(ActivePortal->stmts), query.started);
	if (query.text == last.text && query.started == last.started)
		return;
	last = query;
	scanning = (Statement) {memcpy(text, query.text, Min(query.length, TEXT_BYTES)), query.length, GetCurrentTimestamp(), false};
}

static TableScanDesc
begin_scan(Relation relation, Snapshot snapshot, int count, struct ScanKeyData *keys, ParallelTableScanDesc parallel, uint32 flags)
{
	if (notes != NULL && (flags & SO_TYPE_SEQSCAN) && is_shared(relation))
	{
		Note	   *note = note_of(RelationGetRelid(relation));

		if (note->rows_before < 0)
			note->rows_before = rows_scanned(relation);
		if (running == NULL)
			remember_query();
	}
	return heap.scan_begin(relation, snapshot, count, keys, parallel, flags);
}

/* A loop may scan often, so a further event needs as many rows again.  The rows of parallel workers are not known. */
static void
trace_scan(TableScanDesc scan)
{
	Note	   *note = note_of(RelationGetRelid(scan->rs_rd));
	bool		is_counted = scan->rs_parallel == NULL && pgstat_track_counts;
	int64		rows;

	if (note->rows_before < 0)
		return;
	rows = rows_scanned(scan->rs_rd) - note->rows_before;
	if (!is_counted || rows >= Max(SCAN_ROWS, 2 * note->rows_traced))
	{
		add_event(running != NULL ? running : &scanning, "scan", note->relation, is_counted ? rows - note->rows_traced : -1);
		note->rows_traced = rows;
	}
}

static void
end_scan(TableScanDesc scan)
{
	if (notes != NULL && (scan->rs_flags & SO_TYPE_SEQSCAN) && is_shared(scan->rs_rd))
		trace_scan(scan);
	heap.scan_end(scan);
}

static void
write_trace(void)
{
	TimestampTz started = GetCurrentTransactionStartTimestamp();
	bool		has_written = XactLastRecEnd != InvalidXLogRecPtr && TransactionIdIsValid(GetTopTransactionIdIfAny());
	TimestampTz now;
	char		head[128];
	int			length;

	if (running != NULL)
		begin_trace();
	if (notes != NULL && (running != NULL || skipped_since != 0))
		trace_locks(running != NULL ? running : &(Statement) {"", 0, skipped_since, false}, false);
	has_locks &= notes != NULL;
	if ((!has_locks && !has_written) || ((now = GetCurrentTimestamp()) < started + LONG_US && !has_locks) || RecoveryInProgress())
		return;
	length = snprintf(head, sizeof(head), "[%u,%lld,%lld,%s", MyDatabaseId, (long long) started, (long long) now,
					  has_locks && events.len >= TRACE_BYTES ? "true" : "false");
	neon_begin_message("neon-trace", "", length + (has_locks ? events.len : 0) + 1);
	XLogRegisterData(head, length);
	if (has_locks)
		XLogRegisterData(events.data, events.len);
	XLogRegisterData("]", 1);
	(void) neon_end_message();
}

static void
end_transaction(XactEvent event, void *arg)
{
	if (event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE)
		write_trace();
	notes = NULL;
	/* VACUUM FULL goes on with its next table in another transaction. */
	if (running != NULL && event == XACT_EVENT_COMMIT)
		((Statement *) running)->started = GetCurrentTimestamp();
}

/* Such a statement has to wait for older transactions, and locks only an index that nobody uses any more. */
static bool
is_concurrent(const Node *statement)
{
	ListCell   *cell;

	if (IsA(statement, ReindexStmt))
		foreach(cell, ((const ReindexStmt *) statement)->params)
			if (strcmp(lfirst_node(DefElem, cell)->defname, "concurrently") == 0)
				return defGetBoolean(lfirst(cell));
	return (IsA(statement, IndexStmt) && ((const IndexStmt *) statement)->concurrent) ||
		(IsA(statement, DropStmt) && ((const DropStmt *) statement)->concurrent);
}

/* The forms with CONCURRENTLY have to wait, and can leave a half-finished change behind if they fail. */
static bool
may_time_out(const Statement *statement)
{
	return strcasestr(pnstrdup(statement->text, statement->length), "concurrently") == NULL;
}

/* Run a utility statement, and trace it if it can take a strong lock. */
void
neon_run_traced(const NeonUtility *call, void (*run) (const NeonUtility *))
{
	Node	   *node = call->plan->utilityStmt;
	const Statement *outer = running;
	Statement	statement;
	volatile bool has_timeout = false;

	if (call->context == PROCESS_UTILITY_SUBCOMMAND || IsA(node, TransactionStmt) || is_concurrent(node) ||
		!(IsA(node, LockStmt) || IsA(node, TruncateStmt) || IsA(node, ReindexStmt) || IsA(node, VacuumStmt) ||
		  (!IsA(node, ExecuteStmt) && GetCommandLogLevel(node) == LOGSTMT_DDL)))
	{
		run(call);
		return;
	}
	begin_trace();
	if (outer != NULL)
		trace_locks(outer, true);
	statement = statement_in(call->query, call->plan, GetCurrentTimestamp());
	statement.truncates = IsA(node, TruncateStmt);
	running = &statement;
	if (ddl_lock_timeout_ms > 0 && LockTimeout == 0 && may_time_out(&statement))
	{
		LockTimeout = ddl_lock_timeout_ms;
		has_timeout = true;
	}
	PG_TRY();
	{
		run(call);
		begin_trace();
		trace_locks(&statement, true);
	}
	PG_FINALLY();
	{
		running = outer;
		if (has_timeout && LockTimeout == ddl_lock_timeout_ms)
			LockTimeout = 0;
	}
	PG_END_TRY();
}

/* After neon_guard_commits(): the later callback runs first, and that one has to see the trace's WAL. */
void
neon_trace_ddl(void)
{
	const TableAmRoutine *routines = GetHeapamTableAmRoutine();

	heap = *routines;
	neon_replace_pointer((void **) &routines->scan_begin, (void *) begin_scan);
	neon_replace_pointer((void **) &routines->scan_end, (void *) end_scan);
	RegisterXactCallback(end_transaction, NULL);
}

void
neon_define_ddl_lock_timeout(void)
{
	DefineCustomIntVariable("neon.ddl_lock_timeout", "The lock_timeout of DDL that has none; 0 for no limit.", NULL,
							&ddl_lock_timeout_ms, 0, 0, INT_MAX, PGC_USERSET, GUC_UNIT_MS, NULL, NULL, NULL);
}
