/*
 * install.c
 *		Write fetched pages into the local file.  The map says that a block is present only after that.
 */
#include "cache/cache.h"

#include <fcntl.h>
#include <unistd.h>

#include "miscadmin.h"
#include "storage/fd.h"

/*
 * Write count consecutive pages at once; false when the disk has no room.  One
 * large write into a sparse file gives the page cache large folios; block by
 * block, later reads are slower.
 */
static bool
write_run(NeonMapEntry *entry, BlockNumber block, char *pages, uint32 count)
{
	char	   *path;
	char		name[MAXPGPATH];
	uint32		segment = block / RELSEG_SIZE;
	size_t		size = (size_t) count * BLCKSZ;
	off_t		offset = (off_t) (block % RELSEG_SIZE) * BLCKSZ;
	ssize_t		written;
	int			fd = -1;

	/* a block that is present may be newer than the fetched page */
	Assert(LWLockHeldByMeInMode(neon_entry_lock(entry, block), LW_EXCLUSIVE));
	for (uint32 i = 0; i < count; i++)
		NeonEnsure((neon_entry_bitmap(entry)[(block + i) >> 3] & 1 << ((block + i) & 7)) == 0);

	/* Opening the file costs as much as writing a page.  A session's own descriptors are current, because it gets invalidations. */
	if (OidIsValid(MyDatabaseId) && entry->db == MyDatabaseId)
		fd = neon_open_descriptor(smgropen((NeonLocator) {entry->spc, entry->db, entry->rel}, NEON_NO_BACKEND),
								  (ForkNumber) entry->fork, segment);
	if (fd >= 0 && pwrite(fd, pages, size, offset) == (ssize_t) size)
		return true;
	path = NeonRelationPath(entry->db, entry->spc, entry->rel, NEON_NO_BACKEND, (ForkNumber) entry->fork);
	if (segment == 0)
		strlcpy(name, path, sizeof(name));
	else
		snprintf(name, sizeof(name), "%s.%u", path, segment);
	pfree(path);
	fd = OpenTransientFile(name, O_RDWR | PG_BINARY);
	if (fd < 0)
		ereport(ERROR, (errcode_for_file_access(), errmsg("could not open file \"%s\": %m", name)));
	errno = 0;
	written = pwrite(fd, pages, size, offset);
	if (written != (ssize_t) size && errno != 0 && errno != ENOSPC && errno != EDQUOT)
		ereport(ERROR,
				(errcode_for_file_access(),
				 errmsg("could not write blocks %u to %u of file \"%s\": %m", block, block + count - 1, name)));
	CloseTransientFile(fd);
	return written == (ssize_t) size;
}

/*
 * Put pages that were requested under this stamp, in a row from block on, into the local
 * file, up to the first one that is there already.  Returns how many were put there.
 */
uint32
neon_install(NeonMapEntry *entry, BlockNumber block, char *pages, uint32 count, uint32 stamp)
{
	uint32		install = 0;
	LWLock	   *lock = neon_entry_lock(entry, block);

	NeonEnsure(count > 0 && (int) count == neon_in_chunk(block, count));
	Assert(entry->state != NEON_ENTRY_NO_FILE);
	LWLockAcquire(lock, LW_EXCLUSIVE);
	while (install < count && neon_block_absent(entry, block + install))
		install++;
	if (stamp != neon_entry_stamp(entry, block))
		install = 0;
	if (install > 0 && (neon_cache_is_short() || !write_run(entry, block, pages, install)))
		install = 0;
	for (uint32 i = 0; i < install; i++)
		neon_block_mark(entry, block + i);
	LWLockRelease(lock);
	if (install > 0)
	{
		neon_note_use(neon_chunk_at(entry->db, entry->rel, block));
		neon_count_cached(install);
		neon_count(NEON_INSTALLS, 1);
		neon_count(NEON_PAGES_INSTALLED, install);
	}
	return install;
}
