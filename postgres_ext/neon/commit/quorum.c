/*
 * quorum.c
 *		Up to where a quorum of safekeepers has the WAL, and the wait for that.
 *
 * Only the walproposer gets WAL as soon as it is in the local file, which is
 * disposable, and only what it reports counts as the quorum's.  It is known by
 * the system user at the other end of its Unix socket, which no client can
 * choose; its application_name, which everybody can, is not enough.  What other
 * walsenders send waits in walsenders.c (physical) or in decoding.c (logical).
 */
#include "commit/commit.h"

#include <sys/socket.h>
#include <unistd.h>

#include "libpq/libpq.h"
#include "miscadmin.h"
#include "replication/syncrep.h"
#include "replication/walsender.h"
#include "replication/walsender_private.h"

#define WALPROPOSER			"walproposer"	/* its application_name */
#define POLL_MS_MAX			50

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

/* Whether this process sends WAL to the walproposer. */
bool
neon_is_walproposer(void)
{
	const Port *port = MyProcPort;
	struct ucred peer;
	socklen_t	size = sizeof(peer);

	return am_walsender && !am_db_walsender && port->raddr.addr.ss_family == AF_UNIX &&
		getsockopt(port->sock, SOL_SOCKET, SO_PEERCRED, &peer, &size) == 0 && peer.uid == geteuid() &&
		port->application_name != NULL && strcmp(port->application_name, WALPROPOSER) == 0;
}
