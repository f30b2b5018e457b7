/*
 * file_message.c
 *		Say in the WAL what a small file holds, for the next compute (protocols/aux_files.py).
 *
 * It is a logical message of database 0, which no SQL session can write.  It is no
 * reason for anybody to write more WAL: an idle server stays idle.
 */
#include "commit/commit.h"

#include "access/xlog.h"
#include "access/xloginsert.h"
#include "replication/message.h"

/* XLogInsert() reads them */
static xl_logical_message message;
static char prefix[MAXPGPATH];

/* The caller then registers so many bytes of content. */
void
neon_begin_message(const char *kind, const char *name, size_t size)
{
	message.dbId = InvalidOid;
	message.prefix_size = snprintf(prefix, sizeof(prefix), "%s%s", kind, name) + 1;
	message.message_size = size;
	Assert(message.prefix_size <= sizeof(prefix));
	XLogBeginInsert();
	XLogRegisterData((char *) &message, SizeOfLogicalMessage);
	XLogRegisterData(prefix, message.prefix_size);
}

/* With no content, the file is gone. */
void
neon_begin_file_message(const char *path, size_t size)
{
	neon_begin_message("neon-file:", path, size);
}

XLogRecPtr
neon_end_message(void)
{
	XLogSetRecordFlags(XLOG_MARK_UNIMPORTANT);
	return XLogInsert(RM_LOGICALMSG_ID, XLOG_LOGICAL_MESSAGE);
}
