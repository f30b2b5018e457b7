/*
 * Reads pages of relations, and the histories of any keys, at any LSN and in any thread: see read/thread_reads.py.
 *
 * Invariant: what is read here is what simulation/page_search.py finds.  A read that lacks something (an open layer, a block in the bucket,
 * a redo helper, an ancestor's WAL) is left, and the call says what it lacks.  A page whose records a thread cannot apply is
 * left, too; Python then asks for its history.
 */
#ifndef NEON_READER_H
#define NEON_READER_H

#include "epochs.h"
#include "redo_pool.h"
#include "search.h"

#define SIZE_BLOCK UINT32_C(0xFFFFFFFF) /* the key of a fork's size */

enum ReadStatus
{
	READ_LEFT, READ_DONE, READ_MISSING
};

typedef struct Read
{
	uint64_t	key_hi;
	uint64_t	key_lo;
	uint64_t	lsn;
	uint8_t    *out;			/* for a page, or for 4 bytes if the key is that of a size */
	uint64_t	status;
} Read;

/* The read of the history of any key.  Its values come to the caller's buffer, oldest first, and a HistoryRow for each. */
typedef struct HistoryRead
{
	uint64_t	key_hi;
	uint64_t	key_lo;
	uint64_t	inherited;		/* a branch has its ancestor's value */
	uint64_t	offset;			/* of the values */
	uint64_t	bytes;
	uint64_t	rows_offset;
	uint64_t	rows;			/* 0: the history is one image */
	uint64_t	status;
} HistoryRead;

typedef struct HistoryRow
{
	uint64_t	lsn;
	uint32_t	length;
	uint32_t	kind;
} HistoryRow;

/* What Python gives to a call and keeps alive, and what it hears that the call lacked: see read/pinned_read.py. */
typedef struct Call
{
	Snapshot	snapshot;		/* it has the history at the LSN of the reads */
	Supply		supply;
	const RedoPool *no_helper;	/* start a redo helper there */
} Call;

/* One thread's buffers. */
typedef struct Reader
{
	const Timeline *timeline;
	bool		remembers;		/* reconstructed pages go into the cache */
	Call	   *call;			/* NULL: the thread takes its own snapshots, and asks for nothing */
	uint64_t	era;			/* whose records this pass applies */
	uint64_t	oldest_era;		/* that a read has needed */
	const Read *first;
	CacheEntry **bases;			/* for each read from "first" on, its page at the end of an earlier era; or NULL */
	uint32_t   *stored;			/* the same for its length, if it was copied as a file stores it; NULL: decompress all */
	EpochMember epoch;
	Snapshot   *snapshot;		/* the call's, or this one: */
	Snapshot	own;
	const View *views[LEVELS_MAX];
	FileReader	files;
	History		history;
	uint8_t    *frame;			/* for a redo helper */
	size_t		frame_bytes;
	size_t		frame_capacity;
	uint32_t	waiting;		/* reads that have a request in the frame */
	Read	   *reads[REDO_FRAME_PAGES];
	uint64_t	first_lsns[REDO_FRAME_PAGES];
	bool		unfinished[REDO_FRAME_PAGES];	/* a later era has records, too */
} Reader;

extern void reader_begin(Reader *reader, const Timeline *timeline, Call *call, bool remembers);
extern void reader_end(Reader *reader);
extern bool reader_keeps(Reader *reader, uint64_t lsn);
extern bool reader_copy_row(Reader *reader, const Row *row, uint8_t *out);
extern void reader_read(Reader *reader, Read *reads, size_t count);

extern void timeline_read(const Timeline *timeline, Call *call, Read *reads, size_t count, bool remembers, uint32_t *stored);
extern size_t timeline_read_histories(const Timeline *timeline, Call *call, HistoryRead *reads, size_t count, uint64_t lsn,
									  uint8_t *out, size_t room);
extern void timeline_remember(const Timeline *timeline, const Read *read, uint64_t first_lsn);

#endif
