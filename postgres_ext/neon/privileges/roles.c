/*
 * roles.c
 *		A project's owner manages roles, but none that reaches the host.
 *
 * An owner is a member of the privileged role that is no superuser.  It has
 * CREATEROLE, with which Postgres 15 lets it take over every role but superusers,
 * and later majors every role that it has created, whatever a superuser has
 * granted to that role since.  The checks here apply to all who are no superusers,
 * because an owner can pass CREATEROLE on.
 *
 * Invariant: a role that gets REPLICATION from anybody but a superuser is a direct
 * member of NEON_LOGICAL_ROLE from the same transaction on, and only a superuser
 * ends that membership.  replication.c keeps physical WAL from such roles.
 */
#include "privileges/privileges.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "access/transam.h"
#include "access/xact.h"
#include "catalog/dependency.h"
#include "catalog/pg_auth_members.h"
#include "catalog/pg_authid.h"
#include "catalog/pg_class.h"
#include "catalog/pg_parameter_acl.h"
#include "catalog/pg_proc.h"
#include "catalog/pg_shdepend.h"
#include "commands/user.h"
#include "miscadmin.h"
#include "nodes/makefuncs.h"
#include "utils/acl.h"
#include "utils/catcache.h"
#include "utils/guc.h"
#include "utils/syscache.h"

bool
neon_is_owner(Oid role)
{
	Oid			privileged = get_role_oid(neon_privileged_role, true);

	return OidIsValid(privileged) && !superuser_arg(role) && has_privs_of_role(role, privileged);
}

/* Is the current user an owner? */
bool
neon_acts_as_owner(void)
{
	return neon_is_owner(GetUserId());
}

/* Like superuser(), but also outside a transaction, where replication commands run. */
bool
neon_acts_as_superuser(void)
{
	return IsTransactionState() ? superuser() : strcmp(GetConfigOption("is_superuser", false, false), "on") == 0;
}

/* Become the bootstrap superuser until neon_end_elevation(), or until the (sub)transaction aborts. */
NeonIdentity
neon_elevate(void)
{
	NeonIdentity before;

	GetUserIdAndSecContext(&before.user, &before.context);
	SetUserIdAndSecContext(BOOTSTRAP_SUPERUSERID, before.context | SECURITY_LOCAL_USERID_CHANGE);
	return before;
}

void
neon_end_elevation(NeonIdentity before)
{
	SetUserIdAndSecContext(before.user, before.context);
}

/* Only direct membership counts: since Postgres 16 the creator of a role is a member of it. */
bool
neon_is_logical_only(Oid role)
{
	Oid			marker = get_role_oid(NEON_LOGICAL_ROLE, true);
	CatCList   *memberships = SearchSysCacheList1(AUTHMEMMEMROLE, ObjectIdGetDatum(role));
	bool		found = false;

	for (int i = 0; i < memberships->n_members; i++)
		found |= ((Form_pg_auth_members) GETSTRUCT(&memberships->members[i]->tuple))->roleid == marker;
	ReleaseSysCacheList(memberships);
	return found && !superuser_arg(role);
}

static RoleSpec *
role_named(const char *name)
{
	RoleSpec   *role = makeNode(RoleSpec);

	role->roletype = ROLESPEC_CSTRING;
	role->rolename = pstrdup(name);
	role->location = -1;
	return role;
}

/*
 * Call this after the statement that changed REPLICATION.  That statement's
 * update keeps the name from moving to another role meanwhile.
 */
static void
set_logical_only(const char *name, bool wanted)
{
	AlterRoleStmt *statement = makeNode(AlterRoleStmt);
	NeonIdentity before;

	CommandCounterIncrement();
	if (!OidIsValid(get_role_oid(NEON_LOGICAL_ROLE, true)) || neon_is_logical_only(get_role_oid(name, false)) == wanted)
		return;
	statement->role = role_named(NEON_LOGICAL_ROLE);
	statement->options = list_make1(makeDefElem("rolemembers", (Node *) list_make1(role_named(name)), -1));
	statement->action = wanted ? 1 : -1;
	before = neon_elevate();
	AlterRole(make_parsestate(NULL), statement);
	neon_end_elevation(before);
}

/* The roles through which one reaches files or programs of the host, or the verifiers of superusers. */
static List *
powerful_roles(void)
{
	List	   *roles = list_make3_oid(ROLE_PG_EXECUTE_SERVER_PROGRAM, ROLE_PG_READ_SERVER_FILES, ROLE_PG_WRITE_SERVER_FILES);
	Relation	catalog = table_open(AuthIdRelationId, AccessShareLock);
	SysScanDesc scan = systable_beginscan(catalog, InvalidOid, false, NULL, 0, NULL);
	HeapTuple	tuple;

	while ((tuple = systable_getnext(scan)) != NULL)
	{
		Form_pg_authid role = (Form_pg_authid) GETSTRUCT(tuple);

		if (role->rolsuper || (role->rolreplication && !neon_is_logical_only(role->oid)))
			roles = lappend_oid(roles, role->oid);
	}
	systable_endscan(scan);
	table_close(catalog, AccessShareLock);

#if !NEON_ADMIN_OPTION
	/* all roles are within reach here, also those that a superuser has granted pg_read_file(), pg_authid or a setting */
	catalog = table_open(SharedDependRelationId, AccessShareLock);
	scan = systable_beginscan(catalog, InvalidOid, false, NULL, 0, NULL);
	while ((tuple = systable_getnext(scan)) != NULL)
	{
		Form_pg_shdepend grant = (Form_pg_shdepend) GETSTRUCT(tuple);
		bool		is_builtin = grant->objid < FirstNormalObjectId &&
			(grant->classid == ProcedureRelationId || grant->classid == RelationRelationId);

		if (grant->deptype == SHARED_DEPENDENCY_ACL && (is_builtin || grant->classid == ParameterAclRelationId))
			roles = list_append_unique_oid(roles, grant->refobjid);
	}
	systable_endscan(scan);
	table_close(catalog, AccessShareLock);
#endif
	return roles;
}

/* Would code of "author" gain something powerful by running as "role"? */
bool
neon_outranks(Oid role, Oid author)
{
	ListCell   *cell;

	if (role == author)
		return false;
	foreach(cell, powerful_roles())
		if (is_member_of_role_nosuper(role, lfirst_oid(cell)) && !member_can_set_role(author, lfirst_oid(cell)))
			return true;
	return superuser_arg(role);
}

static void
check_not_ours(const char *name, const char *action)
{
	if (strcmp(name, neon_privileged_role) == 0 || strcmp(name, NEON_LOGICAL_ROLE) == 0 || neon_is_personal_login(name))
		ereport(ERROR,
				(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				 errmsg("permission denied to %s role \"%s\"", action, name),
				 errdetail("The compute manages this role and its members.")));
}

/* Refuse unless control of this role gives the current user nothing powerful that it lacks. */
static void
check_target(const char *name, const char *action)
{
	Oid			target = get_role_oid(name, true);
	ListCell   *cell;

	check_not_ours(name, action);
	if (!OidIsValid(target) || target == GetUserId())
		return;
	foreach(cell, powerful_roles())
		if (is_member_of_role_nosuper(target, lfirst_oid(cell)) && !member_can_set_role(GetUserId(), lfirst_oid(cell)))
			ereport(ERROR,
					(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
					 errmsg("permission denied to %s role \"%s\"", action, name),
					 errdetail("Only a superuser may, because the privileges of role \"%s\" reach beyond the data.",
							   GetUserNameFromId(lfirst_oid(cell), false))));
}

/* A name that is free now could be a powerful role's by the time that the statement looks it up. */
static void
check_existing_target(const RoleSpec *role, const char *action)
{
	check_target(get_rolespec_name(role), action);
}

static DefElem *
find_option_named(List *options, const char *name)
{
	ListCell   *cell;

	foreach(cell, options)
		if (strcmp(lfirst_node(DefElem, cell)->defname, name) == 0)
			return lfirst_node(DefElem, cell);
	return NULL;
}

static bool
gives_replication(List *options)
{
	DefElem    *option = find_option_named(options, "isreplication");

	return option != NULL && boolVal(option->arg);
}

static void
check_statement(const Node *statement)
{
	ListCell   *cell;

	if (IsA(statement, CreateRoleStmt))
	{
		const CreateRoleStmt *create = (const CreateRoleStmt *) statement;
		DefElem    *groups = find_option_named(create->options, "addroleto");

		check_not_ours(create->role, "create");
		foreach(cell, groups ? (List *) groups->arg : NIL)
			check_existing_target(lfirst_node(RoleSpec, cell), "grant");
	}
	else if (IsA(statement, AlterRoleStmt))
	{
		const AlterRoleStmt *alter = (const AlterRoleStmt *) statement;
		DefElem    *members = find_option_named(alter->options, "rolemembers");

		check_existing_target(alter->role, "alter");
		foreach(cell, members && alter->action < 0 ? (List *) members->arg : NIL)
			check_not_ours(get_rolespec_name(lfirst_node(RoleSpec, cell)), "revoke from");
	}
	else if (IsA(statement, AlterRoleSetStmt) && ((const AlterRoleSetStmt *) statement)->role != NULL)
		check_existing_target(((const AlterRoleSetStmt *) statement)->role, "alter");
	else if (IsA(statement, RenameStmt))
	{
		check_target(((const RenameStmt *) statement)->subname, "rename");
		check_not_ours(((const RenameStmt *) statement)->newname, "create");
	}
	else if (IsA(statement, DropRoleStmt))
	{
		foreach(cell, ((const DropRoleStmt *) statement)->roles)
			if (lfirst_node(RoleSpec, cell)->roletype == ROLESPEC_CSTRING)
				check_target(lfirst_node(RoleSpec, cell)->rolename, "drop");
	}
	else if (IsA(statement, DropOwnedStmt))
	{
		/* it revokes what was granted to the role, and the memberships that the role has granted */
		foreach(cell, ((const DropOwnedStmt *) statement)->roles)
			check_not_ours(get_rolespec_name(lfirst_node(RoleSpec, cell)), "drop the objects of");
	}
	else if (IsA(statement, GrantRoleStmt))
	{
		const GrantRoleStmt *grant = (const GrantRoleStmt *) statement;

		foreach(cell, grant->granted_roles)
			if (lfirst_node(AccessPriv, cell)->priv_name != NULL)
				check_existing_target(role_named(lfirst_node(AccessPriv, cell)->priv_name), grant->is_grant ? "grant" : "revoke");
		foreach(cell, grant->is_grant ? NIL : grant->grantee_roles)
			check_not_ours(get_rolespec_name(lfirst_node(RoleSpec, cell)), "revoke from");
	}
}

static void
alter_as_superuser(const NeonUtility *call, const char *name, List *options)
{
	AlterRoleStmt *statement = makeNode(AlterRoleStmt);
	NeonIdentity before = neon_elevate();

	/* no option of this statement evaluates an expression, and it fires no event trigger */
	statement->role = role_named(name);
	statement->options = options;
	neon_run_utility(call, (Node *) statement);
	neon_end_elevation(before);
}

#if !NEON_ADMIN_OPTION
/*
 * Postgres 15 leaves REPLICATION and BYPASSRLS, and any change of a role with the
 * former, to superusers.  Later majors let a role with CREATEROLE pass on what it
 * has itself; that rule applies here, too.  An owner sets BYPASSRLS without having it.
 */
static bool
is_attribute(const DefElem *option)
{
	return strcmp(option->defname, "isreplication") == 0 || strcmp(option->defname, "bypassrls") == 0;
}

static bool
may_set(List *options)
{
	Oid			user = GetUserId();

	return has_createrole_privilege(user) && !find_option_named(options, "superuser") &&
		(!find_option_named(options, "isreplication") || has_rolreplication(user)) &&
		(!find_option_named(options, "bypassrls") || has_bypassrls_privilege(user) || neon_is_owner(user));
}

static List *
owners_options(List *options)
{
	List	   *attributes = NIL;
	ListCell   *cell;

	foreach(cell, options)
		if (is_attribute(lfirst(cell)) && may_set(list_make1(lfirst(cell))))
			attributes = lappend(attributes, lfirst(cell));
	return attributes;
}

static void
alter_role(const NeonUtility *call, const AlterRoleStmt *statement)
{
	const char *name = statement->role->rolename;
	Oid			target = get_role_oid(name, false);
	List	   *options = statement->options;
	bool		own_password = target == GetUserId() && list_length(options) == 1 && find_option_named(options, "password");

	if (!superuser_arg(target) && (!has_rolreplication(target) || neon_is_logical_only(target)) &&
		!find_option_named(options, "rolemembers") && (own_password || may_set(options)))
		alter_as_superuser(call, name, options);
	else
		neon_run_utility(call, (Node *) statement);
}
#else
/* Postgres would ask an owner to have BYPASSRLS before it sets that, and lets no role change its own attributes. */
static List *
owners_options(List *options)
{
	DefElem    *option = find_option_named(options, "bypassrls");

	return option != NULL && neon_acts_as_owner() && has_createrole_privilege(GetUserId()) ? list_make1(option) : NIL;
}

static void
alter_role(const NeonUtility *call, const AlterRoleStmt *statement)
{
	AlterRoleStmt plain = *statement;
	Oid			target = get_role_oid(statement->role->rolename, false);
	bool		manages = !superuser_arg(target) && (target == GetUserId() || is_admin_of_role(GetUserId(), target));
	List	   *attributes = manages ? owners_options(statement->options) : NIL;

	plain.options = list_difference_ptr(statement->options, attributes);
	if (plain.options != NIL || attributes == NIL)
		neon_run_utility(call, (Node *) &plain);
	if (attributes != NIL)
	{
		CommandCounterIncrement();
		alter_as_superuser(call, statement->role->rolename, attributes);
	}
}
#endif

static void
create_role(const NeonUtility *call, const CreateRoleStmt *statement)
{
	CreateRoleStmt plain = *statement;
	List	   *attributes = owners_options(statement->options);

	plain.options = list_difference_ptr(statement->options, attributes);
	neon_run_utility(call, (Node *) &plain);
	if (attributes != NIL)
	{
		CommandCounterIncrement();
		alter_as_superuser(call, statement->role, attributes);
	}
}

static bool
is_about_roles(const Node *statement)
{
	return IsA(statement, CreateRoleStmt) || IsA(statement, AlterRoleStmt) || IsA(statement, AlterRoleSetStmt) ||
		IsA(statement, DropRoleStmt) || IsA(statement, DropOwnedStmt) || IsA(statement, GrantRoleStmt) ||
		(IsA(statement, RenameStmt) && ((const RenameStmt *) statement)->renameType == OBJECT_ROLE);
}

/* Check and run a statement about roles; false if it is none. */
bool
neon_run_role_statement(const NeonUtility *call, Node *statement)
{
	bool		is_superuser;

	if (!is_about_roles(statement))
		return false;
	if (!(is_superuser = superuser()))
		check_statement(statement);
	if (IsA(statement, CreateRoleStmt) && !is_superuser)
	{
		CreateRoleStmt *create = (CreateRoleStmt *) statement;

		create_role(call, create);
		if (gives_replication(create->options))
			set_logical_only(create->role, true);
	}
	else if (IsA(statement, AlterRoleStmt))
	{
		AlterRoleStmt alter = *(AlterRoleStmt *) statement;

		alter.role = role_named(get_rolespec_name(alter.role));	/* not CURRENT_USER, which elevation changes */
		if (is_superuser)
			neon_run_utility(call, (Node *) &alter);
		else
			alter_role(call, &alter);
		if (gives_replication(alter.options))
			set_logical_only(alter.role->rolename, !is_superuser);
	}
	else
		neon_run_utility(call, statement);
	return true;
}
