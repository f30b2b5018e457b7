/*
 * partman.c
 *		The worker of pg_partman has no more rights than a project's owner.
 *
 * It runs functions that the owner can replace, as the role that a setting of the API names.
 */
#include "privileges/privileges.h"

#include "access/xact.h"
#include "miscadmin.h"
#include "postmaster/bgworker.h"
#include "utils/acl.h"
#include "utils/guc.h"
#include "utils/guc_tables.h"

#define ROLE_SETTING "pg_partman_bgw.role"

/* A superuser has chosen the role by ALTER SYSTEM, or the operator of a static compute has. */
static bool
is_role_trusted(void)
{
	const char *file = neon_find_setting(ROLE_SETTING)->sourcefile;

	return GetConfigOption("neon.endpoint_id", false, false)[0] == '\0' || (file != NULL && strstr(file, PG_AUTOCONF_FILENAME) != NULL);
}

static void
connect_worker(const char *database, const char *role, uint32 flags)
{
	MemoryContext context = CurrentMemoryContext;

	BackgroundWorkerInitializeConnection(database, role, flags);
	if (is_role_trusted())
		return;
	StartTransactionCommand();
	if (neon_outranks(GetUserId(), get_role_oid(neon_privileged_role, false)))
		ereport(FATAL,
				(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				 errmsg("the worker of pg_partman may not run as role \"%s\", which has more rights than an owner", role),
				 errhint("Set " ROLE_SETTING " to the owner of the partitioned tables.")));
	CommitTransactionCommand();
	MemoryContextSwitchTo(context);
}

/* For each symbol that the server finds in a library. */
void
neon_guard_partman(const char *name, void *address)
{
	if (strcmp(name, "pg_partman_bgw_run_maint") == 0)
		neon_replace_in_library(address, BackgroundWorkerInitializeConnection, connect_worker);
}
