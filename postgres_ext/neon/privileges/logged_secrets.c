/*
 * logged_secrets.c
 *		The passwords in failed and slow statements and in pg_cron's jobs stay out of the log.
 *
 * Every developer of a project reads its log.  Only here are the message, the
 * statement and the context of an entry together, so only here can one tell that
 * a quoted word, or the argument of a function, may be a password.
 */
#include "privileges/privileges.h"

#include <ctype.h>

#include "mb/pg_wchar.h"
#include "tcop/tcopprot.h"

#define SPACES " \t\n\r\f\v"
#define SLOW_BYTES (8 << 10)	/* one bulk insertion must not rotate the log away */

static const char *const words[] = {
	"passw", "pasw", "identified by", "postgres://", "postgresql://", "dblink", "scram_client_key", "oauth_client_secret"
};
static const char *const verbs[] = {"create", "alter"};
static const char *const objects[] = {"role", "user", "group", "subscription", "server"};

static emit_log_hook_type previous_emit_log = NULL;

static const char *
earlier(const char *one, const char *other)
{
	return one == NULL || (other != NULL && other < one) ? other : one;
}

/* The start of the next word if the text begins with one of these keywords, or else NULL. */
static const char *
skip_keyword(const char *text, const char *const *keywords, size_t count)
{
	for (size_t i = 0; i < count; i++)
	{
		size_t		length = strlen(keywords[i]);

		if (pg_strncasecmp(text, keywords[i], length) == 0 && isspace((unsigned char) text[length]))
			return text + length + strspn(text + length, SPACES);
	}
	return NULL;
}

/*
 * The end of the object's name in the first statement on a role, a user mapping, a subscription or a server, or NULL.
 * The rest of such a statement may have a password under a misspelt keyword.  The text need not parse.
 */
const char *
neon_find_credentials(const char *text)
{
	for (const char *at = text; *at != '\0'; at++)
	{
		const char *object = skip_keyword(at, verbs, lengthof(verbs));
		const char *name = object == NULL ? NULL : skip_keyword(object, objects, lengthof(objects));

		if (name != NULL)
			return name + strcspn(name, SPACES "'$");
	}
	return NULL;
}

/* The first place after which the text may have a password. */
static const char *
find_word(const char *text)
{
	const char *first;

	if (text == NULL)
		return NULL;
	first = neon_find_credentials(text);
	for (size_t i = 0; i < lengthof(words); i++)
		first = earlier(first, strcasestr(text, words[i]));
	return first;
}

/* For a statement that has parsed, so that a password can only be in a literal, a comment or the options of a role. */
size_t
neon_length_without_password(const char *text)
{
	const char *end = text + strlen(text);

	if (find_word(text) == NULL)
		return end - text;
	end = earlier(earlier(end, neon_find_credentials(text)), earlier(strstr(text, "--"), strstr(text, "/*")));
	for (const char *at = text; at < end; at++)
		if (*at == '\'' || (*at == '$' && !isdigit((unsigned char) at[1])))
			return at - text;
	return end - text;
}

/* The end of the quoted text, comment or word at the start, or NULL if that depends on settings or is not in the text. */
static const char *
skip_token(const char *at)
{
	const char *end = at + 1;

	if (*at == '\'' || *at == '"')
		return (end = strchr(end, *at)) == NULL || (*at == '\'' && end[-1] == '\\') ? NULL : end + 1;
	if (at[0] == '-' && at[1] == '-')
		return at + strcspn(at, "\r\n");
	if (at[0] == '/' && at[1] == '*')
		return (end = strstr(at + 2, "*/")) == NULL || memmem(at + 2, end + 1 - (at + 2), "/*", 2) != NULL ? NULL : end + 2;
	if (*at == '$' && isdigit((unsigned char) at[1]))
		return end + strspn(end, "0123456789");
	if (*at != '$' && *at != '_' && !isalpha((unsigned char) *at) && !IS_HIGHBIT_SET(*at))
		return end;
	while (*end == '_' || isalnum((unsigned char) *end) || IS_HIGHBIT_SET(*end) || (*end == '$' && *at != '$'))
		end++;
	if (*at == '$')
	{
		size_t		length = end + 1 - at;

		return *end != '$' || (end = memmem(end + 1, strlen(end + 1), at, length)) == NULL ? NULL : end + length;
	}
	return end;
}

/* A statement that only was slow, or waited, is logged without its strings: any of them may be a password or a key. */
static char *
without_strings(const char *text)
{
	StringInfoData out;
	const char *end;

	initStringInfo(&out);
	for (; *text != '\0' && out.len <= SLOW_BYTES && (end = skip_token(text)) != NULL; text = end)
		if (*text == '\'' || (*text == '$' && !isdigit((unsigned char) text[1])))
			appendStringInfoString(&out, *end == '\'' && *text == '\'' ? "" : "'?'");	/* a doubled quote continues it */
		else if (end - text > 1 && (*text == '-' || *text == '/'))
			appendStringInfoChar(&out, ' ');
		else
			appendBinaryStringInfo(&out, text, end - text);
	appendStringInfoString(&out, *text != '\0' ? " [truncated]" : "");
	return out.data;
}

/* The messages of log_lock_waits.  The server would add the statement as it is. */
static void
hide_strings_of_waiter(ErrorData *entry)
{
	const char *detail = entry->detail_log != NULL ? entry->detail_log : entry->detail;

	if (debug_query_string != NULL)
		entry->detail_log = psprintf("%s%sStatement: %s", detail ? detail : "", detail ? " " : "", without_strings(debug_query_string));
	entry->hide_stmt = true;
	entry->hide_ctx |= entry->context != NULL && strpbrk(entry->context, "'$") != NULL;
}

static bool
begins_with(const ErrorData *entry, const char *start)
{
	return entry->message_id != NULL && strncmp(entry->message_id, start, strlen(start)) == 0;
}

/* The message of log_min_duration_statement or auto_explain has the statement, and its detail has the parameters. */
static void
shorten_slow_statement(ErrorData *entry)
{
	size_t		length = neon_length_without_password(entry->message);

	if (find_word(entry->message) != NULL || find_word(entry->detail) != NULL)
		entry->detail = NULL;
	if (entry->message[length] != '\0' && length <= SLOW_BYTES)
		entry->message = psprintf("%.*s [the rest may contain a password]", (int) length, entry->message);
	else if (length > SLOW_BYTES && (entry->message[length] != '\0' || strstr(entry->message_id, "plan:") == NULL))
		entry->message = psprintf("%.*s [truncated]", pg_mbcliplen(entry->message, length, SLOW_BYTES), entry->message);
}

/* pg_cron's launcher logs each command that it starts.  Any literal may be a secret, such as the argument of a function. */
static void
shorten_job_message(ErrorData *entry)
{
	const char *end = earlier(find_word(entry->message), strpbrk(entry->message, "'$"));

	if (end != NULL)
		entry->message = psprintf("%.*s [the rest may contain a password]", (int) (end - entry->message), entry->message);
}

static void
log_without_password(ErrorData *entry)
{
	const char *word;
	const char *detail;
	char	   *shown;

	if (previous_emit_log)
		previous_emit_log(entry);
	if (begins_with(entry, "cron job "))
		shorten_job_message(entry);
	if (entry->hide_stmt && begins_with(entry, "duration: ") && !neon_log_strings && strstr(entry->message_id, "plan:") == NULL)
	{
		entry->message = without_strings(entry->message);
		entry->detail = NULL;
	}
	else if (entry->hide_stmt && begins_with(entry, "duration: "))
		shorten_slow_statement(entry);
	if (entry->elevel == LOG && begins_with(entry, "process %d ") && !neon_log_strings)
		hide_strings_of_waiter(entry);
	if (entry->sqlerrcode == ERRCODE_T_R_DEADLOCK_DETECTED && find_word(entry->detail_log) != NULL)
		entry->detail_log = NULL;	/* it quotes the statements of all sessions, and the client's detail does not */
	if (!entry->output_to_server || (entry->hide_stmt && entry->hide_ctx))
		return;
	word = find_word(debug_query_string);
	if (word == NULL && find_word(entry->context) == NULL && find_word(entry->internalquery) == NULL)
		return;
	entry->hide_stmt = entry->hide_ctx = true;
	if (entry->elevel < ERROR)
		return;
	shown = psprintf("The statement may contain a password, so only its beginning is logged: %.*s",
					 word == NULL ? 0 : (int) (word - debug_query_string), word == NULL ? "" : debug_query_string);
	/* These messages quote a part of the statement, such as a malformed URI. */
	if (entry->sqlerrcode == ERRCODE_SYNTAX_ERROR || entry->internalquery != NULL ||
		entry->sqlerrcode == ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION)
	{
		/* The client gets the same message and internal query as the log, so the log needs another entry. */
		entry->output_to_server = false;
		ereport(LOG_SERVER_ONLY,
				(errmsg("a statement has failed with SQLSTATE %s", unpack_sql_state(entry->sqlerrcode)),
				 errdetail_internal("%s", shown), errhidestmt(true), errhidecontext(true)));
		return;
	}
	detail = entry->detail_log != NULL ? entry->detail_log : entry->detail;
	entry->detail_log = psprintf("%s%s%s", detail ? detail : "", detail ? " " : "", shown);
}

void
neon_hide_logged_secrets(void)
{
	previous_emit_log = emit_log_hook;
	emit_log_hook = log_without_password;
}
