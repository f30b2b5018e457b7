/*
 * endpoint_option.c
 *		Takes "endpoint=ID" out of the options of a login.
 *
 * That word is meant for the proxy, and Postgres would refuse it.  The proxy
 * cannot remove it if the client also names the endpoint by SNI, because TLS
 * then passes through.
 */
#include "neon.h"

#include <ctype.h>

#include "libpq/auth.h"
#include "utils/guc.h"

static ClientAuthentication_hook_type previous_client_authentication = NULL;

/* As in pg_split_opts(), a backslash escapes the next byte. */
static char *
end_of_word(char *at)
{
	for (; *at != '\0' && !isspace((unsigned char) *at); at++)
		if (*at == '\\' && at[1] != '\0')
			at++;
	return at;
}

static void
check_name(const char *named, const char *own)
{
	if (strcmp(named, own) != 0 && strcmp(named, psprintf("%s-pooler", own)) != 0)
		ereport(FATAL,
				(errcode(ERRCODE_SQLSERVER_REJECTED_ESTABLISHMENT_OF_SQLCONNECTION),
				 errmsg("Inconsistent project name inferred from SNI ('%s') and project option ('%s').", own, named)));
}

static void
remove_endpoint_option(Port *port, int status)
{
	const char *own = GetConfigOption("neon.endpoint_id", false, false);
	char	   *word = status == STATUS_OK && own[0] != '\0' ? port->cmdline_options : NULL;

	if (previous_client_authentication)
		previous_client_authentication(port, status);
	while (word != NULL && *word != '\0')
	{
		char	   *end = end_of_word(word);

		if (strncmp(word, "endpoint=", strlen("endpoint=")) == 0 || strncmp(word, "project=", strlen("project=")) == 0)
		{
			const char *name = strchr(word, '=') + 1;

			Assert(name <= end);
			check_name(pnstrdup(name, end - name), own);
			memset(word, ' ', end - word);
		}
		word = *end == '\0' ? end : end + 1;
	}
}

void
neon_accept_endpoint_option(void)
{
	previous_client_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = remove_endpoint_option;
}
