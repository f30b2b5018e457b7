/*
 * admission.c
 *		Whether a full cache takes a fetched page.
 *
 * It does if the page was missed before: very recently, or after the last use of a chunk that
 * is about to be evicted, the victim.  So a scan replaces only what nobody has read since the
 * same scan ran last, and a table that is larger than the cache does not replace its own pages.
 * All of this is a hint, and needs no lock.
 */
#include "cache/cache.h"

#define GHOST_BITS		20
#define RECENT_PART		4		/* of the cache's size, in misses */
#define VICTIM_PART		10		/* of the cache is older than the victim: one pass of eviction */

/* The last miss of a page. */
typedef struct Ghost
{
	uint32		tag;
	uint32		missed;
} Ghost;

static Ghost *ghosts;

void
neon_set_up_admission(void)
{
	ghosts = neon_map_shared(sizeof(Ghost) << GHOST_BITS);
}

bool
neon_admit(const NeonMapEntry *entry, BlockNumber block)
{
	uint64		hash = neon_block_hash(entry->db, entry->rel, block);
	Ghost	   *ghost = &ghosts[hash >> (64 - GHOST_BITS)],
				before;
	uint32		now = neon_clock(),
				victim = pg_atomic_read_u32(&neon_shared->victim);

	if (neon_cache_has_room() || entry->fork != MAIN_FORKNUM || block == 0)
		return true;
	before = *ghost;
	*ghost = (Ghost) {(uint32) hash, now};
	return before.tag == (uint32) hash &&
		(now - before.missed < pg_atomic_read_u64(&neon_shared->room_blocks) / RECENT_PART / NEON_CLOCK_BLOCKS ||
		 (victim < NEON_CHUNK_SLOTS && (int32) (before.missed - neon_chunks[victim].used) > 0));
}

/* The chunks are in the order of eviction. */
void
neon_choose_victim(const NeonCandidate *chunks, size_t count)
{
	int64		older = neon_cached_blocks() / VICTIM_PART;

	while (count > 1 && (older -= chunks->present) > 0)
		chunks++, count--;
	pg_atomic_write_u32(&neon_shared->victim, count > 0 ? neon_chunk(&chunks->file, chunks->first) - neon_chunks : PG_UINT32_MAX);
}
