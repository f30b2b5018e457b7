/*
 * quorum.c
 *		No reader gets WAL that no quorum of safekeepers has.
 *
 * Only the walproposer gets WAL as soon as it is in the local file, which is
 * disposable, and only what it reports counts as the quorum's.  It is known by
 * the system user at the other end of its Unix socket, which no client can
 * choose; its application_name, which everybody can, is not enough.  What other
 * walsenders send waits here (physical) or in decoding.c (logical).
 */
#include "commit/commit.h"

#include <sys/socket.h>
#include <unistd.h>

#include "libpq/libpq.h"
#include "miscadmin.h"
#include "port/pg_bswap.h"
#include "replication/slot.h"
#include "replication/syncrep.h"
#include "replication/walsender.h"
#include "replication/walsender_private.h"

#define WALPROPOSER			"walproposer"	/* its application_name */
#define XLOGDATA_HEADER		25	/* 'w', start of the WAL, end of all WAL, time */
#define POLL_MS_MAX			50

static ClientAuthentication_hook_type previous_client_authentication = NULL;
static const PQcommMethods *socket_methods;
static PQcommMethods waiting_methods;

static XLogRecPtr
quorum_lsn(void)
{
	/* what commits wait for; it only grows, and is read in one piece */
	return ((volatile WalSndCtlData *) WalSndCtl)->lsn[SYNC_REP_WAIT_FLUSH];
}

static bool
has_safekeepers(void)
{
	return !neon_is_standby && SyncRepStandbyNames != NULL && SyncRepStandbyNames[0] != '\0';
}

/* For assertions: has a quorum the WAL before lsn? */
bool
neon_is_committed(XLogRecPtr lsn)
{
	bool		committed;

	if (!has_safekeepers() || quorum_lsn() >= lsn)
		return true;
	/* the walsender may be between its stores of the three positions */
	LWLockAcquire(SyncRepLock, LW_SHARED);
	committed = quorum_lsn() >= lsn;
	LWLockRelease(SyncRepLock);
	return committed;
}

/*
 * Wait until a quorum has the WAL before lsn; returns up to where it has it.
 * Where nothing is proposed to safekeepers, everything may be told.
 */
XLogRecPtr
neon_wait_for_quorum(XLogRecPtr lsn)
{
	XLogRecPtr	reached;
	long		poll_ms = 1;

	if (!has_safekeepers())
		return PG_UINT64_MAX;
	if ((reached = quorum_lsn()) >= lsn)
		return reached;
	Assert(!neon_is_walproposer());	/* it would wait for itself */
	while ((reached = quorum_lsn()) < lsn)
	{
		neon_wait_on_latch(poll_ms, NEON_WAIT_QUORUM);
		CHECK_FOR_INTERRUPTS();
		poll_ms = Min(poll_ms * 2, POLL_MS_MAX);
	}
	SetLatch(MyLatch);			/* whatever else it was set for is the caller's */
	return reached;
}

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

static bool
is_walproposer(const Port *port)
{
	struct ucred peer;
	socklen_t	size = sizeof(peer);

	return !am_db_walsender && port->raddr.addr.ss_family == AF_UNIX &&
		getsockopt(port->sock, SOL_SOCKET, SO_PEERCRED, &peer, &size) == 0 && peer.uid == geteuid() &&
		port->application_name != NULL && strcmp(port->application_name, WALPROPOSER) == 0;
}

/* Whether this process sends WAL to the walproposer. */
bool
neon_is_walproposer(void)
{
	return am_walsender && is_walproposer(MyProcPort);
}

static void
neon_client_authentication(Port *port, int status)
{
	if (previous_client_authentication)
		previous_client_authentication(port, status);
	if (!am_walsender || status != STATUS_OK)
		return;
	neon_check_walsender(port->user_name);
	if (is_walproposer(port))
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
