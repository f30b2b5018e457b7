/*
 * walsenders.c
 *		No reader gets WAL that no quorum of safekeepers has.
 *
 * Every walsender but that of the walproposer waits before it sends a message.
 * A logical one also lets its reader see that the branch was restored.
 */
#include "commit/commit.h"

#include "access/xlog.h"
#include "libpq/libpq.h"
#include "libpq/pqformat.h"
#include "miscadmin.h"
#include "port/pg_bswap.h"
#include "replication/slot.h"
#include "replication/syncrep.h"
#include "replication/walsender.h"
#include "tcop/tcopprot.h"

#define XLOGDATA_HEADER		25	/* 'w', start of the WAL, end of all WAL, time */
#define DATAROW_HEADER		6	/* the number of columns, the length of the first */
#define IDENTIFY			"IDENTIFY_SYSTEM"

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

/*
 * A restore reuses LSNs, so a reader that resumed at its stored position would miss commits.  Such readers compare the answer to
 * IDENTIFY_SYSTEM with the one that they have stored.  The WAL's pages and file names have both the system identifier and the
 * timeline, so neither can change for physical replication, but no logical reader sees those.
 */
static int
put_identity(const char *row, size_t length)
{
	StringInfoData changed;
	char	   *real = psprintf(UINT64_FORMAT, GetSystemIdentifier());
	char	   *reported = psprintf(UINT64_FORMAT, GetSystemIdentifier() ^ (uint64) neon_restore_id);
	size_t		rest = DATAROW_HEADER + strlen(real);

	if (length < rest || memcmp(row + DATAROW_HEADER, real, strlen(real)) != 0)
		return socket_methods->putmessage('D', row, length);
	initStringInfo(&changed);
	appendBinaryStringInfo(&changed, row, sizeof(int16));
	pq_sendint32(&changed, strlen(reported));
	appendStringInfoString(&changed, reported);
	appendBinaryStringInfo(&changed, row + rest, length - rest);
	return socket_methods->putmessage('D', changed.data, changed.len);
}

/* the answer to a command that made or dropped a slot */
static int
put_message_after_slots(char type, const char *message, size_t length)
{
	neon_check_replication_message(type);
	neon_wait_for_slots();
	if (type == 'D' && am_db_walsender && neon_restore_id != 0 && debug_query_string != NULL &&
		strncmp(debug_query_string + strspn(debug_query_string, " \t\r\n"), IDENTIFY, strlen(IDENTIFY)) == 0)
		return put_identity(message, length);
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
	{
		neon_gather_commits();
		return;
	}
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
