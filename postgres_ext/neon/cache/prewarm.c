/*
 * prewarm.c
 *		A compute that starts with an empty cache fetches what its predecessor had.
 *
 * compute_ctl lists that in a file at a clean stop (compute/datadir/hot_pages.py), and WAL
 * brings the file here.  It is a hint: any part of it may be out of date.
 */
#include "cache/cache.h"

#include <unistd.h>

#include "miscadmin.h"
#include "storage/fd.h"

#define HOT_FILE	"neon.hot"
#define STEP_BLOCKS	(8 * NEON_CHUNK_BLOCKS)

typedef struct HotRun
{
	uint32		spc,
				db,
				rel,
				block,
				count;
} HotRun;

static FILE *list = NULL;
static HotRun run = {0};

static bool
next_run(void)
{
	static bool opened = false;

	/* once: after an ERROR the next worker does not try again */
	if (!opened && (list = AllocateFile(HOT_FILE, PG_BINARY_R)) != NULL)
		(void) unlink(HOT_FILE);
	opened = true;
	if (list == NULL || fread(&run, sizeof(run), 1, list) == 1)
		return list != NULL;
	FreeFile(list);
	list = NULL;
	run.count = 0;
	neon_pagestream_disconnect();
	ereport(LOG, (errmsg("prewarmed the local cache, which has %d MB", (int) (neon_cached_blocks() / ((1 << 20) / BLCKSZ)))));
	return false;
}

/* Fetch the next few blocks, unless the cache has so many already; false when all is done. */
bool
neon_prewarm_some(int64 blocks_max)
{
	NeonRelFile file = {.backend = NEON_NO_BACKEND};
	NeonMapEntry *entry;
	uint32		count;

	if (run.count == 0 && !next_run())
		return false;
	NeonSpcOid(file) = run.spc;
	NeonDbOid(file) = run.db;
	NeonRelNumber(file) = run.rel;
	entry = neon_map_lookup(&file, MAIN_FORKNUM);
	if (entry == NULL || run.block >= entry->base_nblocks || neon_cached_blocks() >= blocks_max ||
		!neon_entry_ensure_files(entry, true))
		run.count = 0;
	count = Min(run.count, STEP_BLOCKS);
	for (BlockNumber block = run.block; block - run.block < count; block++)
	{
		CHECK_FOR_INTERRUPTS();
		if (neon_block_absent(entry, block))
		{
			char	   *pages;
			uint32		stamp;
			uint32		fetched = neon_fetch_run(entry, block, &pages, &stamp);
			bool		absent;

			neon_fetched_run_done(block, Max(neon_install(entry, block, pages, fetched, stamp, &absent), 1));
		}
	}
	run.block += count;
	run.count -= count;
	return true;
}
