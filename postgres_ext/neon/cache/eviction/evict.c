/*
 * evict.c
 *		One pass of eviction: the chunks that were used least recently become holes.
 *
 * Invariant: an absent block that is not dirty in shared buffers equals the
 * pageserver's page at the horizon, but for hints and for the transient state that is
 * saved of it (transient.c).  Three guards keep that:
 *
 * 1. A chunk goes only when its last write is before the horizon, and a page of it only
 *    when it is in WAL: some index builds log their pages only at the end.
 * 2. The chunk's stamp changes before its blocks become absent.  That voids pages of
 *    an older horizon in the read-ahead rings (ring.c).
 * 3. It changes again before the holes are punched.  That makes a reader repeat a read
 *    that may have got zeros (hydrate.c).
 *
 * Only main forks of logged relations are evicted, and never their block 0, which has
 * sequences and metapages.  A page of zeros becomes a hole and stays present.
 */
#include "cache/cache.h"

#include <dirent.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "access/gist.h"
#include "access/xlog.h"
#include "catalog/pg_tablespace_d.h"
#include "miscadmin.h"
#include "storage/bufpage.h"
#include "storage/fd.h"
#include "utils/timestamp.h"

#define REST_FACTOR		50		/* the search for a victim takes at most this part of the time */
#define CHUNK_BYTES		((off_t) NEON_CHUNK_BLOCKS * BLCKSZ)

typedef NeonCandidate Candidate;

typedef struct Candidates
{
	Candidate  *items;
	size_t		count,
				capacity;
} Candidates;

/* What is before the horizon. */
typedef struct Stored
{
	uint32		round;			/* the writes of all rounds up to this one */
	uint32		settled_round;	/* the ends of all transactions that wrote in rounds up to this one */
} Stored;

static void
add_chunks(Candidates *found, int directory, const char *name, NeonRelFile file, BlockNumber segment, off_t size)
{
	const NeonMapEntry *entry = neon_map_lookup(&file, MAIN_FORKNUM);
	int			fd = openat(directory, name, O_RDONLY | O_CLOEXEC);

	if (fd < 0)
		return;					/* dropped meanwhile */
	for (off_t at = segment == 0 ? BLCKSZ : 0; (at = lseek(fd, at, SEEK_DATA)) >= 0; at += CHUNK_BYTES - at % CHUNK_BYTES)
	{
		BlockNumber first = segment * RELSEG_SIZE + at / CHUNK_BYTES * NEON_CHUNK_BLOCKS;
		BlockNumber end = Min(first + NEON_CHUNK_BLOCKS, segment * RELSEG_SIZE + size / BLCKSZ);
		uint32		used = __atomic_load_n(&neon_chunk(&file, first)->used, __ATOMIC_ACQUIRE);
		uint32		present = 0;

		for (BlockNumber block = first; block < end; block++)
			present += !neon_block_absent(entry, block);
		if (found->count == found->capacity)
			found->items = repalloc_huge(found->items, (found->capacity *= 2) * sizeof(Candidate));
		found->items[found->count++] = (Candidate) {file, first, present, neon_clock() - used};
	}
	close(fd);
}

/*
 * The blocks that the relation files of one database take on the disk; with found, also their chunks that have data.
 * Adds those of maps and first pages to *fixed, a first page also if it is absent.
 */
static int64
scan_database(const char *path, Oid tablespace, Oid database, Candidates *found, int64 *fixed)
{
	DIR		   *directory = AllocateDir(path);
	struct dirent *item;
	int64		bytes = 0;

	if (directory == NULL && errno == ENOENT)
		return 0;
	while ((item = ReadDir(directory, path)) != NULL)
	{
		NeonRelFile file = {.backend = NEON_NO_BACKEND};
		struct stat status;
		char	   *rest;

		NeonRelNumber(file) = strtoul(item->d_name, &rest, 10);
		if (rest == item->d_name || fstatat(dirfd(directory), item->d_name, &status, 0) != 0)
			continue;
		bytes += (int64) status.st_blocks * 512;
		*fixed += *rest == '_' ? status.st_blocks * 512 / BLCKSZ : *rest == '\0' && status.st_blocks > 0;
		NeonSpcOid(file) = tablespace;
		NeonDbOid(file) = database;
		if (found != NULL && status.st_blocks > 0 && (*rest == '.' || (*rest == '\0' && status.st_size > BLCKSZ)))
			add_chunks(found, dirfd(directory), item->d_name, file, *rest == '.' ? strtoul(rest + 1, NULL, 10) : 0, status.st_size);
	}
	FreeDir(directory);
	return bytes / BLCKSZ;
}

static void
scan(Candidates *found)
{
	int64		counted = neon_cached_blocks();
	int64		fixed = 0;
	int64		blocks = scan_database("global", GLOBALTABLESPACE_OID, InvalidOid, found, &fixed);
	DIR		   *directory = AllocateDir("base");
	struct dirent *item;

	while ((item = ReadDir(directory, "base")) != NULL)
		if (atooid(item->d_name) != InvalidOid)
			blocks += scan_database(psprintf("base/%s", item->d_name), DEFAULTTABLESPACE_OID, atooid(item->d_name), found, &fixed);
	FreeDir(directory);
	neon_count_cached(blocks - counted);
	pg_atomic_write_u64(&neon_shared->fixed_blocks, fixed);
}

/* Correct the count of cached blocks, which knows nothing of dropped and truncated relations. */
void
neon_measure_cache(void)
{
	scan(NULL);
}

static void
punch(int fd, BlockNumber first, const bool *chosen)
{
	for (int from = 0, until; from < NEON_CHUNK_BLOCKS; from = until + 1)
	{
		for (until = from; until < NEON_CHUNK_BLOCKS && chosen[until];)
			until++;
		if (until > from && fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE,
									  (off_t) (first % RELSEG_SIZE + from) * BLCKSZ, (off_t) (until - from) * BLCKSZ) != 0)
			ereport(ERROR,
					(errcode_for_file_access(),
					 errmsg("could not free blocks of the local cache: %m"),
					 errhint("Keep computes on a file system that can punch holes, such as ext4 or XFS.")));
	}
}

/* What eviction does with the blocks of one chunk. */
typedef struct Choice
{
	bool		holes[NEON_CHUNK_BLOCKS];
	bool		absent[NEON_CHUNK_BLOCKS];	/* of those, all but the pages of zeros */
	NeonPacked *transient;		/* of each of those */
	bool		inspected;
	XLogRecPtr	newest_lsn;		/* of the inspected pages that become absent */
} Choice;

/*
 * Does WAL have the page?  is_new: the relation was created since the start, so only a page with a later LSN is in WAL.
 * The exception is a sorted GiST build before Postgres 17, which logs its pages after it has written them.  When the writer
 * has ended (is_settled), those are logged, or changed in shared buffers, or of an index that has failed.
 */
static bool
is_logged(char *page, bool is_new, bool is_settled)
{
	PageHeader	header = (PageHeader) page;

	if (header->pd_lower > header->pd_upper || header->pd_upper > header->pd_special || header->pd_special > BLCKSZ)
		return false;
	return !is_new || PageGetLSN(page) > neon_map->base_lsn || (is_settled && PageGetLSN(page) == GistBuildLSN);
}

/* A chunk that has only been fetched needs no look at its pages. */
static void
choose(Choice *choice, int fd, const char *name, const Candidate *chunk, uint32 written, const Stored *stored)
{
	static PGAlignedBlock pages[NEON_CHUNK_BLOCKS];
	static NeonPacked transient[NEON_CHUNK_BLOCKS];
	NeonMapEntry *entry = neon_map_lookup(&chunk->file, MAIN_FORKNUM);
	bool		is_new = entry == NULL || entry->state == NEON_ENTRY_NEW;
	ssize_t		bytes;

	*choice = (Choice) {.transient = transient,.inspected = written != 0 || is_new || entry->state == NEON_ENTRY_CUT};
	for (int i = 0; i < NEON_CHUNK_BLOCKS; i++)
		transient[i].size = 0;
	/* before the read: a block that is installed meanwhile would look like a page of zeros */
	for (int i = chunk->first == 0; i < NEON_CHUNK_BLOCKS; i++)
		choice->holes[i] = choice->absent[i] = !neon_block_absent(entry, chunk->first + i);
	if (!choice->inspected)
		return;
	bytes = pread(fd, pages, CHUNK_BYTES, (off_t) (chunk->first % RELSEG_SIZE) * BLCKSZ);
	neon_check_descriptor(fd, name);
	neon_note_running_transactions();
	for (int i = 0; i < NEON_CHUNK_BLOCKS; i++)
	{
		bool		is_here = choice->holes[i] && i < bytes / BLCKSZ;
		bool		is_empty = is_here && neon_page_is_zero(pages[i].data);

		choice->absent[i] = is_here && !is_empty && is_logged(pages[i].data, is_new, written <= stored->settled_round);
		choice->holes[i] = is_empty || choice->absent[i];
		if (!choice->absent[i])
			continue;
		choice->newest_lsn = Max(choice->newest_lsn, PageGetLSN(pages[i].data));
		neon_pack_transient(pages[i].data, &transient[i]);
	}
}

/* How many blocks became absent.  The caller holds the chunk's lock and the resize lock. */
static int
carry_out(Choice *choice, int fd, const Candidate *chunk, NeonMapEntry *entry, BlockNumber end)
{
	NeonChunk  *state = neon_chunk(&chunk->file, chunk->first);
	int			count = 0;

	Assert(LWLockHeldByMeInMode(NEON_RESIZE_LOCK, LW_EXCLUSIVE));
	Assert(LWLockHeldByMeInMode(neon_chunk_lock(state), LW_EXCLUSIVE));
	NeonEnsure(chunk->first % NEON_CHUNK_BLOCKS == 0 && !(chunk->first == 0 && choice->holes[0]));
	NeonEnsure(choice->inspected || state->written == 0);
	/* The pageserver would return an older page.  No PANIC, because the pages of an imported cluster can have any LSN. */
	if (choice->newest_lsn > neon_horizon())
	{
		elog(WARNING, "chunk at block %u of relation %u/%u is not evicted: it has LSN %X/%X, which is after the horizon",
			 chunk->first, entry->db, entry->rel, LSN_FORMAT_ARGS(choice->newest_lsn));
		Assert(false);
		return 0;
	}
	for (int i = 0; i < NEON_CHUNK_BLOCKS; i++)
		if (chunk->first + i >= end)
			choice->holes[i] = choice->absent[i] = false;
	if (!neon_save_transient(entry, chunk->first, choice->absent, choice->transient))
		return 0;
	__atomic_fetch_add(&state->stamp, 1, __ATOMIC_SEQ_CST);
	for (BlockNumber block = chunk->first; block < Min(end, chunk->first + NEON_CHUNK_BLOCKS); block++)
		if (choice->absent[block - chunk->first])
		{
			__atomic_fetch_and(&neon_entry_bitmap(entry)[block >> 3], (uint8) ~(1 << (block & 7)), __ATOMIC_SEQ_CST);
			NeonEnsure(neon_block_absent(entry, block));	/* or its hole would be read as a page of zeros */
			count++;
		}
	__atomic_fetch_add(&state->stamp, 1, __ATOMIC_SEQ_CST);
	/* one call for a sparse chunk, and not one for each page */
	for (int i = 0; count > 0 && i < NEON_CHUNK_BLOCKS; i++)
		choice->holes[i] |= neon_block_absent(entry, chunk->first + i);
	punch(fd, chunk->first, choice->holes);
	return count;
}

/* The round of the chunk's last write, when none of that round is under way any more. */
static uint32
last_write(NeonChunk *state)
{
	uint32		written;

	LWLockAcquire(neon_chunk_lock(state), LW_EXCLUSIVE);
	written = state->written;
	LWLockRelease(neon_chunk_lock(state));
	return written;
}

/* How many blocks became absent. */
static int
evict_chunk(const Candidate *chunk, const Stored *stored)
{
	char	   *path = NeonRelationPath(NeonDbOid(chunk->file), NeonSpcOid(chunk->file), NeonRelNumber(chunk->file),
									   NEON_NO_BACKEND, MAIN_FORKNUM);
	BlockNumber segment = chunk->first / RELSEG_SIZE;
	NeonChunk  *state = neon_chunk(&chunk->file, chunk->first);
	const uint32 *resizes = &neon_chunk(&chunk->file, 0)->stamp;
	uint32		resized = __atomic_load_n(resizes, __ATOMIC_SEQ_CST);
	uint32		written = last_write(state);
	char		name[MAXPGPATH],
				init_fork[MAXPGPATH];
	Choice		choice;
	struct stat status;
	NeonMapEntry *entry;
	int			fd,
				count = 0;

	snprintf(name, sizeof(name), segment == 0 ? "%s" : "%s.%u", path, segment);
	fd = written > stored->round ? -1 : OpenTransientFile(name, O_RDWR | PG_BINARY);
	snprintf(init_fork, sizeof(init_fork), "%s_init", path);
	pfree(path);
	if (fd < 0)
		return 0;
	if (stat(init_fork, &status) != 0 && errno == ENOENT)	/* not unlogged */
	{
		choose(&choice, fd, name, chunk, written, stored);	/* without a lock, because it takes long */
		LWLockAcquire(NEON_RESIZE_LOCK, LW_EXCLUSIVE);
		if (*resizes == resized && fstat(fd, &status) == 0 && status.st_nlink > 0 && status.st_size > 0 &&
			(entry = neon_map_add(&chunk->file)) != NULL)
		{
			BlockNumber end = segment * RELSEG_SIZE + status.st_size / BLCKSZ;

			if (neon_entry_cover(entry, Min(end, chunk->first + NEON_CHUNK_BLOCKS)))
			{
				LWLockAcquire(neon_chunk_lock(state), LW_EXCLUSIVE);
				if (state->written == written)
					count = carry_out(&choice, fd, chunk, entry, end);
				LWLockRelease(neon_chunk_lock(state));
			}
		}
		LWLockRelease(NEON_RESIZE_LOCK);
	}
	CloseTransientFile(fd);
	/* what has to stay is not looked at again before all else */
	neon_note_use(state);
	return count;
}

static int
compare_use(const void *a, const void *b)
{
	const Candidate *one = a,
			   *other = b;

	if (one->age != other->age)
		return one->age > other->age ? -1 : 1;
	return one->first < other->first ? -1 : one->first > other->first;
}

/* The least recently used first.  It also corrects the count of cached blocks. */
NeonCandidate *
neon_list_chunks(size_t *count)
{
	Candidates	found = {.capacity = 1024,.items = palloc(1024 * sizeof(Candidate))};

	scan(&found);
	qsort(found.items, found.count, sizeof(Candidate), compare_use);
	*count = found.count;
	return found.items;
}

/* In the worker, while nothing is evicted: the victim may have been read since. */
void
neon_refresh_victim(void)
{
	static TimestampTz due = 0;
	static uint64 seen_misses = 0;
	TimestampTz started = GetCurrentTimestamp();
	uint64		misses = pg_atomic_read_u64(&neon_map->counters[NEON_CACHE_MISSES]);
	NeonCandidate *chunks;
	size_t		count;

	if (neon_cache_has_room() || misses == seen_misses || started < due)
		return;
	chunks = neon_list_chunks(&count);
	neon_choose_victim(chunks, count);
	seen_misses = misses;
	due = started + REST_FACTOR * (GetCurrentTimestamp() - started);
}

/*
 * Evict until no more than goal() blocks are cached, or nothing else can go; how many
 * went.  The horizon moves only when the next chunk was written, or has settled, since it moved last.
 */
int64
neon_evict(int64 (*goal) (void))
{
	static Stored stored = {0};
	Candidate  *chunk;
	size_t		left;
	bool		moved = false;
	int64		evicted = 0,
				wanted;

	/* a primary that is starting cannot move the horizon behind the writes of an earlier server yet */
	if (!neon_is_standby && RecoveryInProgress())
		return 0;
	chunk = neon_list_chunks(&left);
	wanted = neon_cached_blocks() - goal();
	for (; left > 0 && evicted < wanted; chunk++, left--)
	{
		/* an earlier server on this directory may have written any chunk */
		bool		is_unsure = stored.round == 0 && neon_map->starts > 1;
		uint32		written = neon_chunk(&chunk->file, chunk->first)->written;
		bool		has_settled = written > stored.settled_round && written <= neon_settled_round();
		int			count;

		CHECK_FOR_INTERRUPTS();
		if (__atomic_load_n(&neon_map->difference.lsn, __ATOMIC_ACQUIRE) != 0)
			break;				/* see verify.c */
		if (!moved && neon_may_write_wal() && (is_unsure || written > stored.round || has_settled))
		{
			stored.settled_round = neon_settled_round();
			stored.round = neon_move_horizon();
			moved = true;
		}
		else if (is_unsure)
			break;
		count = evict_chunk(chunk, &stored);
		neon_count(NEON_PAGES_EVICTED, count);
		neon_count_cached(-count);
		evicted += count;
	}
	neon_choose_victim(chunk, left);
	return evicted;
}
