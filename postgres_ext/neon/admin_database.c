/*
 * admin_database.c
 *		Let a superuser drop and create the database postgres, as the restore of pg_dumpall --clean does.
 *
 * compute_ctl logs in to that database, so it has to exist at every commit.  DROP
 * DATABASE therefore replaces it by an empty one.  If the session goes on with
 * CREATE DATABASE, that replaces the empty one, with the options that it has.
 */
#include "neon.h"

#include "access/xact.h"
#include "catalog/pg_database.h"
#include "commands/dbcommands.h"
#include "executor/spi.h"
#include "miscadmin.h"
#include "nodes/makefuncs.h"
#include "parser/parse_node.h"
#include "pgstat.h"
#include "storage/lmgr.h"
#include "storage/procarray.h"
#include "utils/lsyscache.h"
#include "utils/snapmgr.h"

/* compute_ctl opens them again. */
#define END_OWN_SESSIONS \
	"SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity WHERE pg_catalog.concat_ws(' ', datname, " \
	"usename, application_name, client_port) OPERATOR(pg_catalog.=) '" NEON_ADMIN_DATABASE " cloud_admin compute_ctl -1'"

static bool has_dropped = false;	/* in this session, which has run nothing but SET since */

static void
replace_database(const NeonUtility *call, const CreatedbStmt *successor, bool by_force)
{
	Oid			old = get_database_oid(NEON_ADMIN_DATABASE, false);
	char		name[NAMEDATALEN];
	ParseState *state = make_parsestate(NULL);

	if (old == MyDatabaseId)
		ereport(ERROR, (errcode(ERRCODE_OBJECT_IN_USE), errmsg("cannot drop the currently open database")));
	LockSharedObject(DatabaseRelationId, old, 0, AccessExclusiveLock);	/* new sessions wait */
	pgstat_clear_backend_activity_snapshot();
	if (by_force)
		TerminateOtherDBBackends(old);
	if (SPI_connect() != SPI_OK_CONNECT || SPI_execute(END_OWN_SESSIONS, false, 0) != SPI_OK_SELECT || SPI_finish() != SPI_OK_FINISH)
		elog(ERROR, "could not end the sessions of compute_ctl");
	snprintf(name, sizeof(name), "dropped_%s_%u", NEON_ADMIN_DATABASE, old);
	(void) RenameDatabase(NEON_ADMIN_DATABASE, name);
	CommandCounterIncrement();
	state->p_sourcetext = call->query;
	(void) createdb(state, successor);

	/* Dropping cannot be rolled back, so the successor has to be committed first. */
	if (ActiveSnapshotSet())
		PopActiveSnapshot();
	CommitTransactionCommand();
	StartTransactionCommand();
	PushActiveSnapshot(GetTransactionSnapshot());
	dropdb(name, false, false);
	PopActiveSnapshot();
}

/* Whether the statement was one of those two, and has been run. */
bool
neon_run_admin_database_statement(const NeonUtility *call, const Node *statement)
{
	bool		follows_drop = has_dropped;
	bool		drops = IsA(statement, DropdbStmt);

	has_dropped &= IsA(statement, VariableSetStmt);
	if (!drops && !(follows_drop && IsA(statement, CreatedbStmt)))
		return false;
	if (strcmp(drops ? ((const DropdbStmt *) statement)->dbname : ((const CreatedbStmt *) statement)->dbname, NEON_ADMIN_DATABASE) != 0)
		return false;
	Assert(!drops || superuser());	/* neon_keep_essentials() has refused others */
	PreventCommandIfReadOnly(drops ? "DROP DATABASE" : "CREATE DATABASE");
	PreventInTransactionBlock(call->context == PROCESS_UTILITY_TOPLEVEL, drops ? "DROP DATABASE" : "CREATE DATABASE");
	if (drops)
	{
		CreatedbStmt empty = {.type = T_CreatedbStmt,.dbname = NEON_ADMIN_DATABASE};

		empty.options = list_make1(makeDefElem("template", (Node *) makeString("template0"), -1));
		replace_database(call, &empty, ((const DropdbStmt *) statement)->options != NIL);	/* FORCE is the only option */
		ereport(NOTICE, (errmsg("database \"%s\" is empty now, because the compute is managed through it", NEON_ADMIN_DATABASE)));
	}
	else
		replace_database(call, (const CreatedbStmt *) statement, false);
	has_dropped = drops;
	return true;
}
