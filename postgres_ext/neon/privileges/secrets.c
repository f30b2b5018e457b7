/*
 * secrets.c
 *		Passwords in a superuser's statements stay out of the statistics.
 *
 * An owner is a member of pg_monitor, and so reads the statements of all roles.
 * A statement counts by its text, not by its kind: a password can be in a DO block,
 * in the arguments of a function or in a statement with a syntax error.
 */
#include "privileges/privileges.h"

#include "access/xact.h"
#include "miscadmin.h"
#include "parser/analyze.h"
#include "pgstat.h"
#include "utils/fmgrprotos.h"

#if PG_VERSION_NUM >= 160000
#define local_backend(index)	pgstat_get_local_beentry_by_index(index)
#else
#define local_backend(index)	pgstat_fetch_stat_local_beentry(index)
#endif

static post_parse_analyze_hook_type previous_post_parse = NULL;

/* The keyword or the option of that name, a URI, or one of the credentials that libpq 18 has added. */
static bool
may_hold_password(const char *text)
{
	return strcasestr(text, "password") != NULL || strstr(text, "://") != NULL ||
		strcasestr(text, "scram_client_key") != NULL || strcasestr(text, "oauth_client_secret") != NULL;
}

/* pg_stat_statements, whose hook calls this one first, ignores a statement without an identifier. */
static void
leave_untracked(ParseState *state, Query *query, JumbleState *jumble)
{
	if (previous_post_parse)
		previous_post_parse(state, query, jumble);
	if (query->queryId != 0 && state->p_sourcetext != NULL && IsTransactionState() &&
		(superuser() || superuser_arg(GetSessionUserId())))
	{
		const char *text = state->p_sourcetext + Max(query->stmt_location, 0);

		if (may_hold_password(query->stmt_len > 0 ? pnstrdup(text, query->stmt_len) : text))
			query->queryId = 0;
	}
}

/* The server's functions read this process's copy of what all backends are doing. */
static void
hide_activity(void)
{
	if (superuser())
		return;
	for (int i = 1; i <= pgstat_fetch_stat_numbackends(); i++)
	{
		PgBackendStatus *backend = &local_backend(i)->backendStatus;

		if (may_hold_password(backend->st_activity_raw) && superuser_arg(backend->st_userid))
			backend->st_activity_raw = (char *) "<insufficient privilege>";
	}
}

static Datum
get_activity(PG_FUNCTION_ARGS)
{
	hide_activity();
	return pg_stat_get_activity(fcinfo);
}

static Datum
get_backend_activity(PG_FUNCTION_ARGS)
{
	hide_activity();
	return pg_stat_get_backend_activity(fcinfo);
}

void
neon_hide_secrets(void)
{
	neon_replace_function(pg_stat_get_activity, get_activity, "pg_stat_get_activity");
	neon_replace_function(pg_stat_get_backend_activity, get_backend_activity, "pg_stat_get_backend_activity");
	previous_post_parse = post_parse_analyze_hook;
	post_parse_analyze_hook = leave_untracked;
}
