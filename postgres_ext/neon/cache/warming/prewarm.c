/*
 * prewarm.c
 *		A compute that starts with an empty cache fetches what its predecessor had.
 *
 * compute_ctl lists that in a file at a clean stop (compute/datadir/hot_pages.py), as hot_pages.c
 * does before, and WAL brings the file here.  It is a hint: any part of it may be out of date.
 */
#include "cache/cache.h"

#include <unistd.h>

#include "access/transam.h"
#include "libpq/libpq-be.h"
#include "miscadmin.h"
#include "storage/fd.h"

#define READING_FILE NEON_HOT_FILE ".reading"	/* a handover waits until it is gone */
#define STEP_BLOCKS			(4 * NEON_CHUNK_BLOCKS)
#define CATALOG_BLOCKS_MAX	128
#define CATALOGS_BLOCKS_MAX	512

/*
 * What a login, the planner and psql's \d read: each catalog with its indexes.  These are their OIDs, which are also the
 * numbers of their files until a VACUUM FULL.
 */
static const Oid catalogs[] = {
	2605, 2661,					/* pg_cast */
	1259, 2662, 2663,			/* pg_class */
	1249, 2658, 2659,			/* pg_attribute */
	1247, 2703, 2704,			/* pg_type */
	2610, 2678, 2679,			/* pg_index */
	2615, 2684, 2685,			/* pg_namespace */
	2617, 2688, 2689,			/* pg_operator */
	2601, 2651, 2652, 2616, 2686, 2687, /* pg_am, pg_opclass */
	2602, 2653, 2654, 2603, 2655,	/* pg_amop, pg_amproc */
	2619, 2696, 3381, 3379,		/* pg_statistic, pg_statistic_ext */
	2606, 2665, 2667, 2604, 2656,	/* pg_constraint, pg_attrdef */
	2600, 2650, 2612, 2682,		/* pg_aggregate, pg_language */
	2611, 2680, 2187, 2620, 2701, 2618, 2693, 3258, /* pg_inherits, pg_trigger, pg_rewrite, pg_policy */
	3085, 3164, 6110, 6113, 6239,	/* pg_collation, publications */
	2579, 2657, 2664, 2666, 3257, 3380, 3455, 3997, 6111, 6112, 6116, 6238,	/* their other indexes, which the planner opens */
	2228, 3542, 2841,			/* indexes of pg_range, and of pg_statistic's TOAST table */
	2690, 2691, 1255,			/* pg_proc */
};

static FILE *list = NULL;
static NeonHotRun run = {0};
static int64 listed_blocks;

static bool
next_run(void)
{
	if (list == NULL && (list = AllocateFile(NEON_HOT_FILE, PG_BINARY_R)) != NULL)
	{
		if (rename(NEON_HOT_FILE, READING_FILE) != 0)	/* after an ERROR the next worker does not try again */
			(void) unlink(NEON_HOT_FILE);
		listed_blocks = 0;
	}
	if (list == NULL || fread(&run, sizeof(run), 1, list) == 1)
		return list != NULL;
	FreeFile(list);
	(void) unlink(READING_FILE);
	list = NULL;
	run.count = 0;
	neon_pagestream_disconnect();
	ereport(LOG, (errmsg("prewarmed the local cache, which has %d MB", (int) (neon_cached_blocks() / ((1 << 20) / BLCKSZ)))));
	return false;
}

/* Fetch the next few blocks, up to so many of a list; false when all is done. */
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
	if (entry == NULL || run.block >= entry->base_nblocks || listed_blocks >= blocks_max ||
		!neon_entry_ensure_files(entry, true))
		run.count = 0;
	count = Min(run.count, STEP_BLOCKS);
	for (BlockNumber block = run.block; block - run.block < count && block < entry->base_nblocks; block++)
	{
		CHECK_FOR_INTERRUPTS();
		neon_note_use(neon_chunk(&file, block));
		listed_blocks++;
		if (neon_block_absent(entry, block))
		{
			(void) neon_fetch(entry, block);
			(void) neon_keep_fetched(false);
		}
	}
	run.block += count;
	run.count -= count;
	return true;
}

/* After a client's first miss in a catalog of its database, fetch the others in one round trip. */
void
neon_prewarm_catalogs(const NeonMapEntry *missed)
{
	static bool is_done = false;
	int			blocks = 0;

	if (is_done || missed->db != MyDatabaseId || missed->db == InvalidOid || missed->rel >= FirstNormalObjectId)
		return;
	is_done = true;
	/* the sessions of a start need few pages, and a client waits for them */
	if (!neon_look_ahead || MyBackendType != B_BACKEND || !neon_cache_has_room() ||
		(MyProcPort->application_name != NULL && strncmp(MyProcPort->application_name, "compute_ctl", 11) == 0) ||
		pg_atomic_exchange_u32(&neon_shared->prewarmed_database, MyDatabaseId) == MyDatabaseId)
		return;
	for (size_t i = 0; i < 2 * lengthof(catalogs); i++)
	{
		NeonRelFile file = {{missed->spc, MyDatabaseId, catalogs[i / 2]}, NEON_NO_BACKEND};
		NeonMapEntry *entry = neon_map_lookup(&file, i % 2 == 0 ? MAIN_FORKNUM : VISIBILITYMAP_FORKNUM);

		if (entry == NULL || !neon_entry_ensure_files(entry, true))
			continue;
		for (BlockNumber block = 0; block < Min(entry->base_nblocks, CATALOG_BLOCKS_MAX) && blocks < CATALOGS_BLOCKS_MAX; block++)
			blocks += neon_block_absent(entry, block) && neon_request_ahead(entry, block, NEON_HINT);
	}
	neon_install_requested();
}
