/*
 * archive.c
 *		WAL archiving continues across computes, and gets only WAL that a quorum has.
 *
 * The queue of the archiver is a directory, which is lost with the compute.  So
 * the first segment that is not archived is logged in the WAL, and the next start
 * fetches and queues the segments from there (compute/datadir/archive_queue.py).
 *
 * After a crash, WAL that no quorum had is replaced under the same file name.
 * So the archiver sees a segment only when a quorum has all of it.
 */
#include "commit/commit.h"

#include <dirent.h>
#include <unistd.h>

#include "access/xlog.h"
#include "access/xlog_internal.h"
#include "access/xloginsert.h"
#include "miscadmin.h"
#include "storage/fd.h"

#define ARCHIVE_FILE	"neon.archive"	/* a segment number; 0: archiving was turned off; no file: the log must stay as it is */

static XLogSegNo first_unarchived = 0;

static void
log_position(void)
{
	char		text[32];
	int			length = first_unarchived == 0 ? 0 : snprintf(text, sizeof(text), UINT64_FORMAT, first_unarchived);

	neon_begin_file_message(ARCHIVE_FILE, length);
	if (length > 0)
		XLogRegisterData(text, length);
	XLogFlush(neon_end_message());
}

/* In the background worker of a primary.  True when it has to call neon_follow_archiver() from now on. */
bool
neon_begin_archiving(void)
{
	FILE	   *file = AllocateFile(ARCHIVE_FILE, PG_BINARY_R);

	if (file == NULL)
		return false;
	if (fscanf(file, UINT64_FORMAT, &first_unarchived) != 1)
		ereport(FATAL, (errmsg("could not read file \"%s\"", ARCHIVE_FILE)));
	FreeFile(file);
	if (first_unarchived == 0 || XLogArchivingActive())
		log_position();
	if (first_unarchived != 0 && XLogArchivingActive())
		return true;
	/* turned off, or left out of this start with other settings that failed */
	if (unlink(ARCHIVE_FILE) != 0)
		ereport(FATAL, (errcode_for_file_access(), errmsg("could not remove file \"%s\": %m", ARCHIVE_FILE)));
	return false;
}

void
neon_follow_archiver(void)
{
	TimeLineID	timeline;
	XLogSegNo	before = first_unarchived,
				open_segment;

	/* the server queues a segment before it moves this position past it */
	XLByteToSeg(GetFlushRecPtr(&timeline), open_segment, wal_segment_size);
	for (; first_unarchived < open_segment; first_unarchived++)
	{
		char		name[MAXFNAMELEN];
		char		path[MAXPGPATH];

		XLogFileName(name, timeline, first_unarchived, wal_segment_size);
		StatusFilePath(path, name, ".ready");
		if (access(path, F_OK) == 0 || errno != ENOENT)
			break;
	}
	if (first_unarchived != before)
		log_position();
}

static struct dirent *
neon_readdir(DIR *directory)
{
	struct dirent *entry = readdir(directory);

	if (entry != NULL && MyBackendType == B_ARCHIVER && strspn(entry->d_name, "0123456789ABCDEF") == XLOG_FNAME_LEN &&
		strcmp(entry->d_name + XLOG_FNAME_LEN, ".ready") == 0)
	{
		TimeLineID	timeline;
		XLogSegNo	segment;

		XLogFromFileName(entry->d_name, &timeline, &segment, wal_segment_size);
		neon_wait_for_quorum((segment + 1) * wal_segment_size);
	}
	return entry;
}

void
neon_guard_archiver(void)
{
	if (XLogArchivingActive())
		neon_replace_import(readdir, neon_readdir, "readdir");
}
