/*
 * personal_logins.c
 *		The role of a personal login connects only while the control plane lists it.
 *
 * The list is a setting and not in the catalog, which every copy of the branch
 * inherits.  compute_ctl ends the sessions that outlive their entry.
 */
#include "privileges/privileges.h"

#include <time.h>

#include "libpq/auth.h"
#include "miscadmin.h"

static ClientAuthentication_hook_type previous_client_authentication = NULL;

bool
neon_is_personal_login(const char *role)
{
	return strncmp(role, NEON_PERSONAL_PREFIX, strlen(NEON_PERSONAL_PREFIX)) == 0;
}

/* The setting is "name=seconds,name=seconds".  An entry of another form lets nobody in. */
static bool
is_listed(const char *role)
{
	size_t		length = strlen(role);

	for (const char *entry = neon_personal_logins; entry != NULL; entry = strchr(entry, ','))
	{
		entry += *entry == ',';
		if (strncmp(entry, role, length) == 0 && entry[length] == '=')
			return strtoll(entry + length + 1, NULL, 10) > time(NULL);
	}
	return false;
}

static void
check_personal_login(Port *port, int status)
{
	if (status != STATUS_EOF && neon_is_personal_login(port->user_name) &&
		(strpbrk(port->user_name, ",=") != NULL || !is_listed(port->user_name)))
		ereport(FATAL,
				(errcode(ERRCODE_INVALID_AUTHORIZATION_SPECIFICATION),
				 errmsg("personal login \"%s\" has expired, was revoked, or belongs to another branch", port->user_name),
				 errhint("Get a new one from the console or the API.")));
	if (status == STATUS_ERROR && neon_is_personal_login(port->user_name))
		ereport(FATAL,
				(errcode(ERRCODE_INVALID_PASSWORD),
				 errmsg("password authentication failed for user \"%s\"", port->user_name),
				 errhint("A reset, restore or refresh of the branch can end a personal login. Get a new one from the console or the API.")));
	if (previous_client_authentication)
		previous_client_authentication(port, status);
}

void
neon_guard_personal_logins(void)
{
	previous_client_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = check_personal_login;
}
