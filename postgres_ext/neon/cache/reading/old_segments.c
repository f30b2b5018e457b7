/*
 * old_segments.c
 *		Old segments of pg_xact, pg_multixact and pg_commit_ts are fetched when the
 *		server first opens them.
 *
 * An old database has gigabytes of them, which would delay every start.  So
 * compute_ctl puts an empty file that nobody may open in the place of each full
 * segment before the current one.  The server lists and removes these like any
 * other, and without this code fails to open them instead of reading zeros.
 *
 * The pageserver leaves out only segments that cannot change any more
 * (page_service/lazy_slrus.py).  So the server only reads them, and never in a
 * critical section.  It does hold the lock of an SLRU buffer, and others who need
 * the same page cannot be interrupted while they wait for it.  To keep that rare,
 * the background worker soon fetches the remaining segments of pg_xact, without any
 * lock.  It leaves the other SLRUs alone, which are far larger and seldom read.
 *
 * An ERROR here leaves the buffer marked as being read; SimpleLruWaitIO() expects
 * that, and frees it.
 */
#include "cache/cache.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/file_perm.h"
#include "miscadmin.h"
#include "postmaster/interrupt.h"
#include "storage/latch.h"
#include "utils/timestamp.h"

#define WAIT_SLICE_MS	100
#define XACT_SEGMENTS	4096
#define XACT			0

/* By the number of each kind in the page protocol. */
static const char *const directories[] = {"pg_xact/", "pg_multixact/members/", "pg_multixact/offsets/", "pg_commit_ts/"};

static bool
parse_segment_path(const char *path, uint8 *kind, uint32 *segment)
{
	unsigned long number;
	char		rest;

	for (*kind = 0; *kind < lengthof(directories); (*kind)++)
	{
		size_t		length = strlen(directories[*kind]);

		if (strncmp(path, directories[*kind], length) == 0)
			return sscanf(path + length, "%15lX%c", &number, &rest) == 1 && (*segment = (uint32) number) == number;
	}
	return false;
}

static bool
is_placeholder(const char *path)
{
	struct stat status;

	return lstat(path, &status) == 0 && status.st_mode == S_IFREG && status.st_size == 0;
}

static bool
is_interrupted(void)
{
	return (QueryCancelPending && QueryCancelHoldoffCount == 0) || ProcDiePending || ShutdownRequestPending;
}

/* One attempt.  False when the connection was lost, or is given up with its answer still to come. */
static bool
request_segment(uint8 kind, uint32 segment, NeonPageResponse *response)
{
	TimestampTz started = GetCurrentTimestamp();
	int			timeout_ms = neon_pageserver_response_disconnect_timeout;
	NeonReceived what;

	neon_abandon_prefetches();
	if (!(neon_pagestream_connected() || neon_pagestream_connect()) || !neon_pagestream_request_segment(kind, segment) ||
		!neon_pagestream_flush())
		return false;
	while ((what = neon_pagestream_receive(response)) == NEON_RECEIVED_NOTHING && !is_interrupted() &&
		   !(timeout_ms > 0 && TimestampDifferenceExceeds(started, GetCurrentTimestamp(), timeout_ms)))
		neon_pagestream_wait(WAIT_SLICE_MS);
	if (what == NEON_RECEIVED_RESPONSE && response->request_id == NEON_SEGMENT_REQUEST &&
		(response->error != NULL || (response->is_segment && response->fork == kind && response->block == segment)))
		return true;
	neon_pagestream_disconnect();
	return false;
}

/* The content of the segment, valid until the next use of the page stream.  NULL after an interrupt, or a report at this level. */
static const char *
fetch_segment(uint8 kind, uint32 segment, int level)
{
	TimestampTz deadline = 0;
	NeonPageResponse response;
	const char *problem;

	for (int attempts = 0;; attempts++)
	{
		if (is_interrupted())
			return NULL;
		if (request_segment(kind, segment, &response))
		{
			if (response.error == NULL)
				return response.page;
			problem = response.error;
			break;
		}
		neon_count(NEON_RECONNECTS, 1);
		problem = neon_pagestream_error();
		/* a connection that was idle may simply be gone: the first new attempt is at once */
		if (attempts == 0)
			deadline = TimestampTzPlusMilliseconds(GetCurrentTimestamp(), neon_pageserver_retry_timeout);
		else if (GetCurrentTimestamp() >= deadline || attempts > neon_max_reconnect_attempts)
			break;
		else
			neon_wait_on_latch(Min(5L << Min(attempts, 8), 1000), NEON_WAIT_PAGESERVER_RETRY);
	}
	ereport(level,
			(errcode(ERRCODE_CONNECTION_FAILURE),
			 errmsg("could not read \"%s%04X\" from pageserver %s", directories[kind], segment, neon_pagestream_peer()),
			 errdetail("Last failure: %s.", problem),
			 errhint("Retry the statement when the pageserver is reachable again.")));
	return NULL;
}

/* The statement ends in any case, so let it end with the error of its cancellation or termination, in spite of the lock. */
static void
raise_interrupt(void)
{
	uint32		held = InterruptHoldoffCount;

	InterruptHoldoffCount = 0;
	CHECK_FOR_INTERRUPTS();
	InterruptHoldoffCount = held;
	errno = ECANCELED;
}

/* Put the segment in the place of its placeholder, unless another process has done so or removed it.  False with errno. */
static bool
install_segment(const char *path, const char *content)
{
	char		staged[32];
	int			fd;
	bool		ok;
	int			save_errno;

	snprintf(staged, sizeof(staged), "neon.xact.%d", MyProcPid);
	fd = open(staged, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, pg_file_create_mode);
	if (fd < 0)
		return false;
	errno = ENOSPC;				/* for a short write */
	ok = write(fd, content, NEON_SEGMENT_BYTES) == NEON_SEGMENT_BYTES && (!is_placeholder(path) || rename(staged, path) == 0);
	save_errno = errno;
	close(fd);
	unlink(staged);
	errno = save_errno;
	return ok;
}

static int
neon_open(const char *path, int flags,...)
{
	mode_t		mode = 0;
	uint8		kind;
	uint32		segment;
	const char *content;
	int			fd;

	if ((flags & O_CREAT) != 0 || (flags & O_TMPFILE) == O_TMPFILE)
	{
		va_list		arguments;

		va_start(arguments, flags);
		mode = va_arg(arguments, mode_t);
		va_end(arguments);
	}
	fd = open(path, flags, mode);
	if (fd >= 0 || errno != EACCES)
		return fd;
	if (IsUnderPostmaster && CritSectionCount == 0 && parse_segment_path(path, &kind, &segment) && is_placeholder(path))
	{
		if ((content = fetch_segment(kind, segment, ERROR)) == NULL)
			raise_interrupt();
		if (content == NULL || !install_segment(path, content))
			return -1;
	}
	return open(path, flags, mode); /* also when another process has fetched it meanwhile */
}

/* For the worker: fetch all segments of pg_xact that are still absent; false when one failed, or the server stops. */
bool
neon_fetch_all_xact(void)
{
	bool		ok = true;

	for (uint32 segment = 0; ok && segment < XACT_SEGMENTS; segment++)
	{
		char		path[16];
		const char *content;

		snprintf(path, sizeof(path), "%s%04X", directories[XACT], segment);
		if (!is_placeholder(path))
			continue;
		ok = (content = fetch_segment(XACT, segment, LOG)) != NULL;
		if (ok && !(ok = install_segment(path, content)))
			ereport(LOG, (errcode_for_file_access(), errmsg("could not write file \"%s\": %m", path)));
	}
	neon_pagestream_disconnect();
	return ok;
}

void
neon_fetch_segments_on_demand(void)
{
	neon_replace_import(open, neon_open, "open");
}
