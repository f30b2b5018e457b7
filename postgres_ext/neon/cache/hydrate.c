/*
 * hydrate.c
 *		Wrappers around md.c: an absent block is fetched before it is read.
 *
 * Order is everything.  A read installs the block, then sets its bit.  A write
 * writes, then sets the bit.  Truncation and removal lower base_nblocks first,
 * because there is no way back from them; creation forgets the base image last,
 * because it may fail.  The wrappers of truncate, write and unlink run in
 * critical sections or after commit: they neither allocate nor throw beyond what
 * md.c does itself.
 */
#include "cache/cache.h"

#include <fcntl.h>
#include <unistd.h>

#include "access/xact.h"
#include "access/xlog.h"
#include "miscadmin.h"
#include "storage/bufpage.h"
#include "storage/fd.h"
#include "storage/md.h"

#define COUNT_CALL(kind) (neon_wrapper_calls[kind]++)

static NeonMapEntry *
entry_with_files(SMgrRelation reln, ForkNumber fork)
{
	NeonMapEntry *entry = neon_map_lookup(&NeonRelFileOf(reln), fork);

	if (entry != NULL && unlikely(__atomic_load_n(&entry->state, __ATOMIC_ACQUIRE) == NEON_ENTRY_NO_FILE))
		neon_entry_ensure_files(entry, false);
	return entry;
}

static bool
neon_exists(SMgrRelation reln, ForkNumber fork)
{
	COUNT_CALL(NEON_EXISTS);
	entry_with_files(reln, fork);
	return mdexists(reln, fork);
}

static BlockNumber
neon_nblocks(SMgrRelation reln, ForkNumber fork)
{
	COUNT_CALL(NEON_NBLOCKS);
	entry_with_files(reln, fork);
	return mdnblocks(reln, fork);
}

/* Keep eviction from the file, and return its entry, which eviction may have added just now.  Ends with end_resize(). */
static NeonMapEntry *
begin_resize(const NeonRelFile *file, ForkNumber fork)
{
	LWLockAcquire(NEON_RESIZE_LOCK, LW_SHARED);
	return neon_map_lookup(file, fork);
}

static void
end_resize(const NeonRelFile *file)
{
	__atomic_fetch_add(&neon_chunk(file, 0)->stamp, 1, __ATOMIC_SEQ_CST);
	LWLockRelease(NEON_RESIZE_LOCK);
}

static void
neon_create(SMgrRelation reln, ForkNumber fork, bool isRedo)
{
	NeonMapEntry *entry;

	COUNT_CALL(NEON_CREATE);
	entry = entry_with_files(reln, fork);
	/* redo "creates" every file before it touches a page: that must not reset an existing one */
	if (isRedo && (reln->md_num_open_segs[fork] > 0 || mdexists(reln, fork)))
		return;
	entry = begin_resize(&NeonRelFileOf(reln), fork);
	mdcreate(reln, fork, isRedo);
	neon_entry_forget(entry);
	end_resize(&NeonRelFileOf(reln));
}

static void
neon_unlink(NeonRelFile file, ForkNumber fork, bool isRedo)
{
	COUNT_CALL(NEON_UNLINK);
	for (int each = 0; each <= MAX_FORKNUM; each++)
		if (fork == InvalidForkNumber || fork == each)
		{
			neon_entry_forget(begin_resize(&file, (ForkNumber) each));
			end_resize(&file);
		}
	/* without the lock, because it may wait for the checkpointer: whatever is evicted now, nobody reads it */
	mdunlink(file, fork, isRedo);
}

static void
neon_truncate(SMgrRelation reln, ForkNumber fork, BlockNumber old_blocks, BlockNumber nblocks)
{
	NeonMapEntry *entry;

	COUNT_CALL(NEON_TRUNCATE);
	/* (the server asked for the size before: the files exist) */
	entry = begin_resize(&NeonRelFileOf(reln), fork);
	if (entry != NULL && entry->state == NEON_ENTRY_FILE)
		__atomic_store_n(&entry->state, NEON_ENTRY_CUT, __ATOMIC_RELEASE);
	neon_entry_cut(entry, nblocks);
	mdtruncate(reln, fork, old_blocks, nblocks);
	end_resize(&NeonRelFileOf(reln));
}

/* Keep eviction and installation from the block's chunk, and note the write.  Returns the entry as of now. */
static NeonMapEntry *
begin_write(SMgrRelation reln, ForkNumber fork, BlockNumber block)
{
	NeonChunk  *chunk = neon_chunk(&NeonRelFileOf(reln), block);
	uint32		round,
				written;

	LWLockAcquire(neon_chunk_lock(chunk), LW_SHARED);
	round = neon_round();
	written = chunk->written;
	while (written < round && !__atomic_compare_exchange_n(&chunk->written, &written, round, true, __ATOMIC_SEQ_CST, __ATOMIC_RELAXED))
		;
	neon_note_use(chunk);
	return neon_map_lookup(&NeonRelFileOf(reln), fork);
}

/* The file has these blocks of one chunk now, of which so many are new on the disk. */
static void
end_write(SMgrRelation reln, NeonMapEntry *entry, BlockNumber block, int count, int added)
{
	NeonEnsure(count == neon_in_chunk(block, count));	/* or the lock has not covered the write */
	for (int i = 0; i < count; i++)
		neon_block_mark(entry, block + i);
	LWLockRelease(neon_chunk_lock(neon_chunk(&NeonRelFileOf(reln), block)));
	if (added > 0 && !NeonIsTemp(NeonRelFileOf(reln)))
	{
		neon_count_cached(added);
		neon_tick(added);
	}
}

static void
neon_extend(SMgrRelation reln, ForkNumber fork, BlockNumber block, NeonWriteBuffer buffer, bool skip_fsync)
{
	NeonMapEntry *entry;

	COUNT_CALL(NEON_EXTEND);
	neon_check_size_quota(reln, fork);
	NEON_INTERRUPTIBLE(neon_wait_for_storage());
	neon_need_room(reln, 1, !RecoveryInProgress());
	entry_with_files(reln, fork);
	entry = begin_write(reln, fork, block);
	/* the file is a cache: durability is the safekeepers' */
	mdextend(reln, fork, block, buffer, true);
	end_write(reln, entry, block, 1, 1);
}

#if NEON_ZERO_EXTEND
static void
neon_zeroextend(SMgrRelation reln, ForkNumber fork, BlockNumber block, int nblocks, bool skip_fsync)
{
	COUNT_CALL(NEON_ZEROEXTEND);
	neon_check_size_quota(reln, fork);
	NEON_INTERRUPTIBLE(neon_wait_for_storage());
	neon_need_room(reln, nblocks, !RecoveryInProgress());
	entry_with_files(reln, fork);
	for (int count; nblocks > 0; block += count, nblocks -= count)
	{
		NeonMapEntry *entry = begin_write(reln, fork, block);

		count = neon_in_chunk(block, nblocks);
		mdzeroextend(reln, fork, block, count, true);
		end_write(reln, entry, block, count, count);
	}
}
#endif

static inline void
md_read(SMgrRelation reln, ForkNumber fork, BlockNumber block, void **buffers, int count)
{
#if NEON_VECTORED
	mdreadv(reln, fork, block, buffers, count);
#else
	mdread(reln, fork, block, *buffers);
#endif
	neon_check_writeback(reln, fork, block, count);
}

/* Fetch the first of so many blocks.  False when another process has installed, written or truncated it meanwhile. */
static bool
read_absent(NeonMapEntry *entry, BlockNumber block, void *buffer, int count)
{
	const char *page;
	bool		absent;

	for (int i = 0; count > 1 && i < count && neon_block_absent(entry, block + i); i++)
		if (!neon_request_ahead(entry, block + i, NEON_HINT))
			break;
	NEON_INTERRUPTIBLE(page = neon_fetch(entry, block));
	if ((absent = neon_block_absent(entry, block)))
		memcpy(buffer, page, BLCKSZ);
	if (absent && neon_admit(entry, block))
		neon_count_miss(entry, block, neon_keep_fetched(true));
	else
	{
		neon_drop_fetched();
		neon_count_miss(entry, block, 0);
	}
	NEON_INTERRUPTIBLE(neon_prewarm_catalogs(entry));
	return absent;
}

/* Read the first of so many blocks, and maybe more; how many.  0: try again. */
static int
read_some(SMgrRelation reln, ForkNumber fork, BlockNumber block, void **buffers, int count)
{
	NeonChunk  *chunk = neon_chunk(&NeonRelFileOf(reln), block);
	uint32		stamp = __atomic_load_n(&chunk->stamp, __ATOMIC_SEQ_CST);
	NeonMapEntry *entry = entry_with_files(reln, fork);
	int			present = 0;

	while (present < neon_in_chunk(block, count) && !neon_block_absent(entry, block + present))
		present++;
	if (present == 0)
		return read_absent(entry, block, *buffers, count);
	md_read(reln, fork, block, buffers, present);
	neon_count_hits(&NeonRelFileOf(reln), fork, block, present);
	neon_note_use(chunk);
	pg_read_barrier();
	return __atomic_load_n(&chunk->stamp, __ATOMIC_SEQ_CST) == stamp ? present : 0;
}

/*
 * Does the page differ from the base image by hints at most?  Two changes leave no
 * trace in a page's LSN and are no hints: bits of the visibility map that a change
 * of the table clears, and the flag in the table's page that belongs to a set bit.
 */
static bool
is_base_image(const NeonMapEntry *entry, const void *page)
{
	return entry->fork == MAIN_FORKNUM && entry->state == NEON_ENTRY_FILE && !PageIsNew((Page) page) &&
		PageGetLSN((Page) page) <= neon_map->base_lsn && !PageIsAllVisible((Page) page);
}

/* Write the first of so many blocks, and maybe more; how many. */
static int
write_some(SMgrRelation reln, ForkNumber fork, BlockNumber block, const void **pages, int count)
{
	NeonMapEntry *entry = entry_with_files(reln, fork);
	int			added = 0;

	count = neon_in_chunk(block, count);
	if (neon_block_absent(entry, block))
	{
		if (is_base_image(entry, *pages) && (!neon_cache_has_room() || neon_cache_is_short()))
			return 1;			/* it can be fetched again */
		neon_need_room(reln, count, TransactionIdIsValid(GetTopTransactionIdIfAny()));
	}
	entry = begin_write(reln, fork, block);
	for (int i = 0; i < count; i++)
		added += neon_block_absent(entry, block + i);
#if NEON_VECTORED
	mdwritev(reln, fork, block, pages, count, true);
#else
	mdwrite(reln, fork, block, (char *) *pages, true);
#endif
	end_write(reln, entry, block, count, added);
	return count;
}

#if NEON_VECTORED
static void
neon_readv(SMgrRelation reln, ForkNumber fork, BlockNumber block, void **buffers, BlockNumber nblocks)
{
	COUNT_CALL(NEON_READ);
	for (BlockNumber i = 0; i < nblocks;)
		i += read_some(reln, fork, block + i, buffers + i, nblocks - i);
}

static void
neon_writev(SMgrRelation reln, ForkNumber fork, BlockNumber block, const void **buffers,
			BlockNumber nblocks, bool skip_fsync)
{
	COUNT_CALL(NEON_WRITE);
	for (BlockNumber i = 0; i < nblocks;)
		i += write_some(reln, fork, block + i, buffers + i, nblocks - i);
}

static bool
neon_prefetch(SMgrRelation reln, ForkNumber fork, BlockNumber block, int nblocks)
{
	NeonMapEntry *entry;
	bool		result = true;

	COUNT_CALL(NEON_PREFETCH);
	entry = entry_with_files(reln, fork);
	for (int i = 0; i < nblocks; i++)
	{
		if (neon_block_absent(entry, block + i))
			neon_prefetch_block(entry, block + i);
		else
			result = mdprefetch(reln, fork, block + i, 1) && result;
	}
	return result;
}
#else
static void
neon_read(SMgrRelation reln, ForkNumber fork, BlockNumber block, NeonReadBuffer buffer)
{
	void	   *page = buffer;

	COUNT_CALL(NEON_READ);
	while (read_some(reln, fork, block, &page, 1) == 0)
		;
}

static void
neon_write(SMgrRelation reln, ForkNumber fork, BlockNumber block, NeonWriteBuffer buffer, bool skip_fsync)
{
	const void *page = buffer;

	COUNT_CALL(NEON_WRITE);
	write_some(reln, fork, block, &page, 1);
}

static bool
neon_prefetch(SMgrRelation reln, ForkNumber fork, BlockNumber block)
{
	NeonMapEntry *entry;

	COUNT_CALL(NEON_PREFETCH);
	entry = entry_with_files(reln, fork);
	if (!neon_block_absent(entry, block))
		return mdprefetch(reln, fork, block);
	neon_prefetch_block(entry, block);
	return true;
}
#endif

#if NEON_AIO
static void
neon_startreadv(PgAioHandle *handle, SMgrRelation reln, ForkNumber fork, BlockNumber block, void **buffers, BlockNumber nblocks)
{
	COUNT_CALL(NEON_STARTREAD);
	for (BlockNumber i = 0; i < nblocks;)
		i += read_some(reln, fork, block + i, buffers + i, nblocks - i);
	neon_finish_read(handle, reln, fork, block, nblocks);
}
#endif

#define OVERRIDE(function, wrapper, kind) {(void *) (function), (void *) (wrapper), #function, kind}

const NeonOverride neon_overrides[] = {
	OVERRIDE(mdcreate, neon_create, NEON_CREATE),
	OVERRIDE(mdexists, neon_exists, NEON_EXISTS),
	OVERRIDE(mdunlink, neon_unlink, NEON_UNLINK),
	OVERRIDE(mdextend, neon_extend, NEON_EXTEND),
	OVERRIDE(mdprefetch, neon_prefetch, NEON_PREFETCH),
#if NEON_VECTORED
	OVERRIDE(mdreadv, neon_readv, NEON_READ),
	OVERRIDE(mdwritev, neon_writev, NEON_WRITE),
#else
	OVERRIDE(mdread, neon_read, NEON_READ),
	OVERRIDE(mdwrite, neon_write, NEON_WRITE),
#endif
#if NEON_AIO
	OVERRIDE(mdstartreadv, neon_startreadv, NEON_STARTREAD),
#endif
	OVERRIDE(mdnblocks, neon_nblocks, NEON_NBLOCKS),
	OVERRIDE(mdtruncate, neon_truncate, NEON_TRUNCATE),
#if NEON_ZERO_EXTEND
	OVERRIDE(mdzeroextend, neon_zeroextend, NEON_ZEROEXTEND),
#endif
};
const int	neon_overrides_count = lengthof(neon_overrides);
