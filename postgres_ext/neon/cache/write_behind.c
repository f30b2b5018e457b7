/*
 * write_behind.c
 *		Start writeback of WAL and of sequentially written relations early.
 *
 * fsync=off also disables the server's *_flush_after settings.  A bulk write would
 * leave gigabytes of dirty pages, and while the kernel writes those at once, every
 * fsync on the same disk waits: on a shared host, those of other tenants' commits.
 *
 * Scattered writes are left alone, because the page cache absorbs their repetitions,
 * and so are the files of sorts and hashes, which mostly never reach the disk.
 */
#include "cache/cache.h"

#include <fcntl.h>

#include "utils/wait_event.h"

#define STRETCH_BYTES ((off_t) 2 << 20)
#define BEHIND_BYTES (4 * STRETCH_BYTES)	/* other processes write parts of the same run, each too few to count */
#define SEQUENTIAL_WRITES 32

/* Whether this write shows that the process is working through this stretch of the file.  True once for each visit. */
static bool
is_sequential(int fd, off_t stretch)
{
	static struct Visit
	{
		int			fd;
		off_t		stretch;
		uint32		writes;
	}			visits[13];
	struct Visit *visit = &visits[(uint64) (stretch + 5 * fd) % lengthof(visits)];

	if (visit->fd != fd || visit->stretch != stretch)
		*visit = (struct Visit) {fd, stretch, 0};
	return ++visit->writes == SEQUENTIAL_WRITES;
}

/* After each successful pwrite() of the server. */
void
neon_write_behind(int fd, off_t offset, size_t size)
{
	off_t		stretch = (offset + (off_t) size) / STRETCH_BYTES,
				end = stretch * STRETCH_BYTES,
				start = Max(0, Min(offset, end - BEHIND_BYTES));
	int			saved_errno = errno;

	/* Only a hint.  Without a flag that waits, it also leaves errors for writeback.c to collect. */
	if (*my_wait_event_info == WAIT_EVENT_WAL_WRITE ? offset < end :
		*my_wait_event_info == WAIT_EVENT_DATA_FILE_WRITE && end > 0 && is_sequential(fd, stretch))
		(void) sync_file_range(fd, start, end - start, SYNC_FILE_RANGE_WRITE);
	errno = saved_errno;
}
