/*
 * statistics.c
 *		Hits, misses and the working set: in the block map for compute_ctl, and by session for EXPLAIN.
 */
#include "cache/cache.h"

#include "port/pg_bitutils.h"
#include "storage/proc.h"
#include "utils/timestamp.h"

#define PROCESSES_MAX	(1 << 19)	/* more than the server allows */
#define HITS_BATCH		64		/* so that readers do not contend for one counter */
#define PERIOD_MS		300000
#define RUNS			4

/* Blocks that were installed behind a miss.  Their first read is from the file, but they were fetched for it. */
typedef struct Run
{
	const NeonMapEntry *entry;
	BlockNumber next,
				end;
} Run;

uint64		neon_misses = 0;
uint64		neon_wrapper_calls[NEON_WRAPPERS];

static uint64 (*sessions)[PG_CACHE_LINE_SIZE / sizeof(uint64)];
static Run	runs[RUNS];

void
neon_set_up_statistics(void)
{
	sessions = neon_map_shared(PROCESSES_MAX * sizeof(*sessions));
}

/* A parallel worker counts for its leader. */
static uint64 *
of_session(NeonExplained what)
{
	return &sessions[(MyProc->lockGroupLeader != NULL ? MyProc->lockGroupLeader : MyProc) - ProcGlobal->allProcs][what];
}

void
neon_explain_count(NeonExplained what, uint64 n)
{
	__atomic_fetch_add(of_session(what), n, __ATOMIC_RELAXED);
}

uint64
neon_explained(NeonExplained what)
{
	return __atomic_load_n(of_session(what), __ATOMIC_RELAXED);
}

static void
note_block(Oid db, uint32 rel, BlockNumber block)
{
	uint64		hash = neon_block_hash(db, rel, block);
	uint8	   *rank = &neon_map->working_set[0][hash % lengthof(neon_map->working_set[0])];
	uint8		zeros = 64 - pg_leftmost_one_pos64(hash | 1);

	if (*rank < zeros)
		*rank = zeros;
}

static void
count_misses(uint32 count)
{
	neon_misses += count;
	neon_tick(count);
	neon_count(NEON_CACHE_MISSES, count);
	neon_explain_count(NEON_EXPLAIN_CACHE_MISSES, count);
}

void
neon_count_hits(const NeonRelFile *file, ForkNumber fork, BlockNumber block, int count)
{
	static int	unreported = 0;

	if (NeonIsTemp(*file))
		return;
	for (int i = 0; i < count; i++)
		note_block(NeonDbOid(*file), NeonRelNumber(*file), block + i);
	for (Run *run = runs; run < runs + RUNS; run++)
		if (block >= run->next && block < run->end && run->entry->rel == NeonRelNumber(*file) && run->entry->fork == (uint32) fork)
		{
			uint32		fetched = Min((uint32) count, run->end - block);

			count_misses(fetched);
			neon_explain_count(NEON_EXPLAIN_PREFETCH_HITS, fetched);
			run->next = block + fetched;
			count -= fetched;
		}
	neon_explain_count(NEON_EXPLAIN_CACHE_HITS, count);
	if ((unreported += count) >= HITS_BATCH || neon_wrapper_calls[NEON_READ] + neon_wrapper_calls[NEON_STARTREAD] < HITS_BATCH)
	{
		neon_count(NEON_CACHE_HITS, unreported);
		unreported = 0;
	}
}

void
neon_count_miss(const NeonMapEntry *entry, BlockNumber block, uint32 installed_behind)
{
	static uint32 next_run = 0;

	note_block(entry->db, entry->rel, block);
	count_misses(1);
	if (installed_behind > 0)
		runs[next_run++ % RUNS] = (Run) {entry, block + 1, block + 1 + installed_behind};
}

/* In the worker. */
void
neon_age_working_set(void)
{
	static TimestampTz began = 0;
	TimestampTz now = GetCurrentTimestamp();

	if (!TimestampDifferenceExceeds(began, now, PERIOD_MS))
		return;
	memcpy(neon_map->working_set[1], neon_map->working_set[0], sizeof(neon_map->working_set[0]));
	memset(neon_map->working_set[0], 0, sizeof(neon_map->working_set[0]));
	began = now;
}
