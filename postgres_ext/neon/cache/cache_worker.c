/*
 * cache_worker.c
 *		The background worker that keeps the cache within its bounds (room.c), and warms it when there is room.
 */
#include "cache/cache.h"

#include "access/xlog.h"
#include "miscadmin.h"
#include "postmaster/bgwriter.h"
#include "postmaster/interrupt.h"
#include "storage/ipc.h"
#include "tcop/tcopprot.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/timestamp.h"

#define ROUND_MS			1000
#define FUTILE_PAUSE_MS		250

/* Do one pass, and return how long to wait before the next one. */
static long
pass(void)
{
	bool		was_at_floor = neon_disk_is_at_floor();
	bool		is_listing;

	neon_next_round();
	neon_tick(NEON_CLOCK_BLOCKS);
	neon_publish_room();
	neon_age_working_set();
	is_listing = neon_log_hot_pages();
	if (neon_advance_settled_round())
		neon_expire_transient_files();
	if (!neon_eviction_is_due() && !was_at_floor)
	{
		neon_refresh_victim();
		return neon_prewarm_some(neon_eviction_goal()) || is_listing ? 0 : ROUND_MS;
	}
	if (neon_evict(neon_eviction_goal) > 0 || (!neon_eviction_is_due() && !neon_disk_is_at_floor()))
		return 0;
	if (was_at_floor && neon_may_write_wal())
		RequestCheckpoint(CHECKPOINT_IMMEDIATE);
	pg_atomic_fetch_add_u64(&neon_shared->futile_passes, 1);
	neon_sleep(FUTILE_PAUSE_MS, NEON_WAIT_CACHE_ROOM);	/* waiting writers would end a wait on the latch */
	return NEON_FUTILE_ROUND_MS;
}

static void
forget_latch(int code, Datum arg)
{
	__atomic_store_n(&neon_shared->cache_latch, NULL, __ATOMIC_RELEASE);
	pg_atomic_write_u32(&neon_shared->awaits_replay, 0);
}

void
neon_cache_worker_main(Datum arg)
{
	MemoryContext context = AllocSetContextCreate(TopMemoryContext, "neon cache", ALLOCSET_DEFAULT_SIZES);
	long		pause_ms = ROUND_MS;
	TimestampTz started = GetCurrentTimestamp();

	neon_is_cache_worker = true;
	pqsignal(SIGTERM, die);
	pqsignal(SIGHUP, SignalHandlerForConfigReload);
	BackgroundWorkerUnblockSignals();
	on_shmem_exit(forget_latch, 0);
	__atomic_store_n(&neon_shared->cache_latch, MyLatch, __ATOMIC_RELEASE);
	MemoryContextSwitchTo(context);
	neon_publish_room();
	for (bool measured = false;;)
	{
		neon_wait_on_latch(pause_ms, NEON_WAIT_CACHE_WORKER_MAIN);
		CHECK_FOR_INTERRUPTS();
		if (ConfigReloadPending)
		{
			ConfigReloadPending = false;
			ProcessConfigFile(PGC_SIGHUP);
		}
		/* not during the start: it looks at every file, and compute_ctl has counted the blocks of most */
		if (!measured && TimestampDifferenceExceeds(started, GetCurrentTimestamp(), ROUND_MS))
		{
			neon_measure_cache();
			measured = true;
		}
		neon_check_memory();
		pause_ms = pass();
		MemoryContextReset(context);
	}
}

void
neon_bound_cache(void)
{
	BackgroundWorker worker = {0};

	neon_chunks = neon_map_shared(NEON_CHUNK_SLOTS * sizeof(NeonChunk));
	neon_reset_transient_files();
	neon_set_up_admission();
	neon_set_up_statistics();
	neon_replay_hot_pages();
	neon_limit_file_writes();
	strlcpy(worker.bgw_name, "neon cache", BGW_MAXLEN);
	strlcpy(worker.bgw_type, "neon cache", BGW_MAXLEN);
	neon_set_worker_function(&worker, "neon_cache_worker_main");
	worker.bgw_flags = BGWORKER_SHMEM_ACCESS;
	worker.bgw_start_time = BgWorkerStart_PostmasterStart;
	worker.bgw_restart_time = 1;
	RegisterBackgroundWorker(&worker);
}
