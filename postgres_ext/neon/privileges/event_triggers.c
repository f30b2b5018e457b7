/*
 * event_triggers.c
 *		An owner has event triggers, which never run with more rights than the owner's.
 *
 * The server leaves event triggers to superusers because they run in the sessions
 * of all roles.  Here a trigger's authors are those of its owner and its function's
 * owner that are no superusers.  It is skipped when the session or the statement
 * has, or can get back, a role that reaches further than an author.
 *
 * That is decided at each call, so it holds whoever has created the trigger and
 * whatever has happened to the roles since.
 */
#include "privileges/privileges.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "access/xact.h"
#include "catalog/dependency.h"
#include "catalog/indexing.h"
#include "catalog/pg_database.h"
#include "catalog/pg_event_trigger.h"
#include "catalog/pg_proc.h"
#include "catalog/pg_type.h"
#include "commands/dbcommands.h"
#include "commands/event_trigger.h"
#include "miscadmin.h"
#include "parser/parse_func.h"
#include "utils/acl.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

Oid			neon_statement_user = InvalidOid;

static needs_fmgr_hook_type previous_needs_fmgr = NULL;
static fmgr_hook_type previous_fmgr = NULL;

/* Copies of the rows of pg_event_trigger. */
static List *
all_triggers(void)
{
	Relation	catalog = table_open(EventTriggerRelationId, AccessShareLock);
	SysScanDesc scan = systable_beginscan(catalog, InvalidOid, false, NULL, 0, NULL);
	List	   *triggers = NIL;
	HeapTuple	tuple;

	while ((tuple = systable_getnext(scan)) != NULL)
		triggers = lappend(triggers, GETSTRUCT(heap_copytuple(tuple)));
	systable_endscan(scan);
	table_close(catalog, AccessShareLock);
	return triggers;
}

static HeapTuple
trigger_named(const char *name)
{
	HeapTuple	tuple = SearchSysCacheCopy1(EVENTTRIGGEROID, ObjectIdGetDatum(get_event_trigger_oid(name, false)));

	if (!HeapTupleIsValid(tuple))
		ereport(ERROR, (errcode(ERRCODE_UNDEFINED_OBJECT), errmsg("event trigger \"%s\" does not exist", name)));
	return tuple;
}

static Oid
function_owner(Oid function)
{
	HeapTuple	tuple = SearchSysCache1(PROCOID, ObjectIdGetDatum(function));
	Oid			owner;

	if (!HeapTupleIsValid(tuple))
		elog(ERROR, "cache lookup failed for function %u", function);
	owner = ((Form_pg_proc) GETSTRUCT(tuple))->proowner;
	ReleaseSysCache(tuple);
	return owner;
}

bool
neon_is_event_trigger_function(Oid function)
{
	HeapTuple	tuple = SearchSysCache1(PROCOID, ObjectIdGetDatum(function));
	bool		result;

	if (!HeapTupleIsValid(tuple))
		return false;
	result = ((Form_pg_proc) GETSTRUCT(tuple))->prorettype == EVENT_TRIGGEROID;
	ReleaseSysCache(tuple);
	return result;
}

/* The server does not tell a function which trigger calls it, so all its triggers count. */
static List *
authors_of(Oid function)
{
	Oid			owner = function_owner(function);
	List	   *authors = superuser_arg(owner) ? NIL : list_make1_oid(owner);
	ListCell   *cell;

	foreach(cell, all_triggers())
	{
		Form_pg_event_trigger trigger = lfirst(cell);

		if (trigger->evtfoid == function && !superuser_arg(trigger->evtowner))
			authors = list_append_unique_oid(authors, trigger->evtowner);
	}
	return authors;
}

/*
 * The function can undo SET ROLE and SET SESSION AUTHORIZATION.  With SECURITY
 * DEFINER it can still change the settings of the statement that has fired it.
 */
static List *
roles_within_reach(void)
{
	List	   *roles = list_make1_oid(GetUserId());

	roles = list_append_unique_oid(roles, GetOuterUserId());
	roles = list_append_unique_oid(roles, GetSessionUserId());
	roles = list_append_unique_oid(roles, GetAuthenticatedUserId());
	return OidIsValid(neon_statement_user) ? list_append_unique_oid(roles, neon_statement_user) : roles;
}

static bool
is_skipped(Oid function)
{
	List	   *authors = authors_of(function);
	ListCell   *author;
	ListCell   *role;

	if (authors != NIL && !neon_event_triggers && neon_is_owner(GetSessionUserId()))
		return true;
	foreach(author, authors)
		foreach(role, roles_within_reach())
			if (neon_outranks(lfirst_oid(role), lfirst_oid(author)))
			{
				ereport(NOTICE,
						(errmsg("skipping event trigger function \"%s\"", get_func_name(function)),
						 errdetail("It would run with the rights of role \"%s\", which role \"%s\" lacks.",
								   GetUserNameFromId(lfirst_oid(role), false), GetUserNameFromId(lfirst_oid(author), false))));
				return true;
			}
	return false;
}

static Datum
do_nothing(PG_FUNCTION_ARGS)
{
	PG_RETURN_VOID();
}

static bool
needs_check(Oid function)
{
	return (previous_needs_fmgr != NULL && previous_needs_fmgr(function)) || neon_is_event_trigger_function(function);
}

/* The server looks the function up again for each event, so the replacement lasts for one call. */
static void
check_call(FmgrHookEventType event, FmgrInfo *function, Datum *state)
{
	if (event == FHET_START && neon_is_event_trigger_function(function->fn_oid) && is_skipped(function->fn_oid))
		function->fn_addr = do_nothing;
	if (previous_fmgr)
		previous_fmgr(event, function, state);
}

/* The server's own ways refuse a new owner that is no superuser. */
static void
set_owner(HeapTuple tuple, Oid owner)
{
	Relation	catalog = table_open(EventTriggerRelationId, RowExclusiveLock);
	Form_pg_event_trigger trigger = (Form_pg_event_trigger) GETSTRUCT(tuple);

	trigger->evtowner = owner;
	CatalogTupleUpdate(catalog, &tuple->t_self, tuple);
	changeDependencyOnOwner(EventTriggerRelationId, trigger->oid, owner);
	table_close(catalog, RowExclusiveLock);
	CommandCounterIncrement();
}

static void
create_trigger(const NeonUtility *call, CreateEventTrigStmt statement)
{
	Oid			function = LookupFuncName(statement.funcname, 0, NULL, false);
	NeonIdentity before;
	HeapTuple	tuple;

	if (pg_database_aclcheck(MyDatabaseId, GetUserId(), ACL_CREATE) != ACLCHECK_OK)
		aclcheck_error(ACLCHECK_NO_PRIV, OBJECT_DATABASE, get_database_name(MyDatabaseId));
	if (pg_proc_aclcheck(function, GetUserId(), ACL_EXECUTE) != ACLCHECK_OK)
		aclcheck_error(ACLCHECK_NO_PRIV, OBJECT_FUNCTION, get_func_name(function));
	/* or the superuser's own triggers with this function would be skipped from now on */
	if (superuser_arg(function_owner(function)))
		ereport(ERROR,
				(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				 errmsg("permission denied to create event trigger \"%s\"", statement.trigname),
				 errdetail("A superuser owns function \"%s\".", get_func_name(function)),
				 errhint("Use a function of your own.")));
	/* "$user" is another schema once elevated; the statement evaluates nothing, and fires no event trigger */
	statement.funcname = list_make2(makeString(get_namespace_name(get_func_namespace(function))),
									makeString(get_func_name(function)));
	before = neon_elevate();
	neon_run_utility(call, (Node *) &statement);
	neon_end_elevation(before);
	CommandCounterIncrement();
	tuple = trigger_named(statement.trigname);
	if (((Form_pg_event_trigger) GETSTRUCT(tuple))->evtfoid != function)
		ereport(ERROR, (errcode(ERRCODE_T_R_SERIALIZATION_FAILURE), errmsg("the trigger's function was renamed concurrently")));
	set_owner(tuple, GetUserId());
}

/* What this leaves undone, the server refuses in its own words. */
static void
alter_owner(const char *name, Oid heir)
{
	HeapTuple	tuple = trigger_named(name);
	Form_pg_event_trigger trigger = (Form_pg_event_trigger) GETSTRUCT(tuple);

	/* the copy of a branch restores what REASSIGN OWNED has given to any role */
	if ((neon_is_owner(heir) || (superuser() && !superuser_arg(function_owner(trigger->evtfoid)))) &&
		has_privs_of_role(GetUserId(), trigger->evtowner) && has_privs_of_role(GetUserId(), heir))
		set_owner(tuple, heir);
}

/* The server checks the privileges for the statement afterwards, and a refusal rolls this back. */
static void
reassign(const ReassignOwnedStmt *statement)
{
	Oid			heir = get_rolespec_oid(statement->newrole, false);
	ListCell   *role;
	ListCell   *cell;

	foreach(role, statement->roles)
	{
		Oid			owner = get_rolespec_oid(lfirst_node(RoleSpec, role), false);

		if (superuser_arg(owner) || !has_privs_of_role(GetUserId(), owner))
			continue;
		foreach(cell, all_triggers())
			if (((Form_pg_event_trigger) lfirst(cell))->evtowner == owner)
				set_owner(trigger_named(NameStr(((Form_pg_event_trigger) lfirst(cell))->evtname)), heir);
	}
}

/* Run an owner's CREATE EVENT TRIGGER; false if the statement is still to be run. */
bool
neon_run_event_trigger_statement(const NeonUtility *call, Node *statement)
{
	if (XactReadOnly)
		return false;
	if (IsA(statement, CreateEventTrigStmt) && neon_acts_as_owner())
	{
		create_trigger(call, *(CreateEventTrigStmt *) statement);
		return true;
	}
	if (IsA(statement, AlterOwnerStmt) && ((AlterOwnerStmt *) statement)->objectType == OBJECT_EVENT_TRIGGER)
		alter_owner(strVal(((AlterOwnerStmt *) statement)->object),
					get_rolespec_oid(((AlterOwnerStmt *) statement)->newowner, false));
	else if (IsA(statement, ReassignOwnedStmt))
		reassign((ReassignOwnedStmt *) statement);
	return false;
}

void
neon_guard_event_triggers(void)
{
	previous_needs_fmgr = needs_fmgr_hook;
	needs_fmgr_hook = needs_check;
	previous_fmgr = fmgr_hook;
	fmgr_hook = check_call;
}
