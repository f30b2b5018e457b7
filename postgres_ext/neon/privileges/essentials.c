/*
 * essentials.c
 *		Keep the database and the role through which the compute is managed.
 *
 * compute_ctl and the walproposer log in as cloud_admin, the former to the
 * database postgres.  Without them no later compute of the timeline could start,
 * and nobody could log in to repair that, so superusers are refused, too.
 */
#include "privileges/privileges.h"

#include "commands/defrem.h"
#include "miscadmin.h"
#include "nodes/parsenodes.h"
#include "utils/acl.h"

#define ADMIN_ROLE		"cloud_admin"

/* Others get the code that a stock server refuses them with. */
#define refusal_code()	errcode(superuser() ? ERRCODE_FEATURE_NOT_SUPPORTED : ERRCODE_INSUFFICIENT_PRIVILEGE)

static void
keep_database(const char *name, const char *action)
{
	if (strcmp(name, NEON_ADMIN_DATABASE) == 0)
		ereport(ERROR,
				(refusal_code(),
				 errmsg("cannot %s database \"%s\"", action, name),
				 errdetail("The compute is started and managed through this database."),
				 errhint("Keep your data in another database. To keep users out of this one, revoke CONNECT on it.")));
}

static void
keep_role(const char *name, const char *action)
{
	if (strcmp(name, ADMIN_ROLE) == 0)
		ereport(ERROR,
				(refusal_code(),
				 errmsg("cannot %s role \"%s\"", action, name),
				 errdetail("The compute is started and managed by this role."),
				 errhint("To keep clients from logging in as this role, set its password to NULL.")));
}

static void
keep_role_name(const char *name, const char *action)
{
	keep_role(name, action);
	if (strcmp(name, NEON_LOGICAL_ROLE) == 0)
		ereport(ERROR,
				(refusal_code(),
				 errmsg("cannot %s role \"%s\"", action, name),
				 errdetail("Without it, all its members could use physical replication."),
				 errhint("To allow that for one of them, a superuser runs ALTER ROLE ... REPLICATION.")));
}

static bool
turns_off(List *options, const char *name)
{
	ListCell   *cell;

	foreach(cell, options)
	{
		DefElem    *option = lfirst_node(DefElem, cell);

		if (strcmp(option->defname, name) == 0 && option->arg != NULL &&
			!(IsA(option->arg, Boolean) ? boolVal(option->arg) : defGetBoolean(option)))
			return true;
	}
	return false;
}

void
neon_keep_essentials(const Node *statement)
{
	ListCell   *cell;

	if (IsA(statement, DropdbStmt) && !superuser())	/* for a superuser, admin_database.c replaces it */
		keep_database(((const DropdbStmt *) statement)->dbname, "drop");
	else if (IsA(statement, CreatedbStmt) && turns_off(((const CreatedbStmt *) statement)->options, "allow_connections"))
		keep_database(((const CreatedbStmt *) statement)->dbname, "disallow connections to");
	else if (IsA(statement, AlterDatabaseStmt))
	{
		const AlterDatabaseStmt *alter = (const AlterDatabaseStmt *) statement;

		if (turns_off(alter->options, "allow_connections"))
			keep_database(alter->dbname, "disallow connections to");
	}
	else if (IsA(statement, RenameStmt))
	{
		const RenameStmt *rename = (const RenameStmt *) statement;

		if (rename->renameType == OBJECT_DATABASE)
			keep_database(rename->subname, "rename");
		else if (rename->renameType == OBJECT_ROLE)
			keep_role_name(rename->subname, "rename");
	}
	else if (IsA(statement, AlterRoleStmt))
	{
		const AlterRoleStmt *alter = (const AlterRoleStmt *) statement;

		if (turns_off(alter->options, "canlogin"))
			keep_role(get_rolespec_name(alter->role), "remove LOGIN from");
		if (turns_off(alter->options, "superuser"))
			keep_role(get_rolespec_name(alter->role), "remove SUPERUSER from");
	}
	else if (IsA(statement, DropRoleStmt))
		foreach(cell, ((const DropRoleStmt *) statement)->roles)
			if (lfirst_node(RoleSpec, cell)->roletype == ROLESPEC_CSTRING)
				keep_role_name(lfirst_node(RoleSpec, cell)->rolename, "drop");
}
