/*
 * neon.c
 *		Load the library: settings, the guard, the block map, the storage manager.
 *
 * Everything that can be wrong with the build or the data directory is found
 * here, in the postmaster, before any process is forked and before anything is
 * written: each is FATAL with a message that names it.
 */
#include "neon.h"

#include <dlfcn.h>
#include <signal.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "access/xlog_internal.h"
#include "fmgr.h"
#include "miscadmin.h"
#include "storage/ipc.h"
#include "utils/builtins.h"
#include "utils/fmgrprotos.h"

PG_MODULE_MAGIC;

extern PGDLLEXPORT void _PG_init(void);

static shmem_request_hook_type previous_shmem_request = NULL;
static shmem_startup_hook_type previous_shmem_startup = NULL;

/*
 * Pages are made from WAL by pageservers, which know the server's own resource
 * managers.  What another one has written could never be read again.
 */
static void
refuse_custom_resource_managers(void)
{
	for (int id = RM_MIN_CUSTOM_ID; id <= RM_MAX_CUSTOM_ID; id++)
	{
		Dl_info		library;

		if (RmgrTable[id].rm_name == NULL)
			continue;
		if (dladdr(RmgrTable[id].rm_name, &library) == 0)
			library.dli_fname = "(unknown)";
		ereport(FATAL,
				(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				 errmsg("library \"%s\" cannot be used by a compute", library.dli_fname),
				 errdetail("It writes WAL of its own resource manager \"%s\", which pageservers cannot apply.",
						   RmgrTable[id].rm_name),
				 errhint("Remove it from shared_preload_libraries.")));
	}
}

/* (all libraries are loaded now) */
static void
neon_shmem_request(void)
{
	refuse_custom_resource_managers();
	neon_hold_workers();
	neon_set_up_cancel_keys();
	neon_set_up_obstacles();
	neon_set_up_suspension();
	if (previous_shmem_request)
		previous_shmem_request();
	neon_request_shared_memory();
}

static void
neon_shmem_startup(void)
{
	if (previous_shmem_startup)
		previous_shmem_startup();
	neon_attach_shared_memory();
	neon_register_wait_events();
	neon_guard_memory();
}

/*
 * Signatures inside the server may change with any minor release (mdtruncate
 * did), so the library works only with the very build it was compiled for.
 */
static void
check_build(void)
{
	char	   *running = TextDatumGetCString(DirectFunctionCall1(pgsql_version, (Datum) 0));

	if (strcmp(running, PG_VERSION_STR) != 0)
		ereport(FATAL,
				(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				 errmsg("library \"neon\" was built for another build of the server"),
				 errdetail("Running: %s. Built for: %s.", running, PG_VERSION_STR),
				 errhint("Compile the library against the installed server package.")));
	pfree(running);
}

/* Nothing can commit without compute_ctl, and the next one needs the port. */
static void
end_with_compute_ctl(void)
{
	const char *text = getenv("NEON_PARENT_PID");
	pid_t		parent = text == NULL ? 0 : atoi(text);

	if (parent <= 0)
		return;
	if (prctl(PR_SET_PDEATHSIG, SIGQUIT) != 0)
		ereport(FATAL, (errmsg("could not ask for a signal at the end of compute_ctl: %m")));
	/* a script in between is no reason to stop */
	if (getppid() != parent && kill(parent, 0) != 0)
		ereport(FATAL, (errmsg("compute_ctl has ended")));
}

/* The server finds every function of another library here. */
static void *
neon_dlsym(void *library, const char *name)
{
	void	   *function = dlsym(library, name);

	if (function == NULL)
		return NULL;
	neon_note_symbol(name, function);
	neon_complete_generic_wal(name, function);
	neon_guard_partman(name, function);
	return neon_wrap_cron(name, neon_wrap_output_plugin(name, neon_wrap_jit_provider(name, function)));
}

void
_PG_init(void)
{
	if (!process_shared_preload_libraries_in_progress)
		ereport(ERROR,
				(errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				 errmsg("library \"neon\" must be loaded by shared_preload_libraries")));
	check_build();
	end_with_compute_ctl();
	neon_define_session_states();
	neon_define_statements();
	neon_define_ddl_lock_timeout();
	neon_define_settings();
	neon_guard_check();
	neon_map_open();
	neon_install_overrides(neon_overrides, neon_overrides_count);
#if NEON_AIO
	neon_set_up_aio();
#endif
	previous_shmem_request = shmem_request_hook;
	shmem_request_hook = neon_shmem_request;
	previous_shmem_startup = shmem_startup_hook;
	shmem_startup_hook = neon_shmem_startup;
	neon_install_utility_hook();
	neon_show_unmade_files();
	neon_fetch_segments_on_demand();
	neon_guard_replication();
	neon_guard_commits();
	neon_trace_ddl();
	neon_keep_slots();
	neon_guard_archiver();
	neon_limit_lag();
	neon_look_ahead_in_scans();
	neon_look_ahead_in_plans();
	neon_guard_catalogs();
	neon_replace_import(dlsym, neon_dlsym, "dlsym");
	neon_guard_slot_functions();
	neon_allow_extensions();
	neon_guard_event_triggers();
	neon_watch_pooling();
	neon_guard_local_logins();
	neon_guard_personal_logins();
	neon_hide_secrets();
	neon_hide_logged_secrets();
	neon_guard_standby();
	if (neon_is_standby)
		neon_omit_outdated_indexes();
	neon_hold_logins();
	neon_gate_tcp();
	neon_keep_sessions();
	neon_count_traffic();
	neon_accept_endpoint_option();
	neon_bind_logins_to_proxy();
	neon_watch_subscriber();
	neon_register_worker();
	neon_bound_cache();
}
