/* For LD_PRELOAD: a disk on which each sync takes SYNC_DELAY_US, however many run at once.  Nothing becomes durable. */
#include <sys/uio.h>
#include <unistd.h>

ssize_t
pwritev64v2(int fd, const struct iovec *pieces, int count, off64_t offset, int flags)
{
	if (flags & RWF_DSYNC)
		usleep(SYNC_DELAY_US);
	return pwritev(fd, pieces, count, offset);
}

ssize_t		pwritev2(int, const struct iovec *, int, off_t, int) __attribute__((alias("pwritev64v2")));

int
fsync(int fd)
{
	(void) fd;
	return usleep(SYNC_DELAY_US);
}

int			fdatasync(int) __attribute__((alias("fsync")));
