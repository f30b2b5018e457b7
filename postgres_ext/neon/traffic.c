/*
 * traffic.c
 *		Counts the bytes of the protocol messages that the server sends to clients.
 *
 * A backend adds to the shared counter once per query or batch, so that
 * sessions do not contend for it with every row.
 */
#include "neon.h"

#include "libpq/auth.h"
#include "libpq/libpq.h"
#include "miscadmin.h"

#define HEADER_BYTES	5		/* type and length */
#define BATCH_BYTES		(64 * 1024)
#define READY_FOR_QUERY	'Z'
#define ERROR_RESPONSE	'E'
#define DATA_ROW		'D'

static ClientAuthentication_hook_type previous_client_authentication = NULL;
static const PQcommMethods *inner_methods;
static PQcommMethods counting_methods;
static uint64 uncounted = 0;

static int
put_message(char type, const char *message, size_t length)
{
	int			result;

	if (type == ERROR_RESPONSE)
		neon_explain_unlogged_error(&message, &length);
	uncounted += HEADER_BYTES + length;
	if (type == READY_FOR_QUERY || uncounted >= BATCH_BYTES)
	{
		neon_count(NEON_BYTES_SENT, uncounted);
		uncounted = 0;
	}
	result = inner_methods->putmessage(type, message, length);
	if (unlikely(QueryCancelPending) && type == DATA_ROW)
		neon_stop_victim();
	return result;
}

static void
begin_counting(Port *port, int status)
{
	if (previous_client_authentication)
		previous_client_authentication(port, status);
	if (status != STATUS_OK || neon_is_walproposer())
		return;
	if (port->raddr.addr.ss_family == AF_UNIX && port->application_name != NULL &&
		strcmp(port->application_name, "compute_ctl") == 0)
		return;
	inner_methods = PqCommMethods;
	counting_methods = *inner_methods;
	counting_methods.putmessage = put_message;	/* putmessage_noblock calls it, too */
	PqCommMethods = &counting_methods;
}

void
neon_count_traffic(void)
{
	previous_client_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = begin_counting;
}
