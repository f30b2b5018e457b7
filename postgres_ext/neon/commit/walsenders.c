/*
 * walsenders.c
 *		No reader gets WAL that no quorum of safekeepers has.
 *
 * Every walsender but that of the walproposer waits before it sends a message.
 */
#include "commit/commit.h"

#include "libpq/libpq.h"
#include "miscadmin.h"
#include "port/pg_bswap.h"
#include "replication/slot.h"
#include "replication/syncrep.h"
#include "replication/walsender.h"

#define XLOGDATA_HEADER		25	/* 'w', start of the WAL, end of all WAL, time */

static ClientAuthentication_hook_type previous_client_authentication = NULL;
static const PQcommMethods *socket_methods;
static PQcommMethods waiting_methods;

static void
put_message_when_committed(char type, const char *message, size_t length)
{
	bool		is_logical = MyReplicationSlot != NULL && SlotIsLogical(MyReplicationSlot);

	if (type == 'd' && length > XLOGDATA_HEADER && message[0] == 'w')
	{
		uint64		start;

		memcpy(&start, message + 1, sizeof(start));
		if (!is_logical)
			neon_wait_for_quorum(pg_ntoh64(start) + length - XLOGDATA_HEADER);
		else if (!neon_decoding_guarded())
			ereport(FATAL, (errmsg("logical decoding has bypassed library \"neon\"")));
	}
	socket_methods->putmessage_noblock(type, message, length);
}

/* the answer to a command that made or dropped a slot */
static int
put_message_after_slots(char type, const char *message, size_t length)
{
	neon_check_replication_message(type);
	neon_wait_for_slots();
	return socket_methods->putmessage(type, message, length);
}

static void
neon_client_authentication(Port *port, int status)
{
	if (previous_client_authentication)
		previous_client_authentication(port, status);
	if (!am_walsender || status != STATUS_OK)
		return;
	neon_check_walsender(port->user_name);
	Assert(port == MyProcPort);
	if (neon_is_walproposer())
		return;
	/* in this process no application_name makes a synchronous standby */
	SyncRepConfig = NULL;
	socket_methods = PqCommMethods;
	waiting_methods = *socket_methods;
	waiting_methods.putmessage = put_message_after_slots;
	waiting_methods.putmessage_noblock = put_message_when_committed;
	PqCommMethods = &waiting_methods;
}

void
neon_guard_replication(void)
{
	previous_client_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = neon_client_authentication;
}
