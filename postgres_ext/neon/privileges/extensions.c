/*
 * extensions.c
 *		An owner creates and updates the extensions of neon.allowed_extensions and neon.enabled_extensions.
 *
 * During an owner's statement the server reads their control files with one more
 * line, "trusted = true".  Ownership, CASCADE, UPDATE and DROP are then as for any
 * trusted extension.  Their scripts were not written for that: scripts.c keeps
 * the owner's code out of them.
 */
#include "privileges/privileges.h"

#include "commands/extension.h"
#include "executor/spi.h"
#include "lib/stringinfo.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/varlena.h"

#define TRUSTED		"\ntrusted = true\n"
#define REPACK_OF_SUPERUSERS "^1[.][0-4]([.]|$)"	/* their functions refuse other roles, also in the middle of a repack */
#define GRANT(privilege) "GRANT " privilege " %s TO %I WITH GRANT OPTION"

/* What an extension's script keeps for superusers although an owner cannot use the extension without it. */
static const struct
{
	const char *extension;
	const char *statement;		/* for format(), with an object and the role of owners */
	const char *objects;		/* a regular expression for the type and identity of its members */
	const char *not_in_versions;	/* a regular expression, or NULL */
}			grants[] = {
	{"postgres_fdw", GRANT("USAGE ON FOREIGN DATA WRAPPER"), "^foreign-data wrapper ", NULL},
	{"pg_stat_statements", GRANT("EXECUTE ON FUNCTION"), "^function .*[.]pg_stat_statements_reset[(]", NULL},
	{"pg_cron", GRANT("USAGE ON SCHEMA"), "^schema cron$", NULL},
	{"pg_cron", GRANT("EXECUTE ON FUNCTION"), "^function cron[.](alter_job|schedule_in_database)[(]", NULL},
	/* The trigger writes to a table that the owner makes in that schema, so it must not run as a superuser. */
	{"pg_repack", "ALTER FUNCTION %s OWNER TO %I", "^function repack[.]repack_trigger[(]", REPACK_OF_SUPERUSERS},
	{"pg_repack", GRANT("USAGE, CREATE ON SCHEMA"), "^schema repack$", REPACK_OF_SUPERUSERS},
};

static bool owner_installs = false; /* an owner's CREATE or ALTER EXTENSION is running */

static bool
is_listed(const char *extension, const char *list)
{
	List	   *names;
	ListCell   *cell;

	if (SplitIdentifierString(pstrdup(list), ',', &names))
		foreach(cell, names)
			if (strcmp(lfirst(cell), extension) == 0)
				return true;
	return false;
}

static bool
is_allowed(const char *extension)
{
	return is_listed(extension, neon_allowed_extensions) || is_listed(extension, neon_enabled_extensions);
}

static bool
is_allowed_control_file(const char *path)
{
	char		directory[MAXPGPATH];
	const char *name;

	get_share_path(my_exec_path, directory);
	strlcat(directory, "/extension/", sizeof(directory));
	if (strncmp(path, directory, strlen(directory)) != 0)
		return false;
	name = path + strlen(directory);
	return strrchr(name, '.') != NULL && strcmp(strrchr(name, '.'), ".control") == 0 &&
		is_allowed(pnstrdup(name, strrchr(name, '.') - name));
}

static FILE *
neon_fopen(const char *path, const char *mode)
{
	StringInfoData content;
	FILE	   *file;
	int			character;

	if (!owner_installs || !is_allowed_control_file(path))
		return fopen(path, mode);
	initStringInfo(&content);	/* the server closes the stream before it leaves this memory context */
	if ((file = fopen(path, mode)) == NULL)
		return NULL;
	while ((character = getc(file)) != EOF)
		appendStringInfoChar(&content, character);
	fclose(file);
	appendStringInfoString(&content, TRUSTED);
	neon_guard_scripts();
	return fmemopen(content.data, content.len, "r");
}

static void
run_sql(const char *sql)
{
	if (SPI_execute(sql, false, 0) < 0)
		elog(ERROR, "could not execute \"%s\"", sql);
}

/* The grants count as part of the script, so that pg_dump leaves them out. */
static void
grant_use(Oid extension)
{
	const char *name = get_extension_name(extension);
	NeonIdentity before = neon_elevate();
	int			settings = NewGUCNestLevel();

	set_config_option("search_path", NEON_SAFE_PATH, PGC_USERSET, PGC_S_SESSION, GUC_ACTION_SAVE, true, 0, false);
	SPI_connect();
	creating_extension = true;
	CurrentExtensionObject = extension;
	PG_TRY();
	{
		for (size_t i = 0; i < lengthof(grants); i++)
		{
			char	   *statements;

			if (name == NULL || strcmp(grants[i].extension, name) != 0)
				continue;
			run_sql(psprintf("SELECT string_agg(format('%s', identity, %s), ';')"
							 " FROM pg_depend, pg_identify_object(classid, objid, 0)"
							 " WHERE refclassid = 'pg_extension'::regclass AND refobjid = %u AND deptype = 'e'"
							 " AND type || ' ' || identity ~ '%s' AND (SELECT extversion !~ '%s' FROM pg_extension WHERE oid = refobjid)",
							 grants[i].statement, quote_literal_cstr(neon_privileged_role), extension, grants[i].objects,
							 grants[i].not_in_versions != NULL ? grants[i].not_in_versions : "^$"));
			if ((statements = SPI_getvalue(SPI_tuptable->vals[0], SPI_tuptable->tupdesc, 1)) != NULL)
				run_sql(statements);
		}
	}
	PG_FINALLY();
	{
		creating_extension = false;
		CurrentExtensionObject = InvalidOid;
	}
	PG_END_TRY();
	SPI_finish();
	AtEOXact_GUC(true, settings);
	neon_end_elevation(before);
}

/* PostGIS has such a version: its script takes over the objects of the right names that it finds. */
static void
check_version(const char *extension, List *options)
{
	ListCell   *cell;

	foreach(cell, options)
	{
		DefElem    *option = lfirst_node(DefElem, cell);

		if (strcmp(option->defname, "new_version") == 0 && strcmp(strVal(option->arg), "unpackaged") == 0 &&
			is_allowed(extension))
			ereport(ERROR,
					(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
					 errmsg("permission denied to install version \"unpackaged\" of extension \"%s\"", extension)));
	}
}

static void
install(const NeonUtility *call, Node *statement)
{
	ListCell   *cell;

	owner_installs = true;
	PG_TRY();
	{
		neon_run_utility(call, statement);
	}
	PG_CATCH();
	{
		owner_installs = false;
		neon_end_script_guard();
		PG_RE_THROW();
	}
	PG_END_TRY();
	owner_installs = false;
	foreach(cell, neon_end_script_guard())
		grant_use(lfirst_oid(cell));
}

/* Run an owner's CREATE or ALTER EXTENSION; false if the statement is none. */
bool
neon_run_extension_statement(const NeonUtility *call, Node *statement)
{
	if (IsA(statement, AlterExtensionContentsStmt))
	{
		AlterExtensionContentsStmt *alter = (AlterExtensionContentsStmt *) statement;

		/* an update would replace the added function by one in C, and leave it to its owner */
		if (alter->action > 0 && !superuser() && is_allowed(alter->extname) &&
			get_extension_oid(alter->extname, false) != CurrentExtensionObject)
			ereport(ERROR,
					(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
					 errmsg("permission denied to add objects to extension \"%s\"", alter->extname)));
	}
	if (!(IsA(statement, CreateExtensionStmt) || IsA(statement, AlterExtensionStmt)))
		return false;
	/* an event trigger of the owner's, whose statement would share the checks that are made once for the outer one */
	if (owner_installs && !superuser())
		ereport(ERROR,
				(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				 errmsg("permission denied to install an extension while another is being installed")));
	if (!neon_acts_as_owner())
		return false;
	if (IsA(statement, CreateExtensionStmt))
		check_version(((CreateExtensionStmt *) statement)->extname, ((CreateExtensionStmt *) statement)->options);
	else
		check_version(((AlterExtensionStmt *) statement)->extname, ((AlterExtensionStmt *) statement)->options);
	install(call, statement);
	return true;
}

void
neon_allow_extensions(void)
{
	neon_replace_import(fopen, neon_fopen, "fopen");
}
