/*
 * cache.h
 *		The local files as a cache of the pageserver.
 *
 * Local relation files are a sparse, correctly sized cache of the database.  The
 * block map says which blocks are present; an absent block is fetched from the
 * pageserver as of one LSN, the horizon.  That is the base LSN, at which the server
 * started, until blocks that were written since are evicted (evict.c).
 *
 * The files of this folder are the shared state, which the subfolders use, and three entry
 * points, which use the subfolders: hydrate.c, aio.c and cache_worker.c.
 *
 * Invariant: no block is ever used from a local file unless the map said that it was
 * present throughout the read, and the map never says so before the file holds it.
 */
#ifndef NEON_CACHE_H
#define NEON_CACHE_H

#include "cache/block_map.h"
#include "cache/transient.h"
#include "memory/memory.h"

/* ---- write_behind.c: bulk writes leave few dirty pages */
extern void neon_write_behind(int fd, off_t offset, size_t size);

/* ---- writeback.c: writes that the kernel has lost */
extern int	neon_open_descriptor(SMgrRelation reln, ForkNumber fork, BlockNumber segment);
extern void neon_check_writeback(SMgrRelation reln, ForkNumber fork, BlockNumber block, BlockNumber nblocks);
extern void neon_check_descriptor(int fd, const char *name);

/* ---- hydrate.c: the wrappers around md.c */
typedef enum NeonWrapper
{
	NEON_CREATE, NEON_EXISTS, NEON_UNLINK, NEON_EXTEND, NEON_PREFETCH, NEON_READ,
	NEON_WRITE, NEON_NBLOCKS, NEON_TRUNCATE, NEON_ZEROEXTEND, NEON_STARTREAD, NEON_WRAPPERS
} NeonWrapper;

extern uint64 neon_wrapper_calls[NEON_WRAPPERS];	/* of this process */

extern const NeonOverride neon_overrides[];
extern const int neon_overrides_count;

/* ---- install.c: fetched pages go into the local file */
extern uint32 neon_install(NeonMapEntry *entry, BlockNumber block, char *pages, uint32 count, uint32 stamp);

/* How many of so many blocks are in the chunk of the first. */
static inline int
neon_in_chunk(BlockNumber block, int count)
{
	return Min(count, (int) (NEON_CHUNK_BLOCKS - block % NEON_CHUNK_BLOCKS));
}

/* ---- aio.c: reads that the server starts as asynchronous I/O */
#if NEON_AIO
extern void neon_set_up_aio(void);
extern void neon_finish_read(PgAioHandle *handle, SMgrRelation reln, ForkNumber fork, BlockNumber block, BlockNumber nblocks);
#endif

/* ---- room.c, cache_worker.c, evict.c, horizon.c, map_growth.c: the cache is bounded */
#define NEON_FUTILE_ROUND_MS	10000	/* the pause after nothing could be evicted */

extern bool neon_is_cache_worker;
extern void neon_bound_cache(void);
extern void neon_limit_file_writes(void);
extern bool neon_eviction_is_due(void);
extern int64 neon_eviction_goal(void);
extern bool neon_disk_is_at_floor(void);
extern void neon_publish_room(void);
extern bool neon_cache_is_short(void);
extern bool neon_may_write_wal(void);
extern void neon_need_room(SMgrRelation reln, int blocks, bool may_fail);
extern PGDLLEXPORT void neon_cache_worker_main(Datum arg);
extern void neon_measure_cache(void);
extern int64 neon_evict(int64 (*goal) (void));
extern uint32 neon_move_horizon(void);
extern NeonMapEntry *neon_map_add(const NeonRelFile *file);
extern bool neon_entry_cover(NeonMapEntry *entry, BlockNumber nblocks);

/* A chunk of a main fork that has data in its file. */
typedef struct NeonCandidate
{
	NeonRelFile file;
	BlockNumber first;
	uint32		present;		/* blocks */
	uint32		age;			/* of its last use */
} NeonCandidate;

extern NeonCandidate *neon_list_chunks(size_t *count);
extern void neon_refresh_victim(void);

/* ---- admission.c: which fetched pages are worth a write */
extern void neon_set_up_admission(void);
extern bool neon_admit(const NeonMapEntry *entry, BlockNumber block);
extern void neon_choose_victim(const NeonCandidate *chunks, size_t count);

static inline bool
neon_cache_has_room(void)
{
	return neon_cached_blocks() < (int64) pg_atomic_read_u64(&neon_shared->room_blocks);
}

/* ---- prewarm.c, hot_pages.c: a new compute starts with the pages of another */
#define NEON_HOT_FILE	"neon.hot"

typedef struct NeonHotRun
{
	uint32		spc,
				db,
				rel,
				block,
				count;
} NeonHotRun;

extern bool neon_prewarm_some(int64 blocks_max);
extern void neon_prewarm_catalogs(const NeonMapEntry *missed);
extern bool neon_log_hot_pages(void);
extern void neon_replay_hot_pages(void);

/* ---- statistics.c: hits, misses and the working set */
typedef enum NeonExplained
{
	NEON_EXPLAIN_CACHE_HITS, NEON_EXPLAIN_CACHE_MISSES, NEON_EXPLAIN_PREFETCH_HITS, NEON_EXPLAIN_PREFETCH_MISSES,
	NEON_EXPLAIN_REQUESTS, NEON_EXPLAIN_ROUND_TRIPS, NEON_EXPLAINED
} NeonExplained;

extern uint64 neon_misses;		/* of this process */
extern void neon_set_up_statistics(void);
extern void neon_count_hits(const NeonRelFile *file, ForkNumber fork, BlockNumber block, int count);
extern void neon_count_miss(const NeonMapEntry *entry, BlockNumber block, uint32 installed_behind);
extern void neon_age_working_set(void);
extern void neon_explain_count(NeonExplained what, uint64 n);
extern uint64 neon_explained(NeonExplained what);

/* ---- verify.c, page_mask.c: the pageserver's pages are ours */
extern long neon_verify_pages(void);
extern bool neon_page_has_mask(const PGAlignedBlock *page, BlockNumber block);
extern int	neon_page_difference(const PGAlignedBlock *ours, const char *theirs, BlockNumber block);

static inline bool
neon_page_is_zero(const char *page)
{
	return page[0] == 0 && memcmp(page, page + 1, BLCKSZ - 1) == 0;
}

/* ---- readahead.c: which pages follow a miss */
#define NEON_MAP_PAGE_BLOCKS	((BLCKSZ - MAXALIGN(SizeOfPageHeaderData)) * BITS_PER_BYTE / BITS_PER_HEAPBLOCK)	/* of a visibility map */

typedef enum NeonReason
{
	NEON_GUESS,
	NEON_HINT,					/* a scan will read it */
	NEON_PROBE					/* the same, and the next probe requests what follows: a guess would only add waste */
} NeonReason;

extern BlockNumber (*neon_parallel_chunk_end) (const NeonMapEntry *entry, BlockNumber block);
typedef bool (*NeonRequester) (NeonMapEntry *entry, BlockNumber block, NeonReason reason);
extern bool neon_read_ahead(NeonMapEntry *entry, BlockNumber block, bool was_requested, bool was_hinted, NeonRequester request);
extern void neon_learn_cost(double took_us, uint64 asked);
extern bool neon_must_fetch(const NeonMapEntry *entry, BlockNumber block);

/* ---- ring.c: pages on their way */
extern const char *neon_fetch(NeonMapEntry *entry, BlockNumber block);
extern uint32 neon_keep_fetched(bool may_wait);
extern void neon_drop_fetched(void);
extern bool neon_open_ring(void);
extern bool neon_request_ahead(NeonMapEntry *entry, BlockNumber block, NeonReason reason);
extern void neon_send_requests(void);
extern bool neon_await_block(NeonMapEntry *entry, BlockNumber block);
extern void neon_install_requested(void);
extern void neon_prefetch_block(NeonMapEntry *entry, BlockNumber block);
extern void neon_abandon_prefetches(void);

/* ---- old_segments.c: old segments of pg_xact, pg_multixact and pg_commit_ts */
extern void neon_fetch_segments_on_demand(void);
extern bool neon_fetch_all_xact(void);

/* ---- pagestream.c: one connection to the pageserver.  Others than ring.c call neon_abandon_prefetches() before a request. */
#define NEON_SEGMENT_BYTES	(32 * BLCKSZ)	/* a full segment of an SLRU */
#define NEON_SEGMENT_REQUEST PG_UINT64_MAX	/* the number of every request for one */
/* The protocol has no error codes.  An error begins so when the page's history is wrong: see page_service/requests.py. */
#define NEON_UNREADABLE_PAGE "Read error: broken history: "

typedef struct NeonPageResponse
{
	uint64		request_id;
	const char *error;			/* NULL when the answer is a page */
	const char *page;			/* valid until the next receive */
	uint32		spc,
				db,
				rel,
				fork,
				block;			/* what the pageserver says it answers (pages only) */
	bool		is_segment;		/* "page" is a segment of the SLRU "fork", and "block" its number */
} NeonPageResponse;

typedef enum NeonReceived
{
	NEON_RECEIVED_BROKEN = -1,	/* neon_pagestream_error() says why */
	NEON_RECEIVED_NOTHING = 0,
	NEON_RECEIVED_RESPONSE = 1
} NeonReceived;

extern bool neon_pagestream_is_optional;	/* a request to shut down ends an attempt to connect */
extern bool neon_pagestream_connected(void);
extern bool neon_pagestream_connect(void);
extern void neon_pagestream_disconnect(void);
extern bool neon_pagestream_request(uint64 request_id, const NeonMapEntry *entry, BlockNumber block);
extern bool neon_pagestream_fetch_at(const NeonRelFile *file, BlockNumber block, XLogRecPtr lsn, XLogRecPtr changed_lsn,
									 int timeout_ms, NeonPageResponse *response);
extern bool neon_pagestream_request_segment(uint8 kind, uint32 segment);
extern bool neon_pagestream_lease(XLogRecPtr lsn);
extern bool neon_pagestream_flush(void);
extern NeonReceived neon_pagestream_receive(NeonPageResponse *response);
extern void neon_pagestream_wait(long timeout_ms);
extern const char *neon_pagestream_error(void);
extern const char *neon_pagestream_peer(void);

/* ---- guard.c: the directory is useless without this library */
extern void neon_guard_check(void);

/* ---- sizes.c: functions that look at files find them */
extern uint64 neon_make_files(Oid database);
extern void neon_show_unmade_files(void);

#endif							/* NEON_CACHE_H */
