/*
 * readahead.c
 *		Guess from a process's misses which blocks it will read next.
 *
 * Only blocks that must be fetched count, so a stream goes on over cached ones.  Nothing here
 * calls the buffer manager, which is the caller; it only peeks into its table.
 */
#include "cache/cache.h"

#include "access/visibilitymapdefs.h"
#include "storage/buf_internals.h"
#include "storage/proc.h"

#define STREAMS			8
#define NEAR_BLOCKS		32		/* a miss so far behind what was requested continues a stream */
#define DENSE_GAP		3		/* a reader that skips no more blocks counts as sequential */
#define WINDOW_MIN		8
#define SPAN_MAX		8192	/* of one batch, with its cached blocks */
#define GROUP_BLOCKS	32
#define SMALL_BLOCKS	128
#define VACUUM_SKIP_MIN	32		/* SKIP_PAGES_THRESHOLD of vacuumlazy.c */

typedef struct Stream
{
	NeonMapEntry *entry;
	int64		last;			/* its last miss */
	int64		next;			/* the first block that is not requested */
	int64		refill;			/* a miss from here on requests the next batch */
	int64		end;			/* of a parallel scan's chunk, or 0 */
	int			step;			/* 1, -1, or 0 after its first miss */
	int			window;			/* from WINDOW_MIN on it reads ahead */
	uint64		used;
} Stream;

/* The page of the visibility map by which a vacuum skips blocks. */
typedef struct VacuumMap
{
	const uint8 *bits;			/* NULL: no block is skipped */
	int64		first;
	uint8		mask;
} VacuumMap;

BlockNumber (*neon_parallel_chunk_end) (const NeonMapEntry *entry, BlockNumber block) = NULL;

static double read_us = 100,	/* what it takes lately to read one page, */
			more_us = 25;		/* and each further one that is fetched with it */
static Stream streams[STREAMS];

/* The number of the block's shared buffer, or -1.  It can be wrong by the time it returns. */
static int
peek_buffer(const NeonMapEntry *entry, ForkNumber fork, BlockNumber block)
{
	NeonLocator locator = {entry->spc, entry->db, entry->rel};
	BufferTag	tag;
	uint32		hash;
	int			id;

	NeonInitBufferTag(tag, locator, fork, block);
	hash = BufTableHashCode(&tag);
	if (!LWLockConditionalAcquire(BufMappingPartitionLock(hash), LW_SHARED))
		return -1;
	id = BufTableLookup(&tag, hash);
	LWLockRelease(BufMappingPartitionLock(hash));
	return id >= 0 && (NeonBufferState(GetBufferDescriptor(id)) & BM_VALID) ? id : -1;
}

/* entry may be NULL. */
bool
neon_must_fetch(const NeonMapEntry *entry, BlockNumber block)
{
	return neon_block_absent(entry, block) && peek_buffer(entry, entry->fork, block) < 0;
}

static bool
is_skippable(const VacuumMap *map, int64 block)
{
	uint64		at = block - map->first;

	return at < NEON_MAP_PAGE_BLOCKS && (map->bits[at / 4] >> at % 4 * BITS_PER_HEAPBLOCK & map->mask) != 0;
}

static bool
is_skipped(const VacuumMap *map, int64 block)
{
	int			run = 1;

	if (map->bits == NULL || !is_skippable(map, block))
		return false;
	for (int step = -1; step <= 1; step += 2)
		for (int64 other = block + step; run < VACUUM_SKIP_MIN && is_skippable(map, other); other += step)
			run++;
	return run == VACUUM_SKIP_MIN;
}

/* A vacuum keeps the map's page pinned.  One that reads an all-visible block is aggressive, and skips only frozen ones. */
static VacuumMap
vacuum_map(const NeonMapEntry *entry, BlockNumber block)
{
	VacuumMap	map = {NULL, block - block % NEON_MAP_PAGE_BLOCKS, VISIBILITYMAP_ALL_VISIBLE};
	int			id;

	if (!neon_look_ahead || !(MyProc->statusFlags & PROC_IN_VACUUM) || entry->fork != MAIN_FORKNUM ||
		(id = peek_buffer(entry, VISIBILITYMAP_FORKNUM, block / NEON_MAP_PAGE_BLOCKS)) < 0)
		return map;
	map.bits = (const uint8 *) PageGetContents(BufferBlocks + (size_t) id * BLCKSZ);
	if (is_skipped(&map, block))
		map.mask = VISIBILITYMAP_ALL_FROZEN;
	if (is_skipped(&map, block))
		map.bits = NULL;
	return map;
}

/* Note how long it took to read a page for which so many were asked for.  One that waited for long says little. */
void
neon_learn_cost(double took_us, uint64 asked)
{
	took_us = Min(took_us, 4 * (read_us + GROUP_BLOCKS * more_us));
	if (asked == 1)
		read_us += (took_us - read_us) / 16;
	else if (asked > 1 && asked <= GROUP_BLOCKS && took_us > read_us)
		more_us += ((took_us - read_us) / (double) (asked - 1) - more_us) / 16;
}

/*
 * Fetch all of the block's group when reading those that are here has taken as long as the others will:
 * soon where the pageserver is far away.  Twice more_us, because they must be installed, too.  Small
 * relations are read whole sooner or later.  Neighbours are of no use if the cache cannot keep them.
 */
static void
request_neighbours(NeonMapEntry *entry, BlockNumber block, NeonRequester request)
{
	BlockNumber first = block - block % GROUP_BLOCKS;
	uint32		count = Min(GROUP_BLOCKS, entry->base_nblocks - first);
	uint32		here = 0;

	if (!neon_cache_has_room() || entry->base_nblocks > pg_atomic_read_u64(&neon_shared->room_blocks))
		return;
	for (uint32 i = 0; i < count; i++)
		here += !neon_block_absent(entry, first + i);
	if (here <= entry->base_nblocks / SMALL_BLOCKS && here * read_us < (count - here) * 2 * more_us)
		return;
	for (uint32 i = 1; i < count; i++)
		if (neon_block_absent(entry, first + (block - first + i) % count))
			(void) request(entry, first + (block - first + i) % count, NEON_GUESS);
}

static bool
continues(const Stream *stream, int64 block)
{
	if (stream->step == 0)
		return block != stream->last && llabs(block - stream->last) <= NEAR_BLOCKS;
	return (block - stream->last) * stream->step > 0 && (block - stream->next) * stream->step <= NEAR_BLOCKS &&
		(stream->end == 0 || block < stream->end);
}

/* The stream that a miss continues, or a new one.  Random misses replace one another, and not a scan that is under way. */
static Stream *
stream_of(NeonMapEntry *entry, BlockNumber block)
{
	static uint64 misses = 0;
	Stream	   *found = NULL,
			   *victim = streams;

	for (Stream *stream = streams; stream < streams + STREAMS; stream++)
	{
		if (stream->entry == entry && continues(stream, block) && (found == NULL || stream->window > found->window))
			found = stream;
		if (stream->used + stream->window * stream->window / 16 < victim->used + victim->window * victim->window / 16)
			victim = stream;
	}
	/* old scans must leave room for a new one to be noticed */
	if (found == NULL && misses - victim->used < 3)
		for (Stream *stream = streams; stream < streams + STREAMS; stream++)
			victim = stream->used < victim->used ? stream : victim;
	if (found == NULL)
		*(found = victim) = (Stream) {entry, block, block, block,.window = 2};
	found->used = ++misses;
	return found;
}

/* Grow the window while the reader uses most blocks, or skips fewer than a round trip is worth. */
static void
adapt(Stream *stream, int64 block, bool was_hinted)
{
	int			gap = 0;

	stream->step = block > stream->last ? 1 : -1;
	for (int64 at = stream->last + stream->step; at != block && gap <= NEAR_BLOCKS; at += stream->step)
		gap += neon_must_fetch(stream->entry, at);
	if (gap == 0)
		stream->window *= stream->window < WINDOW_MIN && llabs(block - stream->last) == 1 ? 4 : 2;
	else if (gap <= DENSE_GAP && !was_hinted)
		stream->window += stream->window / 2;
	else if (was_hinted || gap > NEAR_BLOCKS || gap * more_us > read_us)
		stream->window = Max(stream->window / 2, 2);
	stream->window = Min(stream->window, neon_readahead_buffer_size);
}

static void
request_batch(Stream *stream, const VacuumMap *map, NeonRequester request)
{
	int64		end = stream->end > 0 ? stream->end : map->bits != NULL ? map->first + (int64) NEON_MAP_PAGE_BLOCKS : PG_INT64_MAX;
	int			count = 0;

	end = Min(end, stream->entry->base_nblocks);
	for (int span = 0; count < stream->window && span < SPAN_MAX && stream->next >= 0 && stream->next < end; span++)
	{
		if (!is_skipped(map, stream->next) && neon_must_fetch(stream->entry, stream->next))
		{
			(void) request(stream->entry, stream->next, NEON_GUESS);
			if (count++ <= stream->window / 2)
				stream->refill = stream->next;
		}
		stream->next += stream->step;
	}
}

/* After a miss, pass the blocks that may come next to "request".  True if it may have passed any. */
bool
neon_read_ahead(NeonMapEntry *entry, BlockNumber block, bool was_requested, bool was_hinted, NeonRequester request)
{
	Stream	   *stream = stream_of(entry, block);
	VacuumMap	map = vacuum_map(entry, block);

	if (stream->end == 0 && neon_parallel_chunk_end != NULL)
		stream->end = neon_parallel_chunk_end(entry, block);
	if (stream->end > 0 || (map.bits != NULL && block >= stream->last))
	{
		stream->step = 1;
		stream->window = neon_readahead_buffer_size;
	}
	else if (block != stream->last)
		adapt(stream, block, was_hinted);
	stream->last = block;
	if (!was_requested || (block - stream->next) * stream->step >= 0)
	{
		stream->next = (int64) block + stream->step;
		stream->refill = block;
	}
	if (stream->window < WINDOW_MIN && !was_requested)
		request_neighbours(entry, block, request);
	else if (stream->window >= WINDOW_MIN && (block - stream->refill) * stream->step >= 0)
		request_batch(stream, &map, request);
	else
		return false;
	return true;
}
