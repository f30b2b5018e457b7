/*
 * catalogs.c
 *		All data that a login may read and write are not the server's own.
 *
 * Every login is a member of pg_read_all_data and pg_write_all_data.  In a stock
 * server that opens more than the users' tables: the verifiers of passwords in
 * pg_authid, of which an md5 hash is as good as the password, and through the
 * updatable view pg_group the rows of roles.  Here these two memberships do not
 * count for what initdb has made: only what was granted on it does.  That goes
 * for the samples of such tables, too, which ANALYZE takes: the view pg_stats
 * shows them, and the planner hands them to operators that users have made.
 *
 * The same holds for what superusers own in the schema "cron", where a row says
 * as which role pg_cron runs a command.
 */
#include "privileges/privileges.h"

#include "access/htup_details.h"
#include "access/relation.h"
#include "access/sysattr.h"
#include "access/transam.h"
#include "catalog/namespace.h"
#include "catalog/objectaddress.h"
#include "catalog/pg_class.h"
#include "catalog/pg_largeobject.h"
#include "catalog/pg_namespace.h"
#include "commands/dbcommands.h"
#include "executor/executor.h"
#include "miscadmin.h"
#include "nodes/nodeFuncs.h"
#include "rewrite/rewriteHandler.h"
#include "utils/acl.h"
#include "utils/fmgrprotos.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/selfuncs.h"
#include "utils/syscache.h"

#define CRON_SCHEMA		"cron"

static ExecutorCheckPerms_hook_type previous_check = NULL;
static get_relation_stats_hook_type previous_statistics = NULL;

/* What of "wanted" the role has by grants on the relation itself. */
static AclMode
granted(Oid relation, Oid role, AclMode wanted)
{
	HeapTuple	tuple = SearchSysCache1(RELOID, ObjectIdGetDatum(relation));
	Oid			owner;
	Datum		datum;
	bool		is_null;
	AclMode		result;

	if (!HeapTupleIsValid(tuple))
		return 0;
	owner = ((Form_pg_class) GETSTRUCT(tuple))->relowner;
	datum = SysCacheGetAttr(RELOID, tuple, Anum_pg_class_relacl, &is_null);
	result = aclmask(is_null ? acldefault(OBJECT_TABLE, owner) : DatumGetAclP(datum), role, owner, wanted, ACLMASK_ALL);
	ReleaseSysCache(tuple);
	return result;
}

/* Was SELECT granted on each column that is read? */
static bool
columns_granted(const NeonAccess *access, Oid role)
{
	int			column = -1;

	if (bms_is_empty(access->selectedCols))
		return pg_attribute_aclcheck_all(access->relid, role, ACL_SELECT, ACLMASK_ANY) == ACLCHECK_OK;
	while ((column = bms_next_member(access->selectedCols, column)) >= 0)
	{
		AttrNumber	number = column + FirstLowInvalidHeapAttributeNumber;
		AclResult	result = number == InvalidAttrNumber ?
			pg_attribute_aclcheck_all(access->relid, role, ACL_SELECT, ACLMASK_ALL) :
			pg_attribute_aclcheck(access->relid, number, role, ACL_SELECT);

		if (result != ACLCHECK_OK)
			return false;
	}
	return true;
}

/* Does a superuser own the relation, and is it in this schema (NULL: in any)? */
static bool
is_superusers(Oid relation, const char *schema)
{
	HeapTuple	tuple = SearchSysCache1(RELOID, ObjectIdGetDatum(relation));
	Form_pg_class form;
	bool		result;

	if (!HeapTupleIsValid(tuple))
		return false;
	form = (Form_pg_class) GETSTRUCT(tuple);
	result = (schema == NULL || form->relnamespace == get_namespace_oid(schema, true)) && superuser_arg(form->relowner);
	ReleaseSysCache(tuple);
	return result;
}

static bool
is_current_database(const char *name)
{
	char	   *current = get_database_name(MyDatabaseId);

	return name != NULL && current != NULL && strcmp(current, name) == 0;
}

/* Do only grants count for this role and relation?  (Large objects are the users'.) */
static bool
is_kept_from(Oid role, Oid relation)
{
	if (!OidIsValid(relation) || superuser_arg(role))
		return false;
	if (relation < FirstNormalObjectId)
		return relation != LargeObjectRelationId;
	return !neon_cron_writes && is_superusers(relation, CRON_SCHEMA);
}

/* Nobody else may put a schema where pg_cron's launcher looks for its tables. */
void
neon_check_schema_name(const Node *statement)
{
	const char *name;

	if (IsA(statement, CreateSchemaStmt))
	{
		const CreateSchemaStmt *create = (const CreateSchemaStmt *) statement;

		name = create->schemaname ? create->schemaname : get_rolespec_name(create->authrole);
	}
	else if (IsA(statement, RenameStmt) && ((const RenameStmt *) statement)->renameType == OBJECT_SCHEMA)
		name = ((const RenameStmt *) statement)->newname;
	else
		return;
	if (!superuser() && strcmp(name, CRON_SCHEMA) == 0 && is_current_database(GetConfigOption("cron.database_name", true, false)))
		ereport(ERROR,
				(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				 errmsg("permission denied for schema name \"%s\"", name),
				 errdetail("In this database the name is reserved for tables that a superuser acts on.")));
}

/* What a script reads as a superuser is nobody else's, and nothing that is kept from its installer. */
static void
check_in_script(const NeonAccess *access, Oid installer)
{
	if (!is_superusers(access->relid, NULL))
		neon_refuse_in_script(psprintf("relation %s", get_rel_name(access->relid)), "No superuser owns this relation.");
	if (access->relid < FirstNormalObjectId && granted(access->relid, installer, ACL_SELECT) == 0 &&
		!OidIsValid(access->checkAsUser) && access->relid != get_relname_relid("pg_file_settings", PG_CATALOG_NAMESPACE))
		neon_refuse_in_script(psprintf("relation %s", get_rel_name(access->relid)),
							  "The user who installs the extension may not read this catalog.");
}

static bool
may_access(const NeonAccess *access)
{
	Oid			role = OidIsValid(access->checkAsUser) ? access->checkAsUser : GetUserId();
	AclMode		missing;

	if (access->requiredPerms == 0 || !is_kept_from(role, access->relid))
		return true;
	missing = access->requiredPerms & ~granted(access->relid, role, access->requiredPerms);
	return missing == 0 || (missing == ACL_SELECT && columns_granted(access, role));
}

static void
refuse(Oid relation)
{
	aclcheck_error(ACLCHECK_NO_PRIV, get_relkind_objtype(get_rel_relkind(relation)), get_rel_name(relation));
}

/* (the server has found that the role may do all of this) */
static bool
check_catalogs(NEON_PERMS_ARGUMENTS)
{
	Oid			installer = neon_script_installer();
	ListCell   *cell;

	foreach(cell, accesses)
	{
		const NeonAccess *access = lfirst(cell);

		if (OidIsValid(installer) && access->requiredPerms != 0)
			check_in_script(access, installer);
		if (may_access(access))
			continue;
		if (report)
			refuse(access->relid);
		return false;
	}
	return previous_check == NULL || previous_check(NEON_PERMS_PASSED_ON);
}

typedef struct LockedView
{
	Oid			view;
	Oid			owner;
} LockedView;

static void check_lock(Oid relation, Oid role);

static bool
check_locks_in_view(Node *node, void *context)
{
	const LockedView *locked = context;
	ListCell   *cell;

	if (node == NULL)
		return false;
	if (!IsA(node, Query))
		return expression_tree_walker(node, check_locks_in_view, context);
	foreach(cell, ((Query *) node)->rtable)
	{
		const RangeTblEntry *entry = lfirst_node(RangeTblEntry, cell);

		if (entry->rtekind == RTE_RELATION && entry->relid != locked->view)	/* its rules name the view itself */
			check_lock(entry->relid, locked->owner);
	}
	return query_tree_walker((Query *) node, check_locks_in_view, context, QTW_IGNORE_JOINALIASES);
}

static void
check_lock(Oid relation, Oid role)
{
	check_stack_depth();
	if (is_kept_from(role, relation) && granted(relation, role, ACL_UPDATE | ACL_DELETE | ACL_TRUNCATE) == 0)
		refuse(relation);
	if (get_rel_relkind(relation) == RELKIND_VIEW)
	{
		Relation	view = relation_open(relation, AccessShareLock);
		LockedView	context = {relation, view->rd_rel->relowner};

		check_locks_in_view((Node *) get_view_query(view), &context);
		relation_close(view, AccessShareLock);
	}
}

/*
 * LOCK of a view locks the tables behind it.  Behind the server's own views are
 * those that every login needs, the superuser's included.
 */
void
neon_check_locks(const LockStmt *statement)
{
	ListCell   *cell;

	if (statement->mode == AccessShareLock || superuser())
		return;
	foreach(cell, statement->relations)
	{
		Oid			relation = RangeVarGetRelid(lfirst_node(RangeVar, cell), NoLock, true);

		if (OidIsValid(relation))
			check_lock(relation, GetUserId());
	}
}

/* The form of has_column_privilege() by which pg_stats finds out what it may show. */
static Datum
has_granted_column_privilege(PG_FUNCTION_ARGS)
{
	Oid			relation = PG_GETARG_OID(0);
	Datum		result = has_column_privilege_id_attnum(fcinfo);

	if (fcinfo->isnull || !DatumGetBool(result) || !is_kept_from(GetUserId(), relation))
		return result;
	PG_RETURN_BOOL(granted(relation, GetUserId(), ACL_SELECT) != 0 ||
				   pg_attribute_aclcheck(relation, PG_GETARG_INT16(1), GetUserId(), ACL_SELECT) == ACLCHECK_OK);
}

/* True: the planner has to do with the statistics that it has been given, here none. */
static bool
hide_statistics(PlannerInfo *root, RangeTblEntry *table, AttrNumber column, VariableStatData *data)
{
	if (is_kept_from(GetUserId(), table->relid) && granted(table->relid, GetUserId(), ACL_SELECT) == 0)
		return true;
	return previous_statistics != NULL && previous_statistics(root, table, column, data);
}

void
neon_guard_catalogs(void)
{
	neon_replace_function(has_column_privilege_id_attnum, has_granted_column_privilege, "has_column_privilege");
	previous_statistics = get_relation_stats_hook;
	get_relation_stats_hook = hide_statistics;
	previous_check = ExecutorCheckPerms_hook;
	ExecutorCheckPerms_hook = check_catalogs;
}
