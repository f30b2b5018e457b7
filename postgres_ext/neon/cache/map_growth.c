/*
 * map_growth.c
 *		The block map learns of relations and blocks that are newer than the start.
 *
 * Those are present without the map, until they are to be evicted.  Only the cache
 * worker grows the map, by appending to its file: once a second table of entries,
 * and longer bitmaps as needed.  Nothing is ever moved or freed, so readers take no
 * lock.  New bits are set before anybody can see them.
 */
#include "cache/cache.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#define GROWTH_BYTES	(256 << 10)

static uint64 free_from = 0,	/* the unused end of the file */
			free_until = 0;

/* The offset of so many zero bytes; 0 when there is no room. */
static uint64
allocate(uint64 bytes)
{
	if (free_until - free_from < bytes)
	{
		int			fd = open(NEON_MAP_FILE, O_RDWR | O_CLOEXEC);
		struct stat status;
		uint64		more = TYPEALIGN(GROWTH_BYTES, bytes);
		bool		ok = fd >= 0 && fstat(fd, &status) == 0;
		uint64		end = ok ? TYPEALIGN(BLCKSZ, status.st_size) : 0;

		/* no hole: the first bit that is set in one on a full disk would kill the server */
		ok = ok && end + more <= neon_map->total_size + NEON_MAP_RESERVE && posix_fallocate(fd, end, more) == 0;
		if (fd >= 0)
			close(fd);
		if (!ok)
			return 0;
		free_from = end;
		free_until = end + more;
	}
	free_from += bytes;
	return free_from - bytes;
}

/* The entry of a main fork, added if it has none; NULL when there is no room.  The caller holds the resize lock. */
NeonMapEntry *
neon_map_add(const NeonRelFile *file)
{
	NeonMapEntry *entry = neon_map_lookup(file, MAIN_FORKNUM);
	uint64		table = neon_map->later_table;

	Assert(LWLockHeldByMeInMode(NEON_RESIZE_LOCK, LW_EXCLUSIVE));
	if (entry != NULL || neon_map->later_entries == NEON_LATER_ENTRIES_MAX)
		return entry;
	if (table == 0 && (table = allocate(NEON_LATER_SLOTS * sizeof(NeonMapEntry))) == 0)
		return NULL;
	__atomic_store_n(&neon_map->later_table, table, __ATOMIC_RELEASE);
	entry = (NeonMapEntry *) ((char *) neon_map + table) + neon_fork_hash(file, MAIN_FORKNUM) % NEON_LATER_HOMES;
	while (entry->state != NEON_ENTRY_EMPTY)
		entry++;
	NeonEnsure(entry + 1 < (NeonMapEntry *) ((char *) neon_map + table) + NEON_LATER_SLOTS);	/* searches must end */
	*entry = (NeonMapEntry) {.spc = NeonSpcOid(*file),.db = NeonDbOid(*file),.rel = NeonRelNumber(*file),.fork = MAIN_FORKNUM};
	__atomic_store_n(&entry->state, NEON_ENTRY_NEW, __ATOMIC_RELEASE);
	neon_map->later_entries++;
	return entry;
}

/* A bitmap that was added here has its capacity in the word before it. */
static uint64
capacity_of(const NeonMapEntry *entry)
{
	return entry->bitmap_offset > neon_map->total_size ? ((uint64 *) neon_entry_bitmap(entry))[-1] : entry->base_nblocks;
}

static bool
move_bitmap(NeonMapEntry *entry, uint64 capacity)
{
	uint64		offset = allocate(sizeof(uint64) + capacity / 8);

	if (offset == 0)
		return false;
	*(uint64 *) ((char *) neon_map + offset) = capacity;
	offset += sizeof(uint64);
	/* every process that sets a bit holds one of these */
	for (int i = 0; i < NEON_LOCKS; i++)
		LWLockAcquire(&neon_locks[i].lock, LW_EXCLUSIVE);
	memcpy((char *) neon_map + offset, neon_entry_bitmap(entry), ((uint64) entry->base_nblocks + 7) / 8);
	__atomic_store_n(&entry->bitmap_offset, offset, __ATOMIC_RELEASE);
	for (int i = NEON_LOCKS; i-- > 0;)
		LWLockRelease(&neon_locks[i].lock);
	return true;
}

/* Let the entry cover so many blocks of its file; false when there is no room.  The caller holds the resize lock only. */
bool
neon_entry_cover(NeonMapEntry *entry, BlockNumber nblocks)
{
	Assert(LWLockHeldByMeInMode(NEON_RESIZE_LOCK, LW_EXCLUSIVE));
	if (nblocks <= entry->base_nblocks)
		return true;
	if (nblocks > capacity_of(entry) && !move_bitmap(entry, TYPEALIGN(NEON_CHUNK_BLOCKS, 2 * (uint64) nblocks)))
		return false;
	NeonEnsure(nblocks <= capacity_of(entry));
	for (BlockNumber block = entry->base_nblocks; block < nblocks; block++)
		__atomic_fetch_or(&neon_entry_bitmap(entry)[block >> 3], (uint8) (1 << (block & 7)), __ATOMIC_RELAXED);
	__atomic_store_n(&entry->base_nblocks, nblocks, __ATOMIC_RELEASE);
	return true;
}
