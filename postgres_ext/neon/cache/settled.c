/*
 * settled.c
 *		The last round of the cache of which every transaction has ended.
 *
 * The worker ends a round, notes the transactions that run, and looks in each pass whether one
 * of them still does.  They are virtual transactions, because a vacuum has no xid.  A prepared
 * transaction counts as ended, because nothing reads its command ids any more; that is why
 * this is not GetCurrentVirtualXIDs(), which lists it.
 */
#include "cache/cache.h"

#include "access/xlog.h"
#include "miscadmin.h"
#include "storage/proc.h"
#include "utils/memutils.h"

static uint32 watched_round = 0;
static LocalTransactionId *watched = NULL;	/* of each backend */

/* No lock guards it.  A backend sets it before its transaction writes, and clears it when that reads no more. */
static LocalTransactionId
transaction_of(int backend)
{
	VirtualTransactionId vxid;

	GET_VXID_FROM_PGPROC(vxid, *(volatile PGPROC *) &ProcGlobal->allProcs[backend]);
	return vxid.localTransactionId;
}

/* In the worker, between evictions.  True when it has advanced. */
bool
neon_advance_settled_round(void)
{
	bool		advances = watched != NULL;

	if (RecoveryInProgress())
		return false;
	for (int i = 0; advances && i < MaxBackends; i++)
		if (LocalTransactionIdIsValid(watched[i]) && watched[i] == transaction_of(i))
			return false;
	if (advances)
	{
		NeonEnsure(watched_round > neon_settled_round());
		pg_atomic_exchange_u32(&neon_shared->settled_round, watched_round);
	}
	else
		watched = MemoryContextAlloc(TopMemoryContext, MaxBackends * sizeof(LocalTransactionId));
	watched_round = neon_next_round() - 1;
	for (int i = 0; i < MaxBackends; i++)
		watched[i] = transaction_of(i);
	return advances;
}
