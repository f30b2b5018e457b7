/*
 * Reads pages of relations at any LSN, in any thread: see timeline/thread_reads.py.
 *
 * Invariant: a page that is read here is the one that layers/read_path.py and reconstruct.py give.  Whatever is unusual (a layer
 * in the bucket, damage, a failed redo, forgotten history) is left to those, which also word the errors.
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

/* The read of a key that is no page of a relation. */
typedef struct ValueRead
{
	uint64_t	key_hi;
	uint64_t	key_lo;
	uint64_t	offset;			/* of the value in the caller's buffer */
	uint64_t	length;
	uint64_t	status;
} ValueRead;

/* What Python can do so that reads which were left succeed. */
typedef struct Obstacles
{
	const LayerSlot *closed;	/* open this layer */
	const RedoPool *no_helper;	/* start a redo helper there */
} Obstacles;

/* One thread's buffers. */
typedef struct Reader
{
	const Timeline *timeline;
	bool		remembers;		/* reconstructed pages go into the cache */
	const RedoPool *needs_helper;
	uint64_t	era;			/* whose records this pass applies */
	uint64_t	oldest_era;		/* that a read has needed */
	const Read *first;
	CacheEntry **bases;			/* for each read from "first" on, its page at the end of an earlier era; or NULL */
	uint32_t   *stored;			/* the same for its length, if it was copied as a file stores it; NULL: decompress all */
	EpochMember epoch;
	Snapshot	snapshot;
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

extern void reader_begin(Reader *reader, const Timeline *timeline, bool remembers);
extern void reader_end(Reader *reader);
extern bool reader_keeps(Reader *reader, uint64_t lsn);
extern void reader_read(Reader *reader, Read *reads, size_t count);

extern void timeline_read(const Timeline *timeline, Read *reads, size_t count, bool remembers, uint32_t *stored,
						  Obstacles *obstacles);
extern void timeline_read_values(const Timeline *timeline, ValueRead *reads, size_t count, uint64_t lsn, uint8_t *out,
								 size_t room, Obstacles *obstacles);
extern void timeline_remember(const Timeline *timeline, const Read *read, uint64_t first_lsn);

#endif
