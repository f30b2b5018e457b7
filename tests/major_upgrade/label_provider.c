/* A provider of security labels, which must be preloaded and needs a setting.  Its worker must not run during an upgrade. */
#include "postgres.h"

#include "commands/seclabel.h"
#include "fmgr.h"
#include "miscadmin.h"
#include "postmaster/bgworker.h"
#include "utils/guc.h"

PG_MODULE_MAGIC;

PGDLLEXPORT void _PG_init(void);
PGDLLEXPORT void worker_main(Datum argument);

static bool is_licensed = false;

static void
check_label(const ObjectAddress *object, const char *label)
{
	if (!is_licensed)
		elog(ERROR, NAME ".licensed is off");
}

void
worker_main(Datum argument)
{
	if (IsBinaryUpgrade)
		elog(PANIC, "a background worker runs during the upgrade");
}

void
_PG_init(void)
{
	BackgroundWorker worker = {.bgw_name = NAME,.bgw_library_name = NAME,.bgw_function_name = "worker_main",
	.bgw_flags = BGWORKER_SHMEM_ACCESS,.bgw_restart_time = BGW_NEVER_RESTART};

	DefineCustomBoolVariable(NAME ".licensed", "", NULL, &is_licensed, false, PGC_SUSET, 0, NULL, NULL, NULL);
	register_label_provider(NAME, check_label);
	if (process_shared_preload_libraries_in_progress)
		RegisterBackgroundWorker(&worker);
}
