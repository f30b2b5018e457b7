/*
 * secrets.c
 *		Passwords stay out of the statistics.
 *
 * An owner is a member of pg_monitor, and so reads the statements of all roles.
 * A statement counts by its text, not only by its kind: a password can be in a DO block,
 * in the arguments of a function or in a statement with a syntax error.
 *
 * A superuser's statement is hidden at any hint of a password.  That rule would hide too many of
 * an application's queries, which may well name a column "password", so they get narrower ones.
 */
#include "privileges/privileges.h"

#include <ctype.h>

#include "access/xact.h"
#include "miscadmin.h"
#include "parser/analyze.h"
#include "pgstat.h"
#include "utils/fmgrprotos.h"

static post_parse_analyze_hook_type previous_post_parse = NULL;

/* The keyword or the option of that name, a URI, or one of the credentials that libpq 18 has added. */
static bool
may_hold_password(const char *text)
{
	return strcasestr(text, "password") != NULL || strstr(text, "://") != NULL ||
		strcasestr(text, "scram_client_key") != NULL || strcasestr(text, "oauth_client_secret") != NULL;
}

/* In a connection string: the keyword with an unquoted value, or a URI with "user:password@". */
static bool
has_connection_secret(const char *text)
{
	for (const char *at = text; (at = strcasestr(at, "password=")) != NULL;)
		if (strchr("$' ", *(at += strlen("password="))) == NULL || strncmp(at, "''", 2) == 0)
			return true;
	for (const char *at = text; (at = strstr(at, "://")) != NULL;)
	{
		size_t		length = strcspn(at += strlen("://"), "@/' ");

		if (at[length] == '@' && memchr(at, ':', length) != NULL)
			return true;
	}
	return strcasestr(text, "scram_client_key") != NULL || strcasestr(text, "oauth_client_secret") != NULL;
}

/* Whether the word is followed by what may be its value: a literal of any form, a comment or a placeholder of format(). */
static bool
has_password_value(const char *text)
{
	for (const char *at = text; (at = strcasestr(at, "password")) != NULL;)
	{
		at += strlen("password");
		at += strspn(at, "\" \t\n\r\f=>:");
		if ((*at != '\0' && strchr("'%/-", *at) != NULL) || (*at == '$' && !isdigit((unsigned char) at[1])) ||
			pg_strncasecmp(at, "e'", 2) == 0 || pg_strncasecmp(at, "u&", 2) == 0)
			return true;
	}
	return has_connection_secret(text);
}

/* Whether the word is only a column in the first select list, as in an ORM's cursor over its users. */
static bool
only_selects_password(const char *text)
{
	const char *end = text + strcspn(text, "('$/-");

	for (const char *at = text; (at = strcasestr(at, "password")) != NULL;)
	{
		at += strlen("password");
		at += strspn(at, "\" \n");
		if (at > end || (*at != ',' && pg_strncasecmp(at, "from ", strlen("from ")) != 0))
			return false;
	}
	return true;
}

/* pg_stat_statements replaces the constants of a query, but stores a utility statement as it is. */
static bool
is_secret(const Query *query, const char *text)
{
	const Node *utility = query->utilityStmt;

	if (utility != NULL && (IsA(utility, CreateUserMappingStmt) || IsA(utility, AlterUserMappingStmt) ||
							IsA(utility, CreateSubscriptionStmt) ||
							(IsA(utility, AlterSubscriptionStmt) && ((const AlterSubscriptionStmt *) utility)->conninfo != NULL)))
		return true;
	if ((utility != NULL && !(IsA(utility, DeclareCursorStmt) && only_selects_password(text))) ||
		(IsTransactionState() && (superuser() || superuser_arg(GetSessionUserId()))))
		return may_hold_password(text);
	return has_connection_secret(text);	/* the constants stay if the statement's entry is evicted while it runs */
}

/* pg_stat_statements, whose hook calls this one first, ignores a statement without an identifier. */
static void
leave_untracked(ParseState *state, Query *query, NeonJumble *jumble)
{
	if (previous_post_parse)
		previous_post_parse(state, query, jumble);
	if (query->queryId != 0 && state->p_sourcetext != NULL)
	{
		const char *text = state->p_sourcetext + Max(query->stmt_location, 0);

		if (is_secret(query, query->stmt_len > 0 ? pnstrdup(text, query->stmt_len) : text))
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
		PgBackendStatus *backend = &pgstat_get_local_beentry_by_index(i)->backendStatus;
		const char *text = backend->st_activity_raw;
		const char *rest = neon_find_credentials(text);

		if (backend->st_procpid != MyProcPid &&
			((rest != NULL && strpbrk(rest, "'$") != NULL) ||
			 (may_hold_password(text) && (superuser_arg(backend->st_userid) || has_password_value(text)))))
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
