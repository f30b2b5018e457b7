/*
 * logged_secrets.c
 *		The passwords in failed statements stay out of the log.
 *
 * Every developer of a project reads its log.  Only here are the message, the
 * statement and the context of an entry together, so only here can one tell that
 * a quoted word, or the argument of a function, may be a password.
 */
#include "privileges/privileges.h"

#include "tcop/tcopprot.h"

static const char *const words[] = {"password", "identified by", "postgres://", "postgresql://"};

static emit_log_hook_type previous_emit_log = NULL;

/* The first place after which the text may have a password. */
static const char *
find_word(const char *text)
{
	const char *first = NULL;

	for (size_t i = 0; text != NULL && i < lengthof(words); i++)
	{
		const char *found = strcasestr(text, words[i]);

		if (found != NULL && (first == NULL || found < first))
			first = found;
	}
	return first;
}

static void
log_without_password(ErrorData *entry)
{
	const char *word = find_word(debug_query_string);
	const char *detail;
	char	   *shown;

	if (previous_emit_log)
		previous_emit_log(entry);
	if (entry->sqlerrcode == ERRCODE_T_R_DEADLOCK_DETECTED && find_word(entry->detail_log) != NULL)
		entry->detail_log = NULL;	/* it quotes the statements of all sessions, and the client's detail does not */
	if (!entry->output_to_server || (entry->hide_stmt && entry->hide_ctx) ||
		(word == NULL && find_word(entry->context) == NULL && find_word(entry->internalquery) == NULL))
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
