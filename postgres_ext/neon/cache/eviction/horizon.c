/*
 * horizon.c
 *		The LSN at which pages are fetched.  It starts as the base LSN, and eviction moves it.
 *
 * Invariant: the horizon is committed, the pageserver has its WAL or will get it, and its
 * history is leased.  compute_ctl reads it from the block map, and renews the lease.
 */
#include "cache/cache.h"

#include "access/xlog.h"
#include "access/xloginsert.h"
#include "access/xlogrecovery.h"
#include "catalog/pg_control.h"
#include "catalog/pg_database_d.h"
#include "catalog/pg_tablespace_d.h"
#include "miscadmin.h"
#include "replication/syncrep.h"
#include "replication/walsender_private.h"

#define POLL_MS			5
#define CONFIRM_MS		1000
#define LEASE_RETRY_MS	1000

static void
pause_briefly(void)
{
	neon_wait_on_latch(POLL_MS, NEON_WAIT_HORIZON);
	CHECK_FOR_INTERRUPTS();
}

/* Without commits, its feedback takes up to a second, for which writers may be waiting.  A block beyond the end costs it no read. */
static bool
pageserver_confirms(XLogRecPtr lsn)
{
	NeonRelFile any = {{GLOBALTABLESPACE_OID, InvalidOid, DatabaseRelationId}, NEON_NO_BACKEND};
	NeonPageResponse response;

	neon_abandon_prefetches();
	return neon_pagestream_fetch_at(&any, MaxBlockNumber, lsn, lsn, CONFIRM_MS, &response) && response.error == NULL;
}

/* The end of a new record, when pageservers have received it: reads at an LSN that they lack would wait. */
static XLogRecPtr
received_end_of_wal(void)
{
	uint64		nothing = 0;
	XLogRecPtr	lsn;

	XLogBeginInsert();
	XLogRegisterData((char *) &nothing, sizeof(nothing));
	lsn = XLogInsert(RM_XLOG_ID, XLOG_NOOP);
	XLogFlush(lsn);
	while (!neon_is_committed(lsn))
		pause_briefly();
	if (!pageserver_confirms(lsn))
		while (((volatile WalSndCtlData *) WalSndCtl)->lsn[SYNC_REP_WAIT_APPLY] < lsn)
			pause_briefly();
	return lsn;
}

/* The end of the record that is being replayed, when that is done: some of its pages may be written already. */
static XLogRecPtr
replayed_end_of_wal(void)
{
	XLogRecPtr	lsn = GetCurrentReplayRecPtr(NULL);

	pg_atomic_write_u32(&neon_shared->awaits_replay, 1);
	while (GetXLogReplayRecPtr(NULL) < lsn)
		pause_briefly();
	pg_atomic_write_u32(&neon_shared->awaits_replay, 0);
	return lsn;
}

/* Begin a round, and move the horizon behind all writes of earlier rounds; the last of those.  Waits for the storage. */
uint32
neon_move_horizon(void)
{
	uint32		stored_round = neon_next_round() - 1;
	XLogRecPtr	lsn;

	Assert(CritSectionCount == 0 && !LWLockHeldByMe(NEON_RESIZE_LOCK));
	for (bool complained = false;; complained = true)
	{
		lsn = RecoveryInProgress() ? replayed_end_of_wal() : received_end_of_wal();
		neon_abandon_prefetches();
		if (lsn <= neon_horizon() || neon_pagestream_lease(lsn))
			break;
		if (!complained)
			ereport(LOG, (errmsg("eviction waits for pageserver %s: %s", neon_pagestream_peer(), neon_pagestream_error())));
		neon_sleep(LEASE_RETRY_MS, NEON_WAIT_PAGESERVER_RETRY);	/* waiting writers would end a wait on the latch */
		CHECK_FOR_INTERRUPTS();
	}
	if (lsn > neon_horizon())
		pg_atomic_exchange_u64(&neon_map->horizon, lsn);
	return stored_round;
}
