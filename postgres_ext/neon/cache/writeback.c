/*
 * writeback.c
 *		No block is used from a file of which the kernel has lost a write.
 *
 * When writeback fails, Linux marks the page clean and may evict it.  The next
 * read then succeeds with the old bytes, or with zeros.  The error is recorded
 * in the inode before that, but only the calls that sync a file report it, and
 * this server runs with fsync=off.  WAL made from such a block would corrupt the
 * timeline, so the server stops instead: the next start has no local files.
 *
 * neon_services/compute_host/writeback.py covers the files that md.c does not read.
 */
#include "cache/cache.h"

#include <fcntl.h>

#include "storage/fd.h"

/* Private to md.c, and the same in every supported major. */
struct _MdfdVec
{
	File		mdfd_vfd;
	BlockNumber mdfd_segno;
};

/* The descriptor that md.c has open for a segment, until the next call into fd.c; or -1. */
int
neon_open_descriptor(SMgrRelation reln, ForkNumber fork, BlockNumber segment)
{
	if ((int) segment >= reln->md_num_open_segs[fork] || reln->md_seg_fds[fork][segment].mdfd_segno != segment)
		return -1;
	return FileGetRawDesc(reln->md_seg_fds[fork][segment].mdfd_vfd);
}

/* To be called right after a read from this segment. */
void
neon_check_descriptor(int fd, const char *name)
{
	/*
	 * Waiting for a range behind the end of a segment starts no I/O and waits
	 * for none, but reports the errors of the whole file.  ENOSYS comes from
	 * emulated kernels, which have nothing to report.
	 */
	if (sync_file_range(fd, (off_t) RELSEG_SIZE * BLCKSZ, 1, SYNC_FILE_RANGE_WAIT_BEFORE) != 0 &&
		errno != ENOSYS)
	{
		pg_atomic_write_u32(&neon_shared->writeback_failed, 1);
		ereport(PANIC,
				(errcode_for_file_access(),
				 errmsg("writeback of file \"%s\" failed: %m", name),
				 errhint("Check the disk of this host. The next start has every acknowledged commit.")));
	}

	/* A descriptor that was opened after another process got the error does not get it. */
	if (pg_atomic_read_u32(&neon_shared->writeback_failed))
		ereport(PANIC, (errcode(ERRCODE_IO_ERROR), errmsg("writeback of a local file failed in another process")));
}

/* To be called right after md.c has read these blocks, while their segments are open. */
void
neon_check_writeback(SMgrRelation reln, ForkNumber fork, BlockNumber block, BlockNumber nblocks)
{
	for (BlockNumber segment = block / RELSEG_SIZE; segment <= (block + nblocks - 1) / RELSEG_SIZE; segment++)
	{
		File		file;

		if ((int) segment >= reln->md_num_open_segs[fork] || reln->md_seg_fds[fork][segment].mdfd_segno != segment)
			elog(PANIC, "segment %u is not open after a read: this library does not match the server", segment);
		file = reln->md_seg_fds[fork][segment].mdfd_vfd;
		neon_check_descriptor(FileGetRawDesc(file), FilePathName(file));
	}
}
