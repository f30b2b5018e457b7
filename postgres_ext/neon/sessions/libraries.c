/*
 * libraries.c
 *		The libraries that a session has used, and whether they may have kept state for it.
 */
#include "sessions/sessions.h"

#include <dlfcn.h>
#include <fnmatch.h>

#include "commands/extension.h"
#include "miscadmin.h"

/* Libraries that keep nothing between transactions but settings and caches.  All others count as stateful. */
static const char *const stateless[] = {
	"_int", "address_standardizer-3", "amcheck", "auto_explain", "autoinc", "bloom", "btree_gin", "btree_gist", "citext", "cube",
	"dict_int", "dict_snowball", "dict_xsyn", "earthdistance", "first_last_agg", "fuzzystrmatch", "hll", "hstore", "hypopg", "icu_ext",
	"insert_username", "ip4r", "jsquery", "lo", "ltree", "moddatetime", "pageinspect", "pg_buffercache", "pg_freespacemap",
	"pg_hint_plan", "pg_prewarm", "pg_rational", "pg_repack", "pg_trgm", "pg_visibility", "pgcrypto", "pgrowlocks", "pgstattuple",
	"plpgsql", "postgis-3", "postgis_raster-3", "postgis_sfcgal-3", "postgis_topology-3", "postgres_fdw", "prefix", "roaringbitmap",
	"rum", "seg", "semver", "sslinfo", "tablefunc", "tcn", "tdigest", "tsm_system_rows", "tsm_system_time", "unaccent", "uuid-ossp",
	"vector"
};

/* Likewise, but the server or a preloaded library loads them by itself. */
static const char *const implicit[] = {
	"llvmjit", "libpqwalreceiver", "pgaudit", "pgoutput", "pg_cron", "pg_stat_statements", "timescaledb*", "utf8_and_*", "*_and_mic",
	"euc*", "latin2_and_*"
};

/* The exceptions in those libraries. */
static const char *const stateful_functions[] = {"hll_set_*", "hypopg_create_index", "hypopg_hide_index", "icu_set_default_locale"};

bool		neon_has_stateful_library = false;
static bool has_logged_in = false;

static enum
{
	UNUSED,
	LOADED,
	SENT
}			states[lengthof(stateless)];

static bool
matches(const char *name, const char *const *patterns, size_t count)
{
	for (size_t i = 0; i < count; i++)
		if (fnmatch(patterns[i], name, 0) == 0)
			return true;
	return false;
}

/* The server has found this in a library. */
void
neon_note_symbol(const char *name, void *address)
{
	Dl_info		library;
	char		file[MAXPGPATH] = "";

	if (MyProcPort == NULL || (!has_logged_in && (strcmp(name, "_PG_init") == 0 || strcmp(name, "Pg_magic_func") == 0)))
		return;					/* the next login preloads the same */
	/* An extension's script only validates the function.  Its first call looks it up again. */
	neon_has_stateful_library |= !creating_extension && matches(name, stateful_functions, lengthof(stateful_functions));
	if (dladdr(address, &library) != 0)
		strlcpy(file, basename(library.dli_fname), sizeof(file));
	file[strcspn(file, ".")] = '\0';
	if (matches(file, implicit, lengthof(implicit)))
		return;
	for (size_t i = 0; i < lengthof(stateless); i++)
		if (strcmp(stateless[i], file) == 0)
		{
			states[i] = Max(states[i], LOADED);
			neon_library_may_set |= strcmp(file, "plpgsql") != 0;
			return;
		}
	neon_has_stateful_library = true;
}

void
neon_end_login(void)
{
	has_logged_in = true;
}

void
neon_put_libraries(StringInfo out, bool all)
{
	for (size_t i = 0; i < lengthof(stateless); i++)
		if (states[i] == LOADED || (all && states[i] == SENT))
		{
			neon_put_text_record(out, RECORD_LIBRARY, stateless[i]);
			states[i] = SENT;
		}
}

/* For the settings that it defines, and its hooks. */
void
neon_restore_library(StringInfo in)
{
	const char *name = neon_get_text(in);

	neon_end_login();
	for (size_t i = 0; i < lengthof(stateless); i++)
		if (strcmp(stateless[i], name) == 0)
			load_file(psprintf("$libdir/%s", name), false);
}
