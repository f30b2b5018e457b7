/*
 * neon.h
 *		A stateless compute on an unmodified Postgres.
 *
 * Local relation files are a sparse, correctly sized cache of the database.  The
 * block map says which blocks are present; an absent block is fetched from the
 * pageserver as of one LSN, the horizon.  That is the base LSN, at which the server
 * started, until blocks that were written since are evicted (evict.c).
 *
 * Invariant: no block is ever used from a local file unless the map said that it was
 * present throughout the read, and the map never says so before the file holds it.
 */
#ifndef NEON_H
#define NEON_H

#include "pgcompat.h"

#include "access/xlogdefs.h"
#include "fmgr.h"
#include "nodes/pg_list.h"
#include "port/atomics.h"
#include "postmaster/bgworker.h"
#include "storage/lwlock.h"

/* ---- settings.c: what the operator may choose */
extern char *neon_tenant_id;
extern char *neon_timeline_id;
extern char *neon_pageserver_connstring;
extern int	neon_max_reconnect_attempts;
extern int	neon_pageserver_retry_timeout;	/* ms */
extern int	neon_pageserver_response_log_timeout;	/* ms */
extern int	neon_pageserver_response_disconnect_timeout;	/* ms */
extern int	neon_readahead_buffer_size; /* blocks */
extern int	neon_fill_delay;	/* ms, -1 = never */
extern int	neon_max_write_lag; /* MB; 0 or less: no limit */
extern int	neon_max_flush_lag;
extern int	neon_max_apply_lag;
extern int	neon_cache_limit;	/* MB; 0: the disk */
extern char *neon_positions_file;
extern bool neon_regress_test_mode;
extern bool neon_forbid_nested_ddl;
extern char *neon_privileged_role;
extern char *neon_allowed_extensions;
extern void neon_define_settings(void);
extern struct config_generic *neon_find_setting(const char *name);

/* ---- neon.c: what all processes share */
#define NEON_CONNSTRING_SIZE 4096

typedef struct NeonShared
{
	pg_atomic_uint32 selftest_passed;	/* the wrappers were seen to be called */
	pg_atomic_uint32 files_made;	/* no relation is without its files */
	pg_atomic_uint32 writeback_failed;	/* a process is about to stop the server for that */
	pg_atomic_uint32 round;		/* the cache's clock, from 1 */
	pg_atomic_uint64 futile_passes; /* of eviction, in which nothing could go */
	pg_atomic_uint32 awaits_replay; /* the worker does, so nothing that replay needs may wait for the worker */
	Latch	   *cache_latch;	/* of the worker, while it runs */
	pg_atomic_uint64 connstring_begun;	/* a reader's copy is good when both */
	pg_atomic_uint64 connstring_done;	/* are equal before and after copying */
	char		connstring[NEON_CONNSTRING_SIZE];
} NeonShared;

extern NeonShared *neon_shared;
extern LWLockPadded *neon_locks;
extern void neon_publish_connstring(const char *connstring);
extern uint64 neon_connstring_generation(void);
extern uint64 neon_copy_connstring(char *copy);

/* ---- write_behind.c: bulk writes leave few dirty pages */
extern void neon_write_behind(int fd, off_t offset, size_t size);

/* ---- writeback.c: writes that the kernel has lost */
extern int	neon_open_descriptor(SMgrRelation reln, ForkNumber fork, BlockNumber segment);
extern void neon_check_writeback(SMgrRelation reln, ForkNumber fork, BlockNumber block, BlockNumber nblocks);
extern void neon_check_descriptor(int fd, const char *name);

/* ---- block_map.c: which blocks are here */
#define NEON_MAP_FILE		"neon.map"
#define NEON_MAP_MAGIC		UINT64CONST(0x3150414D4E4F454E)	/* "NEONMAP1" */
#define NEON_MAP_VERSION	1
#define NEON_MAP_HEADER_SIZE 4096
#define NEON_MAP_RESERVE	(UINT64CONST(2) << 30)	/* address space for its growth, enough for 32 TB of relations */
#define NEON_LATER_HOMES	(1 << 16)	/* the table of later entries; the rest of it keeps a search from its end */
#define NEON_LATER_ENTRIES_MAX	48000
#define NEON_LATER_SLOTS	(NEON_LATER_HOMES + NEON_LATER_ENTRIES_MAX)

typedef enum NeonEntryState
{
	NEON_ENTRY_EMPTY = 0,		/* unused slot of the table */
	NEON_ENTRY_FILE = 1,		/* its files exist (or it is gone for good) */
	NEON_ENTRY_NO_FILE = 2,		/* its sparse files are still to be made */
	NEON_ENTRY_CUT = 3,			/* as FILE, but it was truncated since the start */
	NEON_ENTRY_NEW = 4			/* as FILE, but it was created since the start */
} NeonEntryState;

typedef struct NeonMapEntry
{
	uint32		spc;
	uint32		db;
	uint32		rel;
	uint32		fork;
	uint32		base_nblocks;	/* blocks from here on are present, and have no bit */
	uint32		state;			/* NeonEntryState */
	uint64		bitmap_offset;	/* of this fork's presence bits in the map file */
} NeonMapEntry;

typedef enum NeonCounter
{
	NEON_PAGES_FETCHED,			/* pages received from the pageserver */
	NEON_PAGES_INSTALLED,
	NEON_INSTALLS,				/* writes that installed them */
	NEON_READS_WAITED,			/* reads that had to wait for the network */
	NEON_RECONNECTS,
	NEON_PAGES_EVICTED,
	NEON_BYTES_SENT,			/* to clients */
	NEON_COUNTERS = 16
} NeonCounter;

typedef struct NeonMapHeader
{
	uint64		magic;
	uint32		version;
	uint32		crc;			/* CRC-32C of the fields from system_identifier to fixed_end */
	uint64		system_identifier;
	uint64		base_lsn;
	uint64		total_size;		/* of the file */
	uint64		nslots;			/* slots of the table; the last one is always empty */
	uint64		nhome;			/* power of two: an entry's search begins at hash % nhome */
	uint64		nentries;
	uint8		tenant_id[16];
	uint8		timeline_id[16];
	uint64		fixed_end;		/* zero; nothing behind is covered by the checksum */
	pg_atomic_uint64 counters[NEON_COUNTERS];
	pg_atomic_uint64 horizon;	/* 0: the base LSN */
	pg_atomic_uint64 cached_blocks; /* of relation files on the disk; too high after a drop, until the worker measures */
	uint64		later_table;	/* offset of the entries that map_growth.c adds; 0: none */
	uint32		later_entries;
	pg_atomic_uint32 has_command_ids;	/* see command_ids.c */
	uint32		starts;			/* of a server on this directory */
} NeonMapHeader;

extern NeonMapHeader *neon_map;
extern NeonMapEntry *neon_entries;
extern void neon_map_open(void);
extern bool neon_entry_ensure_files(NeonMapEntry *entry, bool missing_ok);
extern void neon_entry_cut(NeonMapEntry *entry, BlockNumber nblocks);
extern void neon_entry_forget(NeonMapEntry *entry);
extern void neon_count(NeonCounter counter, uint64 n);

#define NEON_CHUNK_BLOCKS	128 /* the unit of locks and eviction; an install never crosses a chunk */
#define NEON_CHUNK_SLOTS	(1 << 18)
#define NEON_LOCKS			128 /* one process can hold all of them */
/* Eviction holds it exclusively; creation, truncation and removal of a file share it.  It comes before a chunk's lock. */
#define NEON_RESIZE_LOCK	(&neon_locks[NEON_LOCKS].lock)

/* Found by a hash of file and block, so it needs no entry.  Chunks that share one are evicted later than they could be. */
typedef struct NeonChunk
{
	uint32		stamp;			/* changes with each eviction; that of a file's first chunk also with each resize */
	uint32		written;		/* the round of the last write; 0: none */
	uint32		used;			/* the round of the last read or write */
} NeonChunk;

extern NeonChunk *neon_chunks;

static inline NeonChunk *
neon_chunk_at(Oid db, uint32 rel, BlockNumber block)
{
	return &neon_chunks[((db * 0x85EBCA6Bu ^ rel * 0xC2B2AE35u) / 8192 + block / NEON_CHUNK_BLOCKS) % NEON_CHUNK_SLOTS];
}

static inline NeonChunk *
neon_chunk(const NeonRelFile *file, BlockNumber block)
{
	return neon_chunk_at(NeonDbOid(*file), NeonRelNumber(*file), block);
}

/* Writes share it; the installation of fetched pages and eviction hold it exclusively. */
static inline LWLock *
neon_chunk_lock(const NeonChunk *chunk)
{
	return &neon_locks[(chunk - neon_chunks) % NEON_LOCKS].lock;
}

static inline LWLock *
neon_entry_lock(const NeonMapEntry *entry, BlockNumber block)
{
	return neon_chunk_lock(neon_chunk_at(entry->db, entry->rel, block));
}

static inline uint32
neon_entry_stamp(const NeonMapEntry *entry, BlockNumber block)
{
	return __atomic_load_n(&neon_chunk_at(entry->db, entry->rel, block)->stamp, __ATOMIC_SEQ_CST);
}

static inline uint32
neon_round(void)
{
	return __atomic_load_n(&neon_shared->round.value, __ATOMIC_SEQ_CST);
}

static inline uint32
neon_next_round(void)
{
	return pg_atomic_add_fetch_u32(&neon_shared->round, 1);
}

static inline XLogRecPtr
neon_horizon(void)
{
	XLogRecPtr	moved = pg_atomic_read_u64(&neon_map->horizon);

	return moved != 0 ? moved : neon_map->base_lsn;
}

static inline int64
neon_cached_blocks(void)
{
	return (int64) pg_atomic_read_u64(&neon_map->cached_blocks);
}

static inline void
neon_count_cached(int64 blocks)
{
	pg_atomic_fetch_add_u64(&neon_map->cached_blocks, blocks);
}

static inline uint8 *
neon_entry_bitmap(const NeonMapEntry *entry)
{
	return (uint8 *) neon_map + __atomic_load_n(&entry->bitmap_offset, __ATOMIC_ACQUIRE);
}

static inline uint32
neon_fork_hash(const NeonRelFile *file, ForkNumber fork)
{
	uint32		hash = NeonSpcOid(*file) * 0x9E3779B1u ^ NeonDbOid(*file) * 0x85EBCA6Bu ^
		NeonRelNumber(*file) * 0xC2B2AE35u ^ (uint32) fork * 0x27D4EB2Fu;

	return hash ^ hash >> 15;
}

/* The search ends: the last slot of a table is always empty. */
static inline NeonMapEntry *
neon_table_search(NeonMapEntry *entry, const NeonRelFile *file, ForkNumber fork)
{
	for (; __atomic_load_n(&entry->state, __ATOMIC_ACQUIRE) != NEON_ENTRY_EMPTY; entry++)
		if (entry->rel == NeonRelNumber(*file) && entry->db == NeonDbOid(*file) &&
			entry->spc == NeonSpcOid(*file) && entry->fork == (uint32) fork)
			return entry;
	return NULL;
}

static inline NeonMapEntry *
neon_map_lookup(const NeonRelFile *file, ForkNumber fork)
{
	uint32		hash = neon_fork_hash(file, fork);
	NeonMapEntry *entry;
	uint64		later;

	if (NeonIsTemp(*file))
		return NULL;
	entry = neon_table_search(&neon_entries[hash & (neon_map->nhome - 1)], file, fork);
	if (entry != NULL || fork != MAIN_FORKNUM || (later = __atomic_load_n(&neon_map->later_table, __ATOMIC_ACQUIRE)) == 0)
		return entry;
	return neon_table_search((NeonMapEntry *) ((char *) neon_map + later) + hash % NEON_LATER_HOMES, file, fork);
}

/* Does the block still have to come from the pageserver?  entry may be NULL. */
static inline bool
neon_block_absent(const NeonMapEntry *entry, BlockNumber block)
{
	if (entry == NULL || block >= __atomic_load_n(&entry->base_nblocks, __ATOMIC_ACQUIRE))
		return false;
	return (__atomic_load_n(&neon_entry_bitmap(entry)[block >> 3], __ATOMIC_ACQUIRE) & (1 << (block & 7))) == 0;
}

/* The local file holds the block now; the caller has the chunk's lock.  entry may be NULL. */
static inline void
neon_block_mark(NeonMapEntry *entry, BlockNumber block)
{
	uint8	   *byte;
	uint8		bit = (uint8) (1 << (block & 7));

	if (entry == NULL || block >= __atomic_load_n(&entry->base_nblocks, __ATOMIC_ACQUIRE))
		return;
	byte = &neon_entry_bitmap(entry)[block >> 3];
	if (!(__atomic_load_n(byte, __ATOMIC_RELAXED) & bit))
		__atomic_fetch_or(byte, bit, __ATOMIC_RELEASE);
}

/* Blocks from nblocks on do not come from the pageserver any more.  entry may be NULL. */
static inline void
neon_entry_limit(NeonMapEntry *entry, BlockNumber nblocks)
{
	if (entry && __atomic_load_n(&entry->base_nblocks, __ATOMIC_RELAXED) > nblocks)
		__atomic_store_n(&entry->base_nblocks, nblocks, __ATOMIC_RELEASE);
}

/* ---- hydrate.c: the wrappers around md.c */
typedef enum NeonWrapper
{
	NEON_CREATE, NEON_EXISTS, NEON_UNLINK, NEON_EXTEND, NEON_PREFETCH, NEON_READ,
	NEON_WRITE, NEON_NBLOCKS, NEON_TRUNCATE, NEON_ZEROEXTEND, NEON_STARTREAD, NEON_WRAPPERS
} NeonWrapper;

extern bool neon_disk_is_full;	/* pages that this process fetched last could not be kept */
extern uint32 neon_install(NeonMapEntry *entry, BlockNumber block, char *pages, uint32 count, uint32 stamp, bool *absent);
extern uint64 neon_wrapper_calls[NEON_WRAPPERS];	/* of this process */

typedef struct NeonOverride
{
	void	   *original;		/* a function of md.c */
	void	   *wrapper;
	const char *name;
	NeonWrapper kind;
} NeonOverride;

extern const NeonOverride neon_overrides[];
extern const int neon_overrides_count;

/* ---- aio.c: reads that the server starts as asynchronous I/O */
#if NEON_AIO
extern void neon_set_up_aio(void);
extern void neon_finish_read(PgAioHandle *handle, SMgrRelation reln, ForkNumber fork, BlockNumber block, BlockNumber nblocks);
#endif

/* ---- cache.c, evict.c, horizon.c, map_growth.c, command_ids.c, prewarm.c: the cache is bounded */
extern void neon_bound_cache(void);
extern bool neon_cache_is_short(void);
extern bool neon_may_write_wal(void);
extern void neon_need_room(SMgrRelation reln, int blocks, bool may_fail);
extern PGDLLEXPORT void neon_cache_worker_main(Datum arg);
extern void neon_measure_cache(void);
extern int64 neon_evict(int64 (*goal) (void));
extern uint32 neon_move_horizon(void);
extern NeonMapEntry *neon_map_add(const NeonRelFile *file);
extern bool neon_entry_cover(NeonMapEntry *entry, BlockNumber nblocks);
extern void neon_forget_transactions(void);
extern bool neon_page_is_logged(char *page, bool is_new, CommandId *cid);
extern bool neon_save_command_ids(const NeonMapEntry *entry, BlockNumber first, const bool *chosen, const CommandId *cids);
extern void neon_restore_command_id(const NeonMapEntry *entry, BlockNumber block, char *page);
extern void neon_drop_command_ids(const NeonMapEntry *entry);
extern bool neon_prewarm_some(int64 blocks_max);

/* ---- smgr_override.c */
extern void neon_install_overrides(void);
extern void neon_replace_import(void *original, void *replacement, const char *name);
extern void neon_replace_function(PGFunction original, PGFunction replacement, const char *name);

/* ---- readahead.c: pages on their way */
extern uint32 neon_fetch_run(NeonMapEntry *entry, BlockNumber block, char **pages, uint32 *stamp);
extern void neon_fetched_run_done(BlockNumber block, uint32 count);
extern void neon_fetched_page_read(void);
extern void neon_prefetch_block(NeonMapEntry *entry, BlockNumber block);
extern void neon_abandon_prefetches(void);

/* ---- xact_status.c: old segments of pg_xact */
extern void neon_fetch_xact_on_demand(void);
extern bool neon_fetch_all_xact(void);

/* ---- pagestream.c: one connection to the pageserver */
#define NEON_XACT_BYTES		(32 * BLCKSZ)	/* a full segment of pg_xact */
#define NEON_XACT_REQUEST	PG_UINT64_MAX	/* the number of every request for one */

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
	bool		is_xact;		/* "page" is a segment of pg_xact, and "block" its number */
} NeonPageResponse;

typedef enum NeonReceived
{
	NEON_RECEIVED_BROKEN = -1,	/* neon_pagestream_error() says why */
	NEON_RECEIVED_NOTHING = 0,
	NEON_RECEIVED_RESPONSE = 1
} NeonReceived;

extern bool neon_pagestream_connected(void);
extern bool neon_pagestream_connect(void);
extern void neon_pagestream_disconnect(void);
extern bool neon_pagestream_request(uint64 request_id, const NeonMapEntry *entry, BlockNumber block);
extern bool neon_pagestream_request_xact(uint32 segment);
extern bool neon_pagestream_lease(XLogRecPtr lsn);
extern bool neon_pagestream_flush(void);
extern NeonReceived neon_pagestream_receive(NeonPageResponse *response);
extern void neon_pagestream_wait(long timeout_ms);
extern const char *neon_pagestream_error(void);
extern const char *neon_pagestream_peer(void);

/* ---- guard.c: the directory is useless without this library */
extern void neon_guard_check(void);

/* ---- utility.c: statements that would copy files behind the storage manager */
typedef struct NeonUtility NeonUtility; /* the arguments of ProcessUtility() */

extern void neon_install_utility_hook(void);
extern void neon_run_utility(const NeonUtility *call, Node *statement);

/* ---- essentials.c: the database and the role that compute_ctl needs */
#define NEON_ADMIN_DATABASE "postgres"

extern void neon_keep_essentials(const Node *statement);

/* ---- quorum.c, decoding.c: no reader gets WAL that no quorum has */
extern void neon_guard_replication(void);
extern bool neon_is_walproposer(void);
extern XLogRecPtr neon_wait_for_quorum(XLogRecPtr lsn);
extern void *neon_wrap_output_plugin(const char *name, void *function);
extern bool neon_decoding_guarded(void);

/* ---- commit.c: no commit is acknowledged before a quorum has it */
extern void neon_guard_commits(void);
extern void neon_hold_signals(void);
extern void neon_release_signals(void);

/* ---- slots.c: replication slots outlive the compute */
#define NEON_PROPOSER_SLOT	"wal_proposer_" /* each walproposer has a slot of its own, of no use to the next */

extern void neon_keep_slots(void);
extern void neon_wait_for_slots(void);
extern void neon_invalidate_slots(void);
extern void neon_save_slots(void);

/* ---- sizes.c: functions that look at files find them */
extern void neon_show_unmade_files(void);

/* ---- worker.c: self-test, then files for all relations */
extern uint64 neon_make_files(Oid database);
extern void neon_register_worker(void);
extern void neon_set_worker_function(BackgroundWorker *worker, const char *function);
extern PGDLLEXPORT void neon_worker_main(Datum arg);

/* ---- standby.c: replicas, and the past */
extern bool neon_is_standby;
extern void neon_guard_standby(void);
extern void neon_flush_standby(void);

/* ---- hold.c: nothing acts on the data before compute_ctl has run its first SQL */
extern void neon_hold_logins(void);
extern void neon_hold_workers(void);
extern bool neon_is_held(void);

/* ---- tcp_gate.c: behind a proxy, a server that starts or stops closes new connections unanswered */
extern void neon_gate_tcp(void);
extern PGDLLEXPORT void neon_held_worker_main(Datum arg);

/* ---- traffic.c: the bytes sent to clients */
extern void neon_count_traffic(void);

/* ---- lag.c: sessions that write wait when the storage cannot keep up */
extern void neon_limit_lag(void);
extern void neon_wait_for_storage(void);

/* ---- catalogs.c: what the server keeps is not the users' data */
struct LockStmt;
extern void neon_guard_catalogs(void);
extern void neon_check_locks(const struct LockStmt *statement);
extern void neon_check_schema_name(const Node *statement);

/* ---- roles.c: a project's owner manages roles, but none that reaches the host */
#define NEON_LOGICAL_ROLE	"neon_logical_replication"	/* as compute_ctl knows it */
#define NEON_SAFE_PATH		"pg_catalog, pg_temp"	/* a search path in which no user can put anything first */

typedef struct NeonIdentity
{
	Oid			user;
	int			context;		/* SECURITY_... flags */
} NeonIdentity;

extern bool neon_acts_as_owner(void);
extern bool neon_acts_as_superuser(void);
extern bool neon_is_logical_only(Oid role);
extern NeonIdentity neon_elevate(void);
extern void neon_end_elevation(NeonIdentity before);
extern bool neon_run_role_statement(const NeonUtility *call, Node *statement);

/* ---- replication.c, publications.c: an owner replicates logically */
extern void neon_guard_slot_functions(void);
extern void neon_check_walsender(const char *user);
extern void neon_check_replication_message(char type);
extern void neon_check_new_slot(void);
extern void neon_check_output_plugin(void);
extern bool neon_run_publication_statement(const NeonUtility *call, Node *statement);

/* ---- extensions.c, scripts.c: an owner installs the extensions of a list */
extern void neon_allow_extensions(void);
extern bool neon_run_extension_statement(const NeonUtility *call, Node *statement);
extern void neon_guard_scripts(void);
extern List *neon_end_script_guard(void);
extern Oid	neon_script_installer(void);
extern void neon_refuse_in_script(const char *what, const char *reason);

/* ---- cron.c: a job runs as the role that has scheduled it */
extern bool neon_cron_writes;	/* one of pg_cron's functions that write cron.job is running */
extern void *neon_wrap_cron(const char *name, void *function);

/* ---- foreign.c: a connection made for a user has none of the server's rights */
extern void neon_check_foreign_options(const Node *statement);
extern void neon_guard_local_logins(void);

/* ---- secrets.c: superusers' passwords stay out of the statistics */
extern void neon_hide_secrets(void);

#endif							/* NEON_H */
