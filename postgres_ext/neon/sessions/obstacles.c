/*
 * obstacles.c
 *		State that no snapshot can carry, and that therefore ends a session with its backend.
 */
#include "sessions/sessions.h"

#include "access/genam.h"
#include "access/parallel.h"
#include "access/table.h"
#include "access/xact.h"
#include "access/xlog.h"
#include "catalog/namespace.h"
#include "catalog/pg_depend.h"
#include "catalog/pg_namespace.h"
#include "executor/executor.h"
#include "miscadmin.h"
#include "replication/origin.h"
#include "replication/slot.h"
#include "storage/proc.h"
#include "utils/fmgroids.h"
#include "utils/fmgrprotos.h"
#include "utils/memutils.h"
#include "utils/rel.h"

static volatile bool *unlogged_users;	/* for each PGPROC of a backend; a parallel worker sets its leader's */
#define used_unlogged (unlogged_users[(IsParallelWorker() ? MyProc->lockGroupLeader : MyProc) - ProcGlobal->allProcs])
static bool has_listened = false;
static bool may_have_changed = true;	/* temporary objects or channels */
static XLogRecPtr asynchronous_commit = InvalidXLogRecPtr;

/* compute_ctl changes it whenever unlogged tables lose their rows. */
static const char *
unlogged_epoch(void)
{
	return getenv("NEON_UNLOGGED_EPOCH") != NULL ? getenv("NEON_UNLOGGED_EPOCH") : "";
}

void
neon_put_unlogged(StringInfo out, bool all)
{
	static bool is_sent = false;

	if (used_unlogged && (all || !is_sent))
		neon_put_text_record(out, RECORD_UNLOGGED, unlogged_epoch());
	is_sent = used_unlogged;
}

void
neon_restore_unlogged(StringInfo in)
{
	if (unlogged_epoch()[0] == '\0' || strcmp(neon_get_text(in), unlogged_epoch()) != 0)
		neon_refuse_resume("unlogged_tables", "it has used unlogged tables, which have been emptied");
	used_unlogged = true;
}

/*
 * By its locks, a transaction shows all that it has used: partitions, and the
 * tables of triggers and COPY too.  Their descriptors are open or cached.
 */
static bool
has_locked_unlogged(void)
{
	HASH_SEQ_STATUS scan;
	LOCALLOCK  *lock;
	bool		found = false;

	for (hash_seq_init(&scan, neon_local_locks()); (lock = hash_seq_search(&scan)) != NULL;)
	{
		Relation	relation = lock->tag.lock.locktag_type == LOCKTAG_RELATION ? neon_cached_relation(lock->tag.lock.locktag_field2) : NULL;

		found |= relation != NULL && relation->rd_rel->relpersistence == RELPERSISTENCE_UNLOGGED;
	}
	return found;
}

/* Before locks are released.  What a transaction has read counts however it ends. */
static void
note_locks(void)
{
	bool		counts = neon_session_is_kept || (IsParallelWorker() && MyProc->lockGroupLeader != NULL);

	if (counts && !used_unlogged && IsNormalProcessingMode() && has_locked_unlogged())
		used_unlogged = true;
}

static void
note_subtransaction(SubXactEvent event, SubTransactionId own, SubTransactionId parent, void *arg)
{
	if (event == SUBXACT_EVENT_ABORT_SUB)
		note_locks();
}

static void
note_transaction(XactEvent event, void *arg)
{
	if (event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE || event == XACT_EVENT_ABORT ||
		event == XACT_EVENT_PARALLEL_PRE_COMMIT || event == XACT_EVENT_PARALLEL_ABORT)
		note_locks();
	if (neon_session_is_kept && event == XACT_EVENT_COMMIT && synchronous_commit == SYNCHRONOUS_COMMIT_OFF && TransactionIdIsValid(GetTopTransactionIdIfAny()))
		asynchronous_commit = Max(asynchronous_commit, XactLastCommitEnd);
}

void
neon_note_obstacles(const Node *statement)
{
	may_have_changed |= !IsA(statement, TransactionStmt) && !IsA(statement, VariableSetStmt);
	has_listened |= IsA(statement, ListenStmt);
}

static bool
has_objects(Oid schema)
{
	Relation	dependencies = table_open(DependRelationId, AccessShareLock);
	ScanKeyData keys[2];
	SysScanDesc scan;
	bool		found;

	ScanKeyInit(&keys[0], Anum_pg_depend_refclassid, BTEqualStrategyNumber, F_OIDEQ, NamespaceRelationId);
	ScanKeyInit(&keys[1], Anum_pg_depend_refobjid, BTEqualStrategyNumber, F_OIDEQ, schema);
	scan = systable_beginscan(dependencies, DependReferenceIndexId, true, NULL, lengthof(keys), keys);
	found = systable_getnext(scan) != NULL;
	systable_endscan(scan);
	table_close(dependencies, AccessShareLock);
	return found;
}

static bool
listens(void)
{
	LOCAL_FCINFO(call, 0);
	ReturnSetInfo rows = {.type = T_ReturnSetInfo,.econtext = CreateStandaloneExprContext(),.allowedModes = SFRM_ValuePerCall};
	FmgrInfo	function;
	bool		found = false;

	fmgr_info(F_PG_LISTENING_CHANNELS, &function);
	InitFunctionCallInfoData(*call, &function, 0, InvalidOid, NULL, (Node *) &rows);
	/* to its end, because it may be scanning a hash table */
	for ((void) FunctionCallInvoke(call); rows.isDone != ExprEndResult; (void) FunctionCallInvoke(call))
		found = true;
	FreeExprContext(rows.econtext, true);
	return found;
}

/* Those that only utility statements change, and whose check needs a transaction. */
static uint8
find_created_obstacle(void)
{
	static uint8 obstacle = NO_OBSTACLE;
	MemoryContext context = CurrentMemoryContext;
	Oid			schema,
				toast_schema;

	GetTempNamespaceState(&schema, &toast_schema);
	if (may_have_changed && (OidIsValid(schema) || has_listened))
	{
		StartTransactionCommand();
		has_listened = listens();
		obstacle = has_listened ? OBSTACLE_LISTEN : OidIsValid(schema) && has_objects(schema) ? OBSTACLE_TEMPORARY_OBJECTS : NO_OBSTACLE;
		CommitTransactionCommand();
		MemoryContextSwitchTo(context);
	}
	may_have_changed = false;
	return obstacle;
}

/* Between transactions these are advisory locks. */
static bool
has_locks(void)
{
	for (int i = 0; i < NUM_LOCK_PARTITIONS; i++)
		if (!neon_lock_list_is_empty(&MyProc->myProcLocks[i]))
			return true;
	return false;
}

/* Between transactions only held cursors have a portal.  One that has failed still exists for its session. */
static bool
has_held_cursor(void)
{
	static HTAB *portals = NULL;

	Assert(!IsTransactionState());
	if (portals == NULL && (portals = neon_find_table("Portal hash")) == NULL)
		elog(FATAL, "could not find the server's table of portals");
	return hash_get_num_entries(portals) > 0;
}

static bool
has_replication_state(void)
{
	for (int i = 0; i < max_replication_slots; i++)
		if (neon_slot_is_mine(&ReplicationSlotCtl->replication_slots[i]))
			return true;
	return replorigin_session_origin != InvalidRepOriginId || get_backup_status() != SESSION_BACKUP_NONE;
}

/* Between transactions, or in one that has only prepared statements.  What even a clean stop would take from any session. */
uint8
neon_find_lasting_obstacle(void)
{
	static uint8 held = NO_OBSTACLE;	/* as of the last transaction's end */

	if (!IsTransactionState())
		held = has_locks() ? OBSTACLE_ADVISORY_LOCK : has_held_cursor() ? OBSTACLE_HELD_CURSOR : find_created_obstacle();
	if (neon_session_is_kept && !neon_statements_fit())
		return OBSTACLE_TOO_LARGE;
	if (neon_has_stateful_library)
		return OBSTACLE_LIBRARY;
	if (neon_has_random_seed)
		return OBSTACLE_RANDOM_SEED;
	if (held != NO_OBSTACLE)
		return held;
	if (has_replication_state())
		return OBSTACLE_REPLICATION;
	return neon_session_is_kept && neon_has_stale_literal() ? OBSTACLE_TIME_LITERAL : NO_OBSTACLE;
}

/*
 * Between transactions, or in one that has only prepared statements.  Unless the backend leaves, this
 * assumes that a crash follows.  A backend that leaves first makes its asynchronous commits durable.
 */
uint8
neon_find_obstacle(bool leaves)
{
	uint8		of_login = neon_find_login_obstacle(leaves);
	uint8		lasting;

	neon_end_login();
	if (leaves && asynchronous_commit != InvalidXLogRecPtr)
	{
		XLogFlush(asynchronous_commit);
		(void) neon_wait_for_quorum(asynchronous_commit);
	}
	if ((lasting = neon_find_lasting_obstacle()) != NO_OBSTACLE)
		return lasting;
	if (used_unlogged && (!leaves || pg_atomic_read_u32(&neon_shared->drains) == DRAIN_LOSES_UNLOGGED))
		return OBSTACLE_UNLOGGED_TABLES;
	if (asynchronous_commit != InvalidXLogRecPtr && !neon_is_committed(asynchronous_commit))
		return OBSTACLE_ASYNCHRONOUS_COMMIT;
	return of_login;
}

/* Once MaxBackends is known. */
void
neon_set_up_obstacles(void)
{
	unlogged_users = neon_map_shared(MaxBackends * sizeof(bool));
}

void
neon_begin_obstacles(void)
{
	used_unlogged = false;
}

void
neon_watch_obstacles(void)
{
	RegisterXactCallback(note_transaction, NULL);
	RegisterSubXactCallback(note_subtransaction, NULL);
}
