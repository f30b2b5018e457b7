/*
 * utility.c
 *		Refuse statements that copy relation files behind the storage manager, or
 *		put data where the storage does not keep it; keep what ALTER SYSTEM sets.
 */
#include "neon.h"

#include "access/xact.h"
#include "access/xlog.h"
#include "access/xloginsert.h"
#include "catalog/pg_database.h"
#include "commands/dbcommands.h"
#include "commands/defrem.h"
#include "commands/extension.h"
#include "fmgr.h"
#include "miscadmin.h"
#include "nodes/parsenodes.h"
#include "tcop/tcopprot.h"
#include "tcop/utility.h"
#include "utils/builtins.h"
#include "utils/fmgrprotos.h"
#include "utils/guc.h"

#define SETTINGS_FILE		"neon.alter_system"	/* as compute_ctl and pageservers know it */

static ProcessUtility_hook_type previous_process_utility = NULL;

static void
refuse(const char *statement, const char *hint)
{
	ereport(ERROR,
			(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
			 errmsg("%s is not supported by this compute", statement),
			 errhint("%s", hint)));
}

static void
check_createdb(const CreatedbStmt *statement)
{
	ListCell   *cell;

	foreach(cell, statement->options)
	{
		DefElem    *option = lfirst_node(DefElem, cell);

		/* it copies files, which have holes where blocks are absent */
		if (strcmp(option->defname, "strategy") == 0 && option->arg != NULL &&
			pg_strcasecmp(defGetString(option), "file_copy") == 0)
			refuse("CREATE DATABASE with strategy \"file_copy\"", "Use strategy \"wal_log\".");
	}
}

/*
 * The copy of the template goes through the WAL, of which the bucket keeps every byte
 * for the retention period.  Test suites create a database for each test.
 */
static void
compress_createdb(void)
{
#ifdef USE_ZSTD
	if (wal_compression == WAL_COMPRESSION_NONE)
		set_config_option("wal_compression", "zstd", PGC_SUSET, PGC_S_SESSION, GUC_ACTION_LOCAL, true, 0, false);
#endif
}

static void
check_alterdb(const AlterDatabaseStmt *statement)
{
	ListCell   *cell;

	foreach(cell, statement->options)
		if (strcmp(lfirst_node(DefElem, cell)->defname, "tablespace") == 0)
			refuse("ALTER DATABASE SET TABLESPACE", "Data of a compute lives in the storage, not in directories.");
}

/*
 * What has no file yet would get one in the directory of a later database with
 * the same OID; with all files made, there is nothing left to make.
 */
static void
prepare_dropdb(const DropdbStmt *statement)
{
	Oid			database = get_database_oid(statement->dbname, true);

	if (OidIsValid(database))
		neon_make_files(database);
}

/*
 * ALTER SYSTEM has written its file: put it into the WAL, which the next compute
 * starts from, and wait until a quorum has it.
 */
static void
keep_system_settings(void)
{
	bytea	   *content;
	char	   *stamp;
	XLogRecPtr	lsn;

	if (RecoveryInProgress())
		return;
	/* a commit record follows then, by whose time a point-in-time restore dates the change */
	(void) GetTopTransactionId();
	/* what comes last in the WAL is what the file holds in the end */
	LWLockAcquire(AutoFileLock, LW_EXCLUSIVE);
	content = DatumGetByteaPP(DirectFunctionCall1(pg_read_binary_file_all,
												  CStringGetTextDatum(PG_AUTOCONF_FILENAME)));
	/* so that a branch's own settings never equal those that it has inherited */
	stamp = psprintf("# written at %X/%X\n", LSN_FORMAT_ARGS(GetXLogInsertRecPtr()));
	neon_begin_file_message(SETTINGS_FILE, VARSIZE_ANY_EXHDR(content) + strlen(stamp));
	XLogRegisterData(VARDATA_ANY(content), VARSIZE_ANY_EXHDR(content));
	XLogRegisterData(stamp, strlen(stamp));
	lsn = neon_end_message();
	LWLockRelease(AutoFileLock);
	XLogFlush(lsn);
	neon_wait_for_quorum(lsn);
}

static bool
commits_prepared(const Node *statement)
{
	return IsA(statement, TransactionStmt) && ((const TransactionStmt *) statement)->kind == TRANS_STMT_COMMIT_PREPARED;
}

/*
 * Statements that a stock server flushes whatever synchronous_commit says.  Here
 * only a quorum makes durable, and "off" would not wait for it.
 */
static bool
is_always_durable(Node *statement)
{
	if (IsA(statement, TransactionStmt))
	{
		TransactionStmtKind kind = ((TransactionStmt *) statement)->kind;

		return kind == TRANS_STMT_PREPARE || kind == TRANS_STMT_COMMIT_PREPARED || kind == TRANS_STMT_ROLLBACK_PREPARED;
	}
	return IsA(statement, TruncateStmt) || GetCommandLogLevel(statement) == LOGSTMT_DDL;
}

/*
 * Statements whose WAL a loop can repeat without ever waiting elsewhere.  ALTER SYSTEM
 * is left out, because it raises the limits.
 */
static bool
waits_for_storage(Node *statement)
{
	if (IsA(statement, LockStmt))
		return ((LockStmt *) statement)->mode == AccessExclusiveLock;	/* only these are logged, for standbys */
	return IsA(statement, NotifyStmt) || IsA(statement, TruncateStmt) ||
		(GetCommandLogLevel(statement) == LOGSTMT_DDL && !IsA(statement, AlterSystemStmt));
}

/*
 * During the copy of a branch, one role owns the objects of all roles and runs
 * their functions.  These must not alter what a superuser will own afterwards.
 * TimescaleDB becomes a superuser to pass a constraint on to its chunks.
 */
static void
check_nesting(Node *statement, ProcessUtilityContext context)
{
	if (neon_forbid_nested_ddl && context != PROCESS_UTILITY_TOPLEVEL && context != PROCESS_UTILITY_SUBCOMMAND &&
		!creating_extension && GetCommandLogLevel(statement) == LOGSTMT_DDL && !(IsA(statement, AlterTableStmt) && superuser()))
		ereport(ERROR,
				(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				 errmsg("a function cannot run DDL while \"neon.forbid_nested_ddl\" is on")));
}

static void
run_statement(const NeonUtility *call)
{
	Node	   *statement = call->plan->utilityStmt;
	Oid			outer_user = neon_statement_user;

	neon_statement_user = GetUserId();
	PG_TRY();
	{
		if (IsA(statement, ExplainStmt))
			neon_explain(call, (ExplainStmt *) statement);
		else if (!neon_run_admin_database_statement(call, statement) && !neon_run_role_statement(call, statement) &&
				 !neon_run_publication_statement(call, statement) &&
				 !neon_run_extension_statement(call, statement) && !neon_run_event_trigger_statement(call, statement) &&
				 !neon_run_drain_statement(statement) && !neon_run_seal_statement(statement))
			neon_run_utility(call, statement);
	}
	PG_FINALLY();
	{
		neon_statement_user = outer_user;
	}
	PG_END_TRY();
}

static void
neon_process_utility(PlannedStmt *pstmt, const char *query, bool read_only_tree, ProcessUtilityContext context,
					 ParamListInfo params, QueryEnvironment *environment, DestReceiver *dest, QueryCompletion *completion)
{
	NeonUtility call = {previous_process_utility, pstmt, query, read_only_tree, context, params, environment, dest, completion};
	Node	   *statement = pstmt->utilityStmt;
	bool		alters_system = IsA(statement, AlterSystemStmt);
	bool		is_commit_prepared = commits_prepared(statement);
	bool		discards_all = IsA(statement, DiscardStmt) && ((DiscardStmt *) statement)->target == DISCARD_ALL;

	if (synchronous_commit == SYNCHRONOUS_COMMIT_OFF && is_always_durable(statement))
		set_config_option("synchronous_commit", "on", PGC_USERSET, PGC_S_SESSION, GUC_ACTION_LOCAL, true, 0, false);
	check_nesting(statement, context);
	neon_keep_essentials(statement);
	neon_check_schema_name(statement);
	neon_check_foreign_options(statement);
	if (IsA(statement, CreatedbStmt))
	{
		check_createdb((CreatedbStmt *) statement);
		compress_createdb();
	}
	else if (IsA(statement, AlterDatabaseStmt))
		check_alterdb((AlterDatabaseStmt *) statement);
	else if (IsA(statement, DropdbStmt))
		prepare_dropdb((DropdbStmt *) statement);
	else if (IsA(statement, CreateExtensionStmt) && strcmp(((CreateExtensionStmt *) statement)->extname, "neon") == 0)
		refuse("extension \"neon\"", "Leave it out. The console and the API show an endpoint's cache hit ratio.");
	else if (IsA(statement, LockStmt))
		neon_check_locks((LockStmt *) statement);
	else if (is_commit_prepared)
		neon_hold_signals();	/* the end of this statement's own transaction releases them */
	else if (IsA(statement, CreateTableSpaceStmt) && !neon_regress_test_mode)
		refuse("CREATE TABLESPACE", "Data of a compute lives in the storage, not in directories.");
	if (waits_for_storage(statement))
		neon_wait_for_storage();
	neon_close_idle_sessions(statement);
	neon_run_traced(&call, run_statement);
	neon_note_session_statement(statement);
	if (discards_all)
		neon_note_discard();
	if (is_commit_prepared)
		neon_check_acknowledgement(XactLastRecEnd);
	if (alters_system)
		keep_system_settings();
}

void
neon_install_utility_hook(void)
{
	previous_process_utility = ProcessUtility_hook ? ProcessUtility_hook : standard_ProcessUtility;
	ProcessUtility_hook = neon_process_utility;
}
