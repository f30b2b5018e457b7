/*
 * room.c
 *		How large the local cache may be, and the wait of writers when it is full.
 *
 * Two things bound the cache: neon.cache_limit, and the free space of the disk, which
 * WAL, temporary files and other computes share.  The worker (cache_worker.c) evicts
 * before either is reached.  When one is, writers wait for it, and get an ERROR if
 * nothing can be evicted.  That leaves room for WAL, whose failure would be a PANIC.
 */
#include "cache/cache.h"

#include <sys/statvfs.h>
#include <unistd.h>

#include "access/xact.h"
#include "access/xlog.h"
#include "miscadmin.h"
#include "postmaster/interrupt.h"
#include "replication/walsender.h"
#include "storage/pmsignal.h"
#include "utils/timestamp.h"
#include "utils/wait_event.h"

#define BLOCKS_PER_MB		((1 << 20) / BLCKSZ)
#define KEPT_BLOCKS_MIN		(8 * BLOCKS_PER_MB) /* however short the disk is */
#define SMALL_WRITE_BLOCKS	(2 * BLOCKS_PER_MB) /* a transaction that drops a table must still work in a full cache */
#define DISK_LOOK_BLOCKS	64
#define FUTILE_PASSES_MAX	12	/* time for a checkpoint to remove WAL, and for short transactions to end */
#define POLL_MS				5

bool		neon_is_cache_worker = false;

/* In blocks. */
typedef struct Disk
{
	int64		free;
	int64		floor;			/* below so much, writers wait */
	int64		reserve;		/* below so much, fetched pages are not kept */
} Disk;

static Disk
look_at_disk(void)
{
	struct statvfs disk;
	int64		total,
				floor;

	if (statvfs(".", &disk) != 0)
		return (Disk) {.free = PG_INT64_MAX / 2};
	total = (int64) disk.f_blocks * disk.f_frsize / BLCKSZ;
	floor = Min(Max(total / 16, Min(total / 5, 64 * BLOCKS_PER_MB)), 1024 * BLOCKS_PER_MB);
	return (Disk) {(int64) disk.f_bavail * disk.f_frsize / BLCKSZ, floor, Min(total / 4, 4096 * BLOCKS_PER_MB)};
}

/*
 * So many percent of neon.cache_limit, in blocks.  First pages and maps are never evicted.  They may take a quarter of the
 * limit; more of them come on top, so that any number of relations leaves room for the rest.
 */
static int64
of_limit(int percent)
{
	int64		limit = (int64) neon_cache_limit * BLOCKS_PER_MB;
	int64		fixed = (int64) pg_atomic_read_u64(&neon_shared->fixed_blocks);

	return limit > 0 ? limit * percent / 100 + Max(fixed - limit / 4, 0) : PG_INT64_MAX;
}

/* How large the cache may be, with so many percent of its limit, and so many of the disk's reserve free. */
static int64
size_for(int limit_percent, int reserve_percent)
{
	Disk		disk = look_at_disk();

	return Min(of_limit(limit_percent), Max(neon_cached_blocks() + disk.free - disk.reserve * reserve_percent / 100, KEPT_BLOCKS_MIN));
}

/* Whether the worker must evict. */
bool
neon_eviction_is_due(void)
{
	return neon_cached_blocks() > size_for(90, 110);
}

/* How many blocks eviction leaves. */
int64
neon_eviction_goal(void)
{
	return size_for(80, 130);
}

/* Whether so little of the disk is free that writers wait. */
bool
neon_disk_is_at_floor(void)
{
	Disk		disk = look_at_disk();

	return disk.free < disk.floor;
}

/* False when it does not run, as during a shutdown. */
static bool
wake_worker(void)
{
	Latch	   *latch = __atomic_load_n(&neon_shared->cache_latch, __ATOMIC_ACQUIRE);

	if (latch != NULL)
		SetLatch(latch);
	return latch != NULL;
}

/* Is what is left for WAL and for changed pages?  They have nowhere else to go; a page that was only read can be fetched again. */
bool
neon_cache_is_short(void)
{
	Disk		disk = look_at_disk();

	if (neon_cached_blocks() > of_limit(90))
		wake_worker();
	if (disk.free < disk.reserve)
		pg_atomic_write_u64(&neon_shared->room_blocks, 0);	/* until the worker looks */
	return disk.free < disk.reserve || neon_cached_blocks() >= of_limit(100);
}

/* On a disk that others have filled, even one record of the worker would be a PANIC. */
bool
neon_may_write_wal(void)
{
	return look_at_disk().free >= BLOCKS_PER_MB;
}

static bool
is_full(bool counts, bool is_small)
{
	Disk		disk = look_at_disk();

	return disk.free < (is_small ? disk.floor / 2 : disk.floor) || (counts && neon_cached_blocks() >= of_limit(is_small ? 125 : 100));
}

/* Wait until so many more blocks fit, if this process may wait; false when they never will.  counts: they are part of the cache. */
static bool
wait_for_room(int blocks, bool counts)
{
	static TimestampTz transaction = 0;
	static int64 added = 0;		/* by that transaction */
	static int	unchecked = 0;
	uint64		futile;

	/* the worker waits for the walsender of the walproposer, whose login may have to write a buffer */
	if (CritSectionCount > 0 || neon_is_cache_worker || !IsUnderPostmaster || (am_walsender && !am_db_walsender))
		return true;
	if (transaction != GetCurrentTransactionStartTimestamp())
		transaction = GetCurrentTransactionStartTimestamp(), added = 0;
	added += blocks;
	if ((unchecked += blocks) < DISK_LOOK_BLOCKS && neon_cached_blocks() < of_limit(100))
		return true;
	unchecked = 0;
	if (neon_eviction_is_due())
		wake_worker();
	futile = pg_atomic_read_u64(&neon_shared->futile_passes);
	/* The worker needs no lock that a writer may hold.  An interrupt cannot be served with one, so it ends the wait. */
	while (is_full(counts, added <= SMALL_WRITE_BLOCKS) && !QueryCancelPending && !ProcDiePending && !ShutdownRequestPending &&
		   wake_worker())
	{
		/* the record that it waits for may need this write, or the buffer that this process holds */
		if (pg_atomic_read_u32(&neon_shared->awaits_replay))
			break;
		if (pg_atomic_read_u64(&neon_shared->futile_passes) - futile >= FUTILE_PASSES_MAX)
			return false;
		neon_sleep(POLL_MS, NEON_WAIT_CACHE_ROOM);
		if (!PostmasterIsAlive())
			_exit(2);
	}
	return true;
}

/*
 * Before a relation file gets so many more blocks on the disk.  When they cannot fit, that is an
 * ERROR if may_fail.  Readers, replay and checkpoints go on instead, and for a while do not wait again.
 */
void
neon_need_room(SMgrRelation reln, int blocks, bool may_fail)
{
	static TimestampTz gave_up = 0;

	if (!may_fail && gave_up != 0 && !TimestampDifferenceExceeds(gave_up, GetCurrentTimestamp(), NEON_FUTILE_ROUND_MS))
		return;
	if (wait_for_room(blocks, !NeonIsTemp(NeonRelFileOf(reln))))
		return;
	gave_up = GetCurrentTimestamp();
	if (may_fail)
		ereport(ERROR,
				(errcode(ERRCODE_DISK_FULL),
				 errmsg("the local cache of this compute is full, and nothing in it can be evicted"),
				 errdetail("It has %d MB, its limit is %s, and its disk has %d MB free.", (int) (neon_cached_blocks() / BLOCKS_PER_MB),
						   neon_cache_limit > 0 ? psprintf("%d MB", neon_cache_limit) : "the disk",
						   (int) (look_at_disk().free / BLOCKS_PER_MB)),
				 neon_map->difference.lsn != 0 ?
				 errhint("Eviction has stopped because a page differs on the pageserver: see docs/operate/verification.md.") :
				 errhint("Temporary and unlogged tables must fit, and so must GIN, GiST and similar indexes while they are built. "
						 "Use a larger cache.")));
}

/* Sorts, hashes and the WAL write their files past the storage manager. */
static ssize_t
neon_pwrite(int fd, const void *buffer, size_t size, off_t offset)
{
	ssize_t		written;

	if (*my_wait_event_info == WAIT_EVENT_BUFFILE_WRITE && !wait_for_room(1, false))
	{
		errno = ENOSPC;
		return -1;
	}
	if ((written = pwrite(fd, buffer, size, offset)) > 0)
		neon_write_behind(fd, offset, (size_t) written);
	return written;
}

/* A little below the goal, which eviction overshoots by up to a chunk. */
void
neon_publish_room(void)
{
	pg_atomic_write_u64(&neon_shared->room_blocks, Max(neon_eviction_goal() - NEON_CHUNK_BLOCKS, 0));
	pg_atomic_write_u64(&neon_map->counters[NEON_CAPACITY_BLOCKS], size_for(90, 110));
}

void
neon_limit_file_writes(void)
{
	neon_replace_import(pwrite, neon_pwrite, "pwrite");
}
