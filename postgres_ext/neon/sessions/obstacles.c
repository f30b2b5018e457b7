/*
 * obstacles.c
 *		State that no snapshot can carry, and that therefore ends a session with its backend.
 */
#include "sessions/sessions.h"

#include <dlfcn.h>
#include <fnmatch.h>

#include "access/genam.h"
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
#include "utils/portal.h"
#include "utils/rel.h"

/* Libraries that keep nothing between transactions but settings and caches.  All others count as stateful. */
static const char *const stateless[] = {
	"_int", "address_standardizer-3", "amcheck", "autoinc", "bloom", "btree_gin", "btree_gist", "citext", "cube", "dict_int",
	"dict_snowball", "dict_xsyn", "earthdistance", "fuzzystrmatch", "hstore", "insert_username", "lo", "ltree", "moddatetime",
	"pageinspect", "pg_buffercache", "pg_freespacemap", "pg_prewarm", "pg_trgm", "pg_visibility", "pgcrypto", "pgrowlocks",
	"pgstattuple", "plpgsql", "postgis-3", "postgis_raster-3", "postgis_sfcgal-3", "postgis_topology-3", "postgres_fdw", "seg",
	"sslinfo", "tablefunc", "tcn", "tsm_system_rows", "tsm_system_time", "unaccent", "uuid-ossp", "vector"
};

/* Likewise, but the server loads them by itself. */
static const char *const implicit[] = {
	"llvmjit", "libpqwalreceiver", "pgoutput", "pg_cron", "pg_stat_statements", "utf8_and_*", "*_and_mic", "euc*", "latin2_and_*"
};

static uint64 loaded = 0;		/* a bit for each of the stateless ones */
static bool has_stateful_library = false;
static bool has_logged_in = false;
static bool used_unlogged = false;
static bool has_listened = false;
static bool may_have_changed = true;	/* temporary objects or channels */
static XLogRecPtr asynchronous_commit = InvalidXLogRecPtr;

StaticAssertDecl(lengthof(stateless) <= 64, "a bit for each library");

/* The server has found this in a library. */
void
neon_note_symbol(const char *name, void *address)
{
	Dl_info		library;
	char		file[MAXPGPATH] = "";

	if (!neon_session_is_kept || (!has_logged_in && (strcmp(name, "_PG_init") == 0 || strcmp(name, "Pg_magic_func") == 0)))
		return;					/* the next login preloads the same */
	if (dladdr(address, &library) != 0)
		strlcpy(file, basename(library.dli_fname), sizeof(file));
	file[strcspn(file, ".")] = '\0';
	for (size_t i = 0; i < lengthof(implicit); i++)
		if (fnmatch(implicit[i], file, 0) == 0)
			return;
	for (size_t i = 0; i < lengthof(stateless); i++)
		if (strcmp(stateless[i], file) == 0)
		{
			loaded |= UINT64CONST(1) << i;
			neon_library_may_set |= strcmp(file, "plpgsql") != 0;
			return;
		}
	has_stateful_library = true;
}

/* compute_ctl changes it whenever unlogged tables lose their rows. */
static const char *
unlogged_epoch(void)
{
	return getenv("NEON_UNLOGGED_EPOCH") != NULL ? getenv("NEON_UNLOGGED_EPOCH") : "";
}

static void
put_text_record(StringInfo out, char kind, const char *text)
{
	neon_put_record(out, kind, &(StringInfoData) {.data = (char *) text,.len = strlen(text) + 1});
}

/* What the next backend must have too. */
void
neon_put_dependencies(StringInfo out, bool all)
{
	static uint64 sent = 0;
	static bool sent_unlogged = false;
	uint64		due = all ? loaded : loaded & ~sent;

	for (int i = 0; due != 0; i++, due >>= 1)
		if (due & 1)
			put_text_record(out, RECORD_LIBRARY, stateless[i]);
	if (used_unlogged && (all || !sent_unlogged))
		put_text_record(out, RECORD_UNLOGGED, unlogged_epoch());
	sent = loaded;
	sent_unlogged = used_unlogged;
}

/* For the settings that it defines. */
void
neon_restore_library(StringInfo in)
{
	const char *name = neon_get_text(in);

	has_logged_in = true;
	for (size_t i = 0; i < lengthof(stateless); i++)
		if (strcmp(stateless[i], name) == 0)
			load_file(psprintf("$libdir/%s", name), false);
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
	static HTAB *locks,
			   *relations;
	HASH_SEQ_STATUS scan;
	LOCALLOCK  *lock;
	bool		found = false;

	if (locks == NULL && ((locks = neon_find_table("LOCALLOCK hash")) == NULL || (relations = neon_find_table("Relcache by OID")) == NULL))
		elog(FATAL, "could not find the server's tables of locks and relations");
	for (hash_seq_init(&scan, locks); (lock = hash_seq_search(&scan)) != NULL;)
	{
		struct
		{
			Oid			oid;
			Relation	relation;
		}		   *entry = NULL;

		if (lock->tag.lock.locktag_type == LOCKTAG_RELATION)
			entry = hash_search(relations, &lock->tag.lock.locktag_field2, HASH_FIND, NULL);
		found |= entry != NULL && entry->relation->rd_rel->relpersistence == RELPERSISTENCE_UNLOGGED;
	}
	return found;
}

static void
note_transaction(XactEvent event, void *arg)
{
	if (!neon_session_is_kept)
		return;
	if ((event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE) && !used_unlogged && IsNormalProcessingMode())
		used_unlogged = has_locked_unlogged();
	if (event == XACT_EVENT_COMMIT && synchronous_commit == SYNCHRONOUS_COMMIT_OFF && TransactionIdIsValid(GetTopTransactionIdIfAny()))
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

	fmgr_info(F_PG_LISTENING_CHANNELS, &function);
	InitFunctionCallInfoData(*call, &function, 0, InvalidOid, NULL, (Node *) &rows);
	(void) FunctionCallInvoke(call);
	FreeExprContext(rows.econtext, true);
	return rows.isDone != ExprEndResult;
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
#if PG_VERSION_NUM >= 160000
		if (!dlist_is_empty(&MyProc->myProcLocks[i]))
#else
		if (!SHMQueueEmpty(&MyProc->myProcLocks[i]))
#endif
			return true;
	return false;
}

/*
 * The server's function leaves its scan of the portals open when it finds one,
 * and the next commit would warn of that.  Between transactions no other scan
 * is open, so all can be forgotten.
 */
static bool
has_held_cursor(void)
{
	Assert(!IsTransactionState());
	if (ThereAreNoReadyPortals())
		return false;
	AtEOXact_HashTables(false);
	return true;
}

static bool
has_replication_state(void)
{
	for (int i = 0; i < max_replication_slots; i++)
		if (ReplicationSlotCtl->replication_slots[i].active_pid == MyProcPid)
			return true;
	return replorigin_session_origin != InvalidRepOriginId || get_backup_status() != SESSION_BACKUP_NONE;
}

/* Between transactions.  A backend that leaves first makes its asynchronous commits durable. */
uint8
neon_find_obstacle(bool leaves)
{
	has_logged_in = true;
	if (leaves && asynchronous_commit != InvalidXLogRecPtr)
	{
		XLogFlush(asynchronous_commit);
		(void) neon_wait_for_quorum(asynchronous_commit);
	}
	if (has_stateful_library)
		return OBSTACLE_LIBRARY;
	if (neon_has_random_seed)
		return OBSTACLE_RANDOM_SEED;
	if (has_locks())
		return OBSTACLE_ADVISORY_LOCK;
	if (has_held_cursor())
		return OBSTACLE_HELD_CURSOR;
	if (has_replication_state())
		return OBSTACLE_REPLICATION;
	if (asynchronous_commit != InvalidXLogRecPtr && !neon_is_committed(asynchronous_commit))
		return OBSTACLE_ASYNCHRONOUS_COMMIT;
	if (neon_has_stale_literal())
		return OBSTACLE_TIME_LITERAL;
	return find_created_obstacle();
}

void
neon_watch_obstacles(void)
{
	RegisterXactCallback(note_transaction, NULL);
}
