/*
 * cron.c
 *		A job of pg_cron runs as the role that has scheduled it.
 *
 * A row of cron.job names the role that its command runs as, so catalogs.c lets
 * no owner write that table.  pg_cron's own functions check the role and then
 * write as the owner of the extension: while they run, that is permitted.  They
 * expect that owner to be a superuser, so the table's row security then passes all rows.
 *
 * Their SQL, and that of the launcher, which is a superuser, names operators
 * without a schema.  Neither may follow a search path that an owner has set.
 */
#include "privileges/privileges.h"

#include "catalog/pg_type.h"
#include "nodes/makefuncs.h"
#include "rewrite/rowsecurity.h"
#include "utils/acl.h"
#include "utils/array.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"

bool		neon_cron_writes = false;

static PGFunction schedule;
static PGFunction schedule_named;
static PGFunction alter_job;
static bgworker_main_type launcher;
static row_security_policy_hook_type previous_policies = NULL;

/* pg_cron plans each of its statements anew, so no plan keeps this policy. */
static List *
add_policy(CmdType command, Relation table)
{
	List	   *policies = previous_policies ? previous_policies(command, table) : NIL;
	Datum		everybody = ObjectIdGetDatum(ACL_ID_PUBLIC);
	RowSecurityPolicy *policy;

	if (!neon_cron_writes || strcmp(RelationGetRelationName(table), "job") != 0 ||
		strcmp(get_namespace_name(RelationGetNamespace(table)), "cron") != 0)
		return policies;
	policy = palloc0(sizeof(*policy));
	policy->policy_name = pstrdup("functions of pg_cron");
	policy->polcmd = '*';
	policy->roles = construct_array(&everybody, 1, OIDOID, sizeof(Oid), true, TYPALIGN_INT);
	policy->permissive = true;
	policy->qual = (Expr *) makeBoolConst(true, false);
	return lappend(policies, policy);
}

static Datum
call_writer(PGFunction function, FunctionCallInfo fcinfo)
{
	static bool is_installed = false;
	int			settings = NewGUCNestLevel();
	Datum		result;

	if (!is_installed)
	{
		previous_policies = row_security_policy_hook_permissive;
		row_security_policy_hook_permissive = add_policy;
		is_installed = true;
	}
	set_config_option("row_security", "on", PGC_USERSET, PGC_S_SESSION, GUC_ACTION_SAVE, true, 0, false);
	set_config_option("search_path", NEON_SAFE_PATH, PGC_USERSET, PGC_S_SESSION, GUC_ACTION_SAVE, true, 0, false);
	neon_cron_writes = true;
	PG_TRY();
	{
		result = function(fcinfo);
	}
	PG_FINALLY();
	{
		neon_cron_writes = false;
	}
	PG_END_TRY();
	AtEOXact_GUC(true, settings);
	return result;
}

static Datum
guarded_schedule(PG_FUNCTION_ARGS)
{
	return call_writer(schedule, fcinfo);
}

static Datum
guarded_schedule_named(PG_FUNCTION_ARGS)
{
	return call_writer(schedule_named, fcinfo);
}

static Datum
guarded_alter_job(PG_FUNCTION_ARGS)
{
	return call_writer(alter_job, fcinfo);
}

/* These win over ALTER DATABASE SET. */
static void
guarded_launcher(Datum argument)
{
	SetConfigOption("search_path", NEON_SAFE_PATH, PGC_SUSET, PGC_S_OVERRIDE);
	SetConfigOption("role", "none", PGC_SUSET, PGC_S_OVERRIDE);
	SetConfigOption("default_transaction_read_only", "off", PGC_SUSET, PGC_S_OVERRIDE);
	launcher(argument);
}

/* What the server is to call for this symbol of a library. */
void *
neon_wrap_cron(const char *name, void *function)
{
#define WRAP(symbol, original) \
	if (strcmp(name, symbol) == 0) \
		return (original = function, (void *) guarded_##original)

	WRAP("cron_schedule", schedule);
	WRAP("cron_schedule_named", schedule_named);
	WRAP("cron_alter_job", alter_job);
	WRAP("PgCronLauncherMain", launcher);
	return function;
}
