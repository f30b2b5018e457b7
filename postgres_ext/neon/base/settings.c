/*
 * settings.c
 *		The GUCs of the prefix "neon".
 *
 * Those that mean something here are variables.  The others exist in Neon's own
 * extension and are accepted without effect, so that a specification or a
 * configuration written for Neon starts; the prefix is then reserved, so that a
 * misspelt name is reported.
 */
#include "base/base.h"

#include <limits.h>

#include "utils/guc.h"
#include "utils/guc_tables.h"
#include "utils/varlena.h"

/* None of these lets a user run a program, choose a file to read or write, or see raw pages. */
#define DEFAULT_EXTENSIONS \
	"address_standardizer,address_standardizer_data_us,autoinc,bloom,dict_xsyn,earthdistance,insert_username,intagg," \
	"moddatetime,pg_buffercache,pg_cron,pg_freespacemap,pg_prewarm,pg_stat_statements,pg_visibility,pgrowlocks," \
	"pgstattuple,postgis,postgis_raster,postgis_sfcgal,postgis_topology,postgres_fdw,sslinfo,vector"

char	   *neon_tenant_id = NULL;
char	   *neon_timeline_id = NULL;
char	   *neon_pageserver_connstring = NULL;
int			neon_max_reconnect_attempts = 60;
int			neon_pageserver_retry_timeout = 60000;
int			neon_pageserver_response_log_timeout = 10000;
int			neon_pageserver_response_disconnect_timeout = 150000;
int			neon_readahead_buffer_size = 256;
int			neon_memory_limit = 0;
bool		neon_look_ahead = true;
bool		neon_always_miss = false;
bool		neon_always_resume = false;
int			neon_hot_pages_interval = 300;
int			neon_fill_delay = 1000;
int			neon_max_write_lag = 256;
int			neon_max_ingest_backlog = 3000;
int			neon_max_flush_lag = 10240;
int			neon_max_apply_lag = -1;
int			neon_cache_limit = 0;
int			neon_verify_interval = 250;
int			neon_max_cluster_size = -1;
char	   *neon_personal_logins = NULL;
int			neon_restore_id = 0;
char	   *neon_positions_file = NULL;
bool		neon_regress_test_mode = false;
char	   *neon_privileged_role = NULL;
char	   *neon_allowed_extensions = NULL;
char	   *neon_enabled_extensions = NULL;
bool		neon_forbid_nested_ddl = false;
bool		neon_event_triggers = true;
bool		neon_log_strings = true;

static bool
check_list(char **newval, void **extra, GucSource source)
{
	char	   *copy = pstrdup(*newval);
	List	   *names;
	bool		valid = SplitIdentifierString(copy, ',', &names);

	if (!valid)
		GUC_check_errdetail("List syntax is invalid.");
	list_free(names);
	pfree(copy);
	return valid;
}

static bool
check_connstring(char **newval, void **extra, GucSource source)
{
	if (*newval == NULL)
		return true;
	if (strlen(*newval) >= NEON_CONNSTRING_SIZE)
	{
		GUC_check_errdetail("It is longer than %d bytes.", NEON_CONNSTRING_SIZE - 1);
		return false;
	}
	if (strchr(*newval, ',') != NULL)
	{
		GUC_check_errdetail("It lists several shards; sharded tenants are not supported.");
		return false;
	}
	return true;
}

static void
assign_connstring(const char *newval, void *extra)
{
	neon_publish_connstring(newval);
}

/* Accepted for compatibility, without effect. */
typedef struct AcceptedSetting
{
	const char *name;
	enum
	{
		ACCEPTED_BOOL, ACCEPTED_INT, ACCEPTED_STRING
	}			type;
	int			default_number;
	int			unit;			/* GUC_UNIT_..., so that values like '10s' are read */
	union
	{
		bool		boolean;
		int			integer;
		char	   *string;
	}			value;
} AcceptedSetting;

static AcceptedSetting accepted[] = {
	{.name = "neon.project_id",.type = ACCEPTED_STRING},
	{.name = "neon.branch_id",.type = ACCEPTED_STRING},
	{.name = "neon.endpoint_id",.type = ACCEPTED_STRING},
	{.name = "neon.compute_mode",.type = ACCEPTED_STRING},
	{.name = "neon.safekeepers",.type = ACCEPTED_STRING},
	{.name = "neon.safekeeper_conninfo_options",.type = ACCEPTED_STRING},
	{.name = "neon.file_cache_path",.type = ACCEPTED_STRING},
	{.name = "neon.running_xacts_overflow_policy",.type = ACCEPTED_STRING},
	{.name = "neon.console_url",.type = ACCEPTED_STRING},
	{.name = "neon.unstable_extensions",.type = ACCEPTED_STRING},
	{.name = "neon.debug_compare_local",.type = ACCEPTED_STRING},
	{.name = "neon.safekeeper_proto_version",.type = ACCEPTED_INT,.default_number = 3},
	{.name = "neon.safekeeper_connect_timeout",.type = ACCEPTED_INT,.default_number = 10000,.unit = GUC_UNIT_MS},
	{.name = "neon.safekeeper_reconnect_timeout",.type = ACCEPTED_INT,.default_number = 1000,.unit = GUC_UNIT_MS},
	{.name = "neon.stripe_size",.type = ACCEPTED_INT,.default_number = 2048,.unit = GUC_UNIT_BLOCKS},
	{.name = "neon.protocol_version",.type = ACCEPTED_INT,.default_number = 3},
	{.name = "neon.flush_output_after",.type = ACCEPTED_INT,.default_number = 8},
	{.name = "neon.readahead_getpage_pull_timeout",.type = ACCEPTED_INT,.default_number = 50,.unit = GUC_UNIT_MS},
	{.name = "neon.max_file_cache_size",.type = ACCEPTED_INT,.unit = GUC_UNIT_MB},
	{.name = "neon.file_cache_size_limit",.type = ACCEPTED_INT,.unit = GUC_UNIT_MB},
	{.name = "neon.file_cache_chunk_size",.type = ACCEPTED_INT,.default_number = 128,.unit = GUC_UNIT_BLOCKS},
	{.name = "neon.file_cache_prewarm_limit",.type = ACCEPTED_INT,.default_number = INT_MAX},
	{.name = "neon.file_cache_prewarm_batch",.type = ACCEPTED_INT,.default_number = 64},
	{.name = "neon.last_written_lsn_cache_size",.type = ACCEPTED_INT,.default_number = 131072},
	{.name = "neon.relsize_hash_size",.type = ACCEPTED_INT,.default_number = 65536},
	{.name = "neon.extension_server_port",.type = ACCEPTED_INT},
	{.name = "neon.extension_server_request_timeout",.type = ACCEPTED_INT,.default_number = 60,.unit = GUC_UNIT_S},
	{.name = "neon.extension_server_connect_timeout",.type = ACCEPTED_INT,.default_number = 60,.unit = GUC_UNIT_S},
	{.name = "neon.logical_replication_max_snap_files",.type = ACCEPTED_INT,.default_number = 10000},
	{.name = "neon.logical_replication_max_logicalsnapdir_size",.type = ACCEPTED_INT,.default_number = 8000,.unit = GUC_UNIT_KB},
	{.name = "neon.pgstat_file_size_limit",.type = ACCEPTED_INT,.unit = GUC_UNIT_KB},
	{.name = "neon.lsn_cache_size",.type = ACCEPTED_INT,.default_number = 131072},
	{.name = "neon.seqscan_prefetch_buffers",.type = ACCEPTED_INT,.default_number = 10},
	{.name = "neon.enable_seqscan_prefetch",.type = ACCEPTED_BOOL,.default_number = 1},
	{.name = "neon.enable_indexscan_prefetch",.type = ACCEPTED_BOOL,.default_number = 1},
	{.name = "neon.enable_indexonlyscan_prefetch",.type = ACCEPTED_BOOL,.default_number = 1},
	{.name = "neon.store_prefetch_result_in_lfc",.type = ACCEPTED_BOOL},
	{.name = "neon.prewarm_update_ws_estimation",.type = ACCEPTED_BOOL,.default_number = 1},
	{.name = "neon.disable_logical_replication_subscribers",.type = ACCEPTED_BOOL},
	{.name = "neon.disable_wal_prevlink_checks",.type = ACCEPTED_BOOL},
	{.name = "neon.allow_replica_misconfig",.type = ACCEPTED_BOOL,.default_number = 1},
	{.name = "neon.monitor_query_exec_time",.type = ACCEPTED_BOOL},
	{.name = "neon.forward_ddl",.type = ACCEPTED_BOOL,.default_number = 1},
	{.name = "neon.allow_unstable_extensions",.type = ACCEPTED_BOOL},
	{.name = "neon.lakebase_mode",.type = ACCEPTED_BOOL},
};

static void
define_accepted(AcceptedSetting *setting)
{
	const char *description = "Accepted for compatibility; it has no effect here.";

	switch (setting->type)
	{
		case ACCEPTED_BOOL:
			DefineCustomBoolVariable(setting->name, description, NULL, &setting->value.boolean,
									 setting->default_number != 0, PGC_USERSET, 0, NULL, NULL, NULL);
			break;
		case ACCEPTED_INT:
			DefineCustomIntVariable(setting->name, description, NULL, &setting->value.integer,
									setting->default_number, -1, INT_MAX, PGC_USERSET, setting->unit, NULL, NULL, NULL);
			break;
		case ACCEPTED_STRING:
			DefineCustomStringVariable(setting->name, description, NULL, &setting->value.string,
									   "", PGC_USERSET, 0, NULL, NULL, NULL);
			break;
	}
}

/* One of the server's own settings. */
struct config_generic *
neon_find_setting(const char *name)
{
#if NEON_HASHED_SETTINGS
	return find_option(name, false, false, FATAL);
#else
	for (int i = 0; i < GetNumConfigOptions(); i++)
		if (strcmp(get_guc_variables()[i]->name, name) == 0)
			return get_guc_variables()[i];
	ereport(FATAL, (errmsg("the server has no setting \"%s\"", name)));
#endif
}

void
neon_define_settings(void)
{
	DefineCustomStringVariable("neon.tenant_id", "Tenant whose timeline this compute runs on.", NULL,
							   &neon_tenant_id, "", PGC_POSTMASTER, 0, NULL, NULL, NULL);
	DefineCustomStringVariable("neon.timeline_id", "Timeline that this compute runs on.", NULL,
							   &neon_timeline_id, "", PGC_POSTMASTER, 0, NULL, NULL, NULL);
	DefineCustomStringVariable("neon.pageserver_connstring", "Connection string of the pageserver.", NULL,
							   &neon_pageserver_connstring, "", PGC_SIGHUP, GUC_SUPERUSER_ONLY,
							   check_connstring, assign_connstring, NULL);
	DefineCustomIntVariable("neon.max_reconnect_attempts",
							"Failed attempts to get a page before the read fails.", NULL,
							&neon_max_reconnect_attempts, 60, 0, INT_MAX, PGC_USERSET, 0, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.pageserver_retry_timeout",
							"Time to retry an unreachable pageserver before the read fails.", NULL,
							&neon_pageserver_retry_timeout, 60000, 0, INT_MAX, PGC_USERSET, GUC_UNIT_MS, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.pageserver_response_log_timeout",
							"Time without an answer from the pageserver after which a message is logged.", NULL,
							&neon_pageserver_response_log_timeout, 10000, -1, INT_MAX, PGC_USERSET, GUC_UNIT_MS, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.pageserver_response_disconnect_timeout",
							"Time without an answer from the pageserver after which the compute reconnects.", NULL,
							&neon_pageserver_response_disconnect_timeout, 150000, -1, INT_MAX, PGC_USERSET, GUC_UNIT_MS,
							NULL, NULL, NULL);
	DefineCustomIntVariable("neon.readahead_buffer_size",
							"Largest number of blocks that a process reads ahead.", NULL,
							&neon_readahead_buffer_size, 256, 16, 1024, PGC_USERSET, GUC_UNIT_BLOCKS, NULL, NULL, NULL);
	DefineCustomBoolVariable("neon.prefetch", "Prefetches for index scans, joins, inserts, parallel scans, vacuum and a first login.", NULL,
							 &neon_look_ahead, true, PGC_USERSET, 0, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.hot_pages_interval", "Least time between two lists of hot pages in the WAL; 0 for none.", NULL,
							&neon_hot_pages_interval, 300, 0, 86400, PGC_SIGHUP, GUC_UNIT_S, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.fill_delay",
							"Delay before a background worker fetches old pg_xact and creates the files of unread relations; -1 for never.", NULL,
							&neon_fill_delay, 1000, -1, INT_MAX, PGC_POSTMASTER, GUC_UNIT_MS, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.max_replication_write_lag",
							"Backpressure limit on WAL that pageservers have not received; -1 for no limit.", NULL,
							&neon_max_write_lag, 256, -1, INT_MAX, PGC_SIGHUP, GUC_UNIT_MB, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.max_ingest_backlog",
							"Backpressure limit on the time that pageservers need for the WAL that they have not received; 0 for no limit.", NULL,
							&neon_max_ingest_backlog, 3000, 0, INT_MAX, PGC_SIGHUP, GUC_UNIT_MS, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.max_replication_flush_lag",
							"Backpressure limit on WAL that pageservers have not flushed to disk; -1 for no limit.", NULL,
							&neon_max_flush_lag, 10240, -1, INT_MAX, PGC_SIGHUP, GUC_UNIT_MB, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.max_replication_apply_lag",
							"Backpressure limit on WAL whose pages are not yet in object storage; -1 for no limit.",
							NULL, &neon_max_apply_lag, -1, -1, INT_MAX, PGC_SIGHUP, GUC_UNIT_MB, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.cache_limit",
							"Disk space for the local files of relations; 0 for as much as the disk can spare.", NULL,
							&neon_cache_limit, 0, 0, INT_MAX, PGC_SIGHUP, GUC_UNIT_MB, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.memory_limit", "Memory of the endpoint, near which its largest query is cancelled; 0 for no limit.",
							NULL, &neon_memory_limit, 0, 0, INT_MAX, PGC_SIGHUP, GUC_UNIT_MB, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.verify_interval", "Least time between two comparisons of a page with the pageserver's; 0 for none.",
							NULL, &neon_verify_interval, 250, 0, 60000, PGC_SIGHUP, GUC_UNIT_MS, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.max_cluster_size", "Logical size of the branch beyond which relations do not grow; -1 for no limit.",
							NULL, &neon_max_cluster_size, -1, -1, INT_MAX, PGC_SIGHUP, GUC_UNIT_MB, NULL, NULL, NULL);
	DefineCustomStringVariable("neon.personal_logins", "Personal logins that may connect, each with its expiry.", NULL,
							   &neon_personal_logins, "", PGC_SIGHUP, 0, NULL, NULL, NULL);
	DefineCustomIntVariable("neon.restore_id", "Changes the system identifier that logical replication reports; each restore sets it.",
							NULL, &neon_restore_id, 0, 0, INT_MAX, PGC_POSTMASTER, 0, NULL, NULL, NULL);
	DefineCustomStringVariable("neon.positions_file", "File where the walproposer writes the pageservers' LSNs.", NULL,
							   &neon_positions_file, "", PGC_POSTMASTER, GUC_SUPERUSER_ONLY, NULL, NULL, NULL);
	DefineCustomBoolVariable("neon.forbid_nested_ddl", "Refuses DDL inside functions, for the sessions that copy a branch.",
							 NULL, &neon_forbid_nested_ddl, false, PGC_BACKEND, 0, NULL, NULL, NULL);
	DefineCustomBoolVariable("neon.log_strings", "With off, as on an endpoint, slow and waiting statements are logged without their strings.",
							 NULL, &neon_log_strings, true, PGC_SUSET, 0, NULL, NULL, NULL);
	DefineCustomBoolVariable("neon.event_triggers", "With off, the event triggers of owners do not fire in an owner's session.",
							 NULL, &neon_event_triggers, true, PGC_USERSET, 0, NULL, NULL, NULL);
	DefineCustomBoolVariable("neon.debug_always_miss",
							 "For tests: prefetches as if every index lookup had missed the cache.", NULL,
							 &neon_always_miss, false, PGC_SUSET, 0, NULL, NULL, NULL);
	DefineCustomBoolVariable("neon.debug_always_resume",
							 "For tests: moves a kept session to a new backend after each transaction.", NULL,
							 &neon_always_resume, false, PGC_SUSET, 0, NULL, NULL, NULL);
	DefineCustomBoolVariable("neon.regress_test_mode",
							 "Allow tablespaces, which the regression tests need and the storage does not keep.", NULL,
							 &neon_regress_test_mode, false, PGC_SUSET, 0, NULL, NULL, NULL);
	DefineCustomStringVariable("neon.privileged_role_name", "Role whose members are the owners of the project.", NULL,
							   &neon_privileged_role, "neon_superuser", PGC_POSTMASTER, 0, NULL, NULL, NULL);
	DefineCustomStringVariable("neon.allowed_extensions", "Extensions that owners may create although they are not trusted.", NULL,
							   &neon_allowed_extensions, DEFAULT_EXTENSIONS, PGC_SIGHUP, GUC_LIST_INPUT, check_list, NULL, NULL);
	DefineCustomStringVariable("neon.enabled_extensions", "More extensions that owners may create, from the operator's neon_extensions.", NULL,
							   &neon_enabled_extensions, "", PGC_SIGHUP, GUC_LIST_INPUT, check_list, NULL, NULL);
	for (size_t i = 0; i < lengthof(accepted); i++)
		define_accepted(&accepted[i]);
	MarkGUCPrefixReserved("neon");
}
