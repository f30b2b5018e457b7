/*
 * block_map.h
 *		The layout of the block map, and the locks and stamps of its chunks.
 */
#ifndef NEON_BLOCK_MAP_H
#define NEON_BLOCK_MAP_H

#include "base/base.h"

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
	NEON_PAGES_VERIFIED,		/* found equal to the pageserver's */
	NEON_ROUND_TRIPS,			/* that a process has made one after the other */
	NEON_CACHE_HITS,			/* reads, of blocks that were not in shared buffers */
	NEON_CACHE_MISSES,
	NEON_CAPACITY_BLOCKS,		/* not a sum: how many the cache keeps */
	NEON_COUNTERS = 16
} NeonCounter;

/* The page that verify.c has found to differ on the pageserver. */
typedef struct NeonDifference
{
	uint32		spc;
	uint32		db;
	uint32		rel;
	uint32		block;
	uint64		lsn;			/* 0: none */
} NeonDifference;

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
	uint32		unused;
	uint32		starts;			/* of a server on this directory */
	NeonDifference difference;
	uint8		working_set[2][1024];	/* HyperLogLog of the blocks read in this period and the last one */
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
/* Eviction holds it exclusively; creation, truncation and removal of a file share it.  It comes before a chunk's lock. */
#define NEON_RESIZE_LOCK	(&neon_locks[NEON_LOCKS].lock)

/* Found by a hash of file and block, so it needs no entry.  Chunks that share one are evicted later than they could be. */
typedef struct NeonChunk
{
	uint32		stamp;			/* changes with each eviction; that of a file's first chunk also with each resize */
	uint32		written;		/* the round of the last write; 0: none */
	uint32		used;			/* neon_clock() at the last read or write */
	uint32		saved;			/* the round in which transient state was last saved; 0: none */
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

/* It advances with misses and new blocks, so it orders uses finely when that matters.  It wraps around. */
#define NEON_CLOCK_BLOCKS	16

static inline uint32
neon_clock(void)
{
	return (uint32) (pg_atomic_read_u64(&neon_shared->ticks) / NEON_CLOCK_BLOCKS);
}

static inline void
neon_tick(int blocks)
{
	pg_atomic_fetch_add_u64(&neon_shared->ticks, blocks);
}

static inline void
neon_note_use(NeonChunk *chunk)
{
	uint32		now = neon_clock();

	if (chunk->used != now)
		chunk->used = now;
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

static inline uint64
neon_block_hash(Oid db, uint32 rel, BlockNumber block)
{
	uint64		hash = ((uint64) (db * 0x85EBCA6Bu ^ rel) << 32 | block) * UINT64CONST(0x9E3779B97F4A7C15);

	hash = (hash ^ hash >> 32) * UINT64CONST(0xD6E8FEB86659FD93);
	return hash ^ hash >> 32;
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
	Assert(LWLockHeldByMe(neon_entry_lock(entry, block)));
	byte = &neon_entry_bitmap(entry)[block >> 3];
	if (!(__atomic_load_n(byte, __ATOMIC_RELAXED) & bit))
		__atomic_fetch_or(byte, bit, __ATOMIC_RELEASE);
}

#endif							/* NEON_BLOCK_MAP_H */
