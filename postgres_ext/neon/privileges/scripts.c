/*
 * scripts.c
 *		An extension's script that runs for an owner runs none of the owner's code.
 *
 * The script runs as a superuser, with a schema of the owner in its search path.
 * There the owner can have put a better match for a function or an operator, a
 * domain whose check calls anything, or a name that the script pastes into SQL.
 * Each of these makes the statement fail:
 *
 * - a function or relation that no superuser owns;
 * - a function or catalog that the owner itself may not use;
 * - a volatile function, unless the extension has brought it or it is harmless;
 * - a type that hides one of a required extension;
 * - a second statement in dynamic SQL.
 */
#include "privileges/privileges.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "catalog/dependency.h"
#include "catalog/namespace.h"
#include "catalog/objectaccess.h"
#include "catalog/pg_proc.h"
#include "catalog/pg_type.h"
#include "commands/extension.h"
#include "miscadmin.h"
#include "parser/analyze.h"
#include "storage/lmgr.h"
#include "utils/acl.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/fmgrtab.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/regproc.h"
#include "utils/snapmgr.h"
#include "utils/syscache.h"

static Oid	installer = InvalidOid; /* the owner, while its statement has been lent trust */
static ErrorContextCallback *script_context;	/* what runs in another one was called by the script */
static List *extensions = NIL;	/* OIDs of those whose scripts have begun, in TopTransactionContext */

static object_access_hook_type previous_object_access = NULL;
static needs_fmgr_hook_type previous_needs_fmgr = NULL;
static post_parse_analyze_hook_type previous_post_parse = NULL;

/* For whom a script is running as a superuser now; InvalidOid if none is. */
Oid
neon_script_installer(void)
{
	return OidIsValid(installer) && creating_extension && superuser() ? installer : InvalidOid;
}

void
neon_refuse_in_script(const char *what, const char *reason)
{
	ereport(ERROR,
			(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
			 errmsg("permission denied for %s in an extension's script", what),
			 errdetail("The script runs as a superuser. %s", reason)));
}

static bool
has_superusers_type(Oid schema, Name name)
{
	HeapTuple	tuple = SearchSysCacheCopy2(TYPENAMENSP, NameGetDatum(name), ObjectIdGetDatum(schema));

	return HeapTupleIsValid(tuple) && superuser_arg(((Form_pg_type) GETSTRUCT(tuple))->typowner);
}

/*
 * Every table and view has a type, too.  The lock keeps new ones out until the
 * transaction ends, and the dirty snapshot sees those that are not committed yet.
 */
static void
check_hiding_types(void)
{
	List	   *path = NIL;
	ListCell   *cell;
	SnapshotData dirty;
	Relation	catalog;
	SysScanDesc scan;
	HeapTuple	tuple;

	foreach(cell, fetch_search_path(false))
		if (!isTempNamespace(lfirst_oid(cell)))
			path = list_append_unique_oid(path, lfirst_oid(cell));
	if (list_length(path) < 2)
		return;
	InitDirtySnapshot(dirty);
	catalog = table_open(TypeRelationId, ShareRowExclusiveLock);
	scan = systable_beginscan(catalog, InvalidOid, false, &dirty, 0, NULL);
	while ((tuple = systable_getnext(scan)) != NULL)
	{
		Form_pg_type type = (Form_pg_type) GETSTRUCT(tuple);
		bool		comes_first = false;

		foreach(cell, path)
		{
			if (comes_first && has_superusers_type(lfirst_oid(cell), &type->typname))
				neon_refuse_in_script(psprintf("type %s.%s", get_namespace_name(type->typnamespace), NameStr(type->typname)),
									  "This type hides one of a required extension.");
			comes_first |= lfirst_oid(cell) == type->typnamespace && !superuser_arg(type->typowner);
		}
	}
	systable_endscan(scan);
	table_close(catalog, NoLock);
}

/* Is a guarded script running?  The first call for an extension checks its search path. */
static bool
in_script(void)
{
	if (!OidIsValid(neon_script_installer()))
		return false;
	if (!list_member_oid(extensions, CurrentExtensionObject))
	{
		MemoryContext before = MemoryContextSwitchTo(TopTransactionContext);

		extensions = lappend_oid(extensions, CurrentExtensionObject);
		MemoryContextSwitchTo(before);
		check_hiding_types();
		/* A parallel worker would have none of these guards.  The server restores the setting after the script. */
		set_config_option("max_parallel_workers", "0", PGC_USERSET, PGC_S_SESSION, GUC_ACTION_SAVE, true, 0, false);
	}
	return true;
}

static void
refuse_function(Oid function, const char *reason)
{
	neon_refuse_in_script(psprintf("function %s", format_procedure_qualified(function)), reason);
}

static void
check_function_owner(Oid function)
{
	HeapTuple	tuple = SearchSysCacheCopy1(PROCOID, ObjectIdGetDatum(function));

	if (!HeapTupleIsValid(tuple) || !superuser_arg(((Form_pg_proc) GETSTRUCT(tuple))->proowner))
		refuse_function(function, "No superuser owns this function: rename it, or use another schema.");
	heap_freetuple(tuple);
}

static bool
is_harmless(Oid function)
{
	switch (function)
	{
		case F_PG_EXTENSION_CONFIG_DUMP:
		case F_SET_CONFIG:		/* see set_search_path_only() */
		case F_NEXTVAL:
		case F_CURRVAL:
		case F_SETVAL_REGCLASS_INT8:
		case F_SETVAL_REGCLASS_INT8_BOOL:
		case F_CLOCK_TIMESTAMP:
			return true;
	}
	return false;
}

static PGFunction previous_set_config;	/* kept sessions have replaced the server's */

/* Scripts call set_config() to get a safe search path. */
static Datum
set_search_path_only(PG_FUNCTION_ARGS)
{
	if (in_script() && !PG_ARGISNULL(0) && strcmp(TextDatumGetCString(PG_GETARG_DATUM(0)), "search_path") != 0)
		refuse_function(F_SET_CONFIG, "This function may change nothing but the search path there.");
	return previous_set_config(fcinfo);
}

/* PostGIS edits definitions as text and executes them; names in them can make them say anything. */
static Datum
get_superusers_definition(PG_FUNCTION_ARGS)
{
	if (in_script())
		check_function_owner(PG_GETARG_OID(0));
	return pg_get_functiondef(fcinfo);
}

/* Every function of an expression comes here before any of them is evaluated. */
static void
check_object_access(ObjectAccessType access, Oid catalog, Oid object, int part, void *argument)
{
	/* postgis_topology reads pg_file_settings, which tells an owner nothing that pg_settings does not */
	if (access == OAT_FUNCTION_EXECUTE && in_script() && object != F_PG_SHOW_ALL_FILE_SETTINGS)
	{
		check_function_owner(object);
		if (pg_proc_aclcheck(object, installer, ACL_EXECUTE) != ACLCHECK_OK)
			refuse_function(object, "The user who installs the extension may not execute this function.");
		if (func_volatile(object) == PROVOLATILE_VOLATILE && !is_harmless(object) &&
			getExtensionOfObject(ProcedureRelationId, object) != CurrentExtensionObject)
			refuse_function(object, "This function can have side effects, and is not the extension's own.");
	}
	if (previous_object_access)
		previous_object_access(access, catalog, object, part, argument);
}

/* The server asks this before it inlines a function, and before it calls one outside an expression. */
static bool
check_function_lookup(Oid function)
{
	if (in_script() && !neon_is_event_trigger_function(function))	/* event_triggers.c skips those of owners */
		check_function_owner(function);
	return previous_needs_fmgr != NULL && previous_needs_fmgr(function);
}

static void
check_statement(ParseState *state, Query *query, NeonJumble *jumble)
{
	ErrorContextCallback *context = error_context_stack;

#if NEON_SCRIPT_CONTEXT
	context = context ? context->previous : NULL;	/* the script has one of its own */
#endif
	/* from 18 on a statement begins at its first token, so the first one need not be at 0 */
	if (in_script() && query->stmt_location > 0 && context != script_context &&
		(state->p_sourcetext == NULL || strcspn(state->p_sourcetext, ";") < (size_t) query->stmt_location))
		neon_refuse_in_script("dynamic SQL with several statements", "A name or a setting may have been pasted into the SQL.");
	if (previous_post_parse)
		previous_post_parse(state, query, jumble);
}

/* Guard the scripts of the running statement, until neon_end_script_guard(). */
void
neon_guard_scripts(void)
{
	static bool hooked = false; /* not at load time: these hooks are called for every function of every statement */

	if (!OidIsValid(installer))
	{
		installer = GetUserId();
		script_context = error_context_stack;
	}
	if (hooked)
		return;
	hooked = true;
	neon_replace_function(pg_get_functiondef, get_superusers_definition, "pg_get_functiondef");
	previous_set_config = fmgr_builtins[fmgr_builtin_oid_index[F_SET_CONFIG]].func;
	neon_replace_function(previous_set_config, set_search_path_only, "set_config");
	previous_object_access = object_access_hook;
	object_access_hook = check_object_access;
	previous_needs_fmgr = needs_fmgr_hook;
	needs_fmgr_hook = check_function_lookup;
	previous_post_parse = post_parse_analyze_hook;
	post_parse_analyze_hook = check_statement;
}

/* Returns the extensions whose scripts were guarded. */
List *
neon_end_script_guard(void)
{
	List	   *guarded = extensions;

	installer = InvalidOid;
	extensions = NIL;
	return guarded;
}
