#include "reader.h"

#include <string.h>

#define FRAME_BYTES (1 << 20)	/* a frame takes no further request once it is this large */
#define CHEAP_RECORDS 4			/* inline redo of so many costs little more than caching the page */
#define LOADED_RECORDS 8
#define VALUES_AHEAD 32			/* blocks that one read of a file takes along in a run of keys */

static Key
key_of(const Read *read)
{
	return make_key(read->key_hi, read->key_lo);
}

static uint32_t
length_of(const Read *read)
{
	return (uint32_t) read->key_lo == SIZE_BLOCK ? 4 : PAGE_BYTES;
}

static bool
is_compaction(const Reader *reader)
{
	return reader->stored != NULL;
}

void
reader_begin(Reader *reader, const Timeline *timeline, bool remembers)
{
	*reader = (Reader) {.timeline = timeline,.remembers = remembers,.files.blocks = timeline->blocks};
	epoch_join(&reader->epoch);
}

void
reader_end(Reader *reader)
{
	epoch_resign(&reader->epoch);
	file_reader_end(&reader->files);
	free(reader->history.rows);
	free(reader->frame);
}

bool
reader_keeps(Reader *reader, uint64_t lsn)
{
	bool		keeps;

	epoch_enter(&reader->epoch);
	keeps = snapshot_take(&reader->snapshot, reader->timeline) && snapshot_keeps(&reader->snapshot, lsn);
	epoch_leave(&reader->epoch);
	return keeps;
}

/* A copy of what a read has so far, which is its value between these LSNs; or NULL. */
static CacheEntry *
copy_value(const Timeline *timeline, const Read *read, uint64_t first_lsn, uint64_t last_lsn)
{
	CacheEntry *entry = cache_entry_new(timeline->number, key_of(read), length_of(read));

	if (entry == NULL)
		return NULL;
	entry->first_lsn = first_lsn;
	entry->last_lsn = last_lsn;
	memcpy(entry->data, read->out, entry->size);
	return entry;
}

/* Cache the value of a finished read.  It has not changed since "first_lsn". */
void
timeline_remember(const Timeline *timeline, const Read *read, uint64_t first_lsn)
{
	CacheEntry *entry = copy_value(timeline, read, first_lsn, read->lsn);

	if (entry == NULL)
		return;
	cache_put(timeline->values, entry);
	cache_release(entry);
}

static bool
copy_row(Reader *reader, const Row *row, uint8_t *out)
{
	if (row->file != NULL)
		return layer_file_copy(&reader->files, row, out);
	memcpy(out, (const void *) (uintptr_t) row->place, row->length);
	return true;
}

static bool
copy_image(Reader *reader, const Row *row, Read *read)
{
	if (row->length != length_of(read))
		return false;
	reader->files.single_pass = false;
	if (reader->stored != NULL && (reader->stored[read - reader->first] = layer_file_copy_stored(&reader->files, row, read->out)) != 0)
		return true;
	return copy_row(reader, row, read->out);
}

/* Room at the end of the frame, or NULL. */
static uint8_t *
frame_room(Reader *reader, size_t bytes)
{
	if (reader->frame_bytes + bytes > reader->frame_capacity)
	{
		size_t		capacity = reader->frame_bytes + bytes + reader->frame_capacity;
		uint8_t    *frame = realloc(reader->frame, capacity);

		if (frame == NULL)
			return NULL;
		reader->frame = frame;
		reader->frame_capacity = capacity;
	}
	return reader->frame + reader->frame_bytes;
}

static RedoPool *
redo_of(const Reader *reader)
{
	return reader->era < reader->timeline->era ? reader->timeline->older_redo[reader->era] : reader->timeline->redo;
}

/*
 * Apply the history's oldest era inline, or add it to the frame.  "base" is the page that its oldest row changes, unless that row
 * is a base itself.
 */
static void
request_redo(Reader *reader, Read *read, const CacheEntry *base)
{
	const History *history = &reader->history;
	const Row  *oldest = &history->rows[history->count - 1];
	bool		from_image = oldest->kind == KIND_IMAGE;
	size_t		bytes = sizeof(RedoRequest) + (base ? PAGE_BYTES : 0) + history->bytes;
	RedoRequest request = {
		.spc = (uint16_t) (read->key_hi >> 40),.db = (uint32_t) (read->key_hi >> 8),.rel = (uint32_t) (key_of(read) >> 40),
		.block = (uint32_t) read->key_lo,.fork = (uint8_t) (read->key_lo >> 32),.has_base = base || from_image,
		.records = history->count - history->later_rows - from_image,.record_bytes = (uint32_t) history->bytes - (from_image ? PAGE_BYTES : 0)
	};
	uint8_t    *at,
			   *body;

	if (history->era < reader->oldest_era)
		reader->oldest_era = history->era;
	if (history->era != reader->era)
		return;
	for (uint32_t i = 0; i < history->later_rows; i++)
	{
		bytes -= history->rows[i].length;
		request.record_bytes -= history->rows[i].length;
	}
	if (length_of(read) != PAGE_BYTES || (from_image && oldest->length != PAGE_BYTES) || request.record_bytes % 8 != 0 ||
		redo_of(reader) == NULL)
		return;
	if ((at = frame_room(reader, bytes)) == NULL)
		return;
	/* the records of a page that was loaded in bulk fill their block, which only the next page may need again */
	reader->files.single_pass = is_compaction(reader) ||
		(!request.has_base && request.record_bytes >= PAGE_BYTES / 2 && request.records <= LOADED_RECORDS);
	at = body = mempcpy(at, &request, sizeof(request));
	if (base != NULL)
		at = mempcpy(at, base->data, PAGE_BYTES);
	for (uint32_t i = history->count; i-- > history->later_rows; at += history->rows[i].length)
		if (!copy_row(reader, &history->rows[i], at))
			return;
	if (history->later_rows == 0 && redo_pool_apply_inline(redo_of(reader), &request, body, read->out))
	{
		read->status = READ_DONE;
		if (reader->remembers && request.records > CHEAP_RECORDS)
			timeline_remember(reader->timeline, read, history->newest_lsn);
		return;
	}
	if (reader->waiting == 0 && !redo_pool_has_helper(redo_of(reader)))
	{
		reader->needs_helper = redo_of(reader);
		return;
	}
	reader->frame_bytes += bytes;
	reader->unfinished[reader->waiting] = history->later_rows > 0;
	reader->first_lsns[reader->waiting] = history->later_rows > 0 ? history->era_last_lsn : history->newest_lsn;
	reader->reads[reader->waiting++] = read;
}

/* Finish a read, or request its redo, or leave it.  "cached" is its value at this or an earlier LSN, or NULL. */
static void
begin_read(Reader *reader, Read *read, const CacheEntry *cached)
{
	History    *history = &reader->history;
	Found		found = snapshot_search(&reader->snapshot, &reader->files, key_of(read), cached ? cached->last_lsn + 1 : 0,
										read->lsn, history);
	const Row  *oldest = history->count ? &history->rows[history->count - 1] : NULL;

	if (found == FOUND_FAILURE)
		return;
	if (oldest == NULL && cached != NULL)
	{
		memcpy(read->out, cached->data, cached->size);
		read->status = READ_DONE;
	}
	else if (oldest == NULL || oldest->kind == KIND_TOMBSTONE)
		read->status = history->count <= 1 ? READ_MISSING : READ_LEFT;
	else if (oldest->kind == KIND_IMAGE && history->count == 1)
	{
		if (!copy_image(reader, oldest, read))
			return;
		read->status = READ_DONE;
		if (length_of(read) != PAGE_BYTES)
			timeline_remember(reader->timeline, read, history->newest_lsn);
	}
	else if (found == FOUND_BASE || cached != NULL)
		request_redo(reader, read, found == FOUND_BASE ? NULL : cached);
}

static void
finish_redo(Reader *reader)
{
	uint8_t    *pages[REDO_FRAME_PAGES];
	bool		done[REDO_FRAME_PAGES];

	for (uint32_t i = 0; i < reader->waiting; i++)
		pages[i] = reader->reads[i]->out;
	if (!(is_compaction(reader) ? redo_pool_apply_in_background : redo_pool_apply)
		(redo_of(reader), reader->frame, reader->frame_bytes, reader->waiting, pages, done))
		return;
	for (uint32_t i = 0; i < reader->waiting; i++)
		if (done[i] && reader->unfinished[i])
		{
			CacheEntry **base = &reader->bases[reader->reads[i] - reader->first];

			cache_release(*base);
			*base = copy_value(reader->timeline, reader->reads[i], reader->first_lsns[i], reader->first_lsns[i]);
		}
		else if (done[i])
		{
			reader->reads[i]->status = READ_DONE;
			if (reader->remembers)
				timeline_remember(reader->timeline, reader->reads[i], reader->first_lsns[i]);
		}
}

/* Begin reads until the frame is full; how many. */
static size_t
begin_reads(Reader *reader, Read *reads, size_t count)
{
	size_t		i = 0,
				run_end = 0;

	for (; i < count && reader->waiting < REDO_FRAME_PAGES && reader->frame_bytes < FRAME_BYTES; i++)
	{
		Read	   *read = &reads[i];
		CacheEntry *cached;

		for (run_end = run_end > i ? run_end : i + 1; run_end < count && key_of(&reads[run_end]) == key_of(&reads[run_end - 1]) + 1;)
			run_end++;
		reader->files.neighbours = (uint32_t) (run_end - i - 1);
		if (read->status != READ_LEFT || read->key_hi >> 56 != 0 || read->lsn > reader->snapshot.last_record_lsn ||
			!snapshot_keeps(&reader->snapshot, read->lsn))
			continue;
		if (reader->bases != NULL && reader->bases[read - reader->first] != NULL)
		{
			begin_read(reader, read, reader->bases[read - reader->first]);
			continue;
		}
		cached = cache_get(reader->timeline->values, reader->timeline->number, key_of(read));
		begin_read(reader, read, cached && cached->first_lsn <= read->lsn ? cached : NULL);
		cache_release(cached);
	}
	return i;
}

/* One pass over the reads, with the redo helpers of one era. */
static void
read_era(Reader *reader, Read *reads, size_t count, uint64_t era)
{
	reader->era = era;
	for (size_t begun = 0; begun < count;)
	{
		reader->waiting = 0;
		reader->frame_bytes = sizeof(RedoHeader);
		epoch_enter(&reader->epoch);
		if (snapshot_take(&reader->snapshot, reader->timeline))
			begun += begin_reads(reader, reads + begun, count - begun);
		else
			begun = count;
		/* before the redo, so that one tenant's hung helper does not keep the old layers of all tenants in memory */
		epoch_leave(&reader->epoch);
		if (reader->waiting > 0)
			finish_redo(reader);
	}
}

/* Carry out the reads whose status is READ_LEFT.  "out" of one that keeps this status holds garbage. */
void
reader_read(Reader *reader, Read *reads, size_t count)
{
	uint64_t	own = reader->oldest_era = reader->timeline->era;

	reader->first = reads;
	read_era(reader, reads, count, own);
	if (reader->oldest_era < own && (reader->bases = calloc(count, sizeof(CacheEntry *))) != NULL)
	{
		for (uint64_t era = reader->oldest_era; era <= own; era++)
			read_era(reader, reads, count, era);
		for (size_t i = 0; i < count; i++)
			cache_release(reader->bases[i]);
		free(reader->bases);
		reader->bases = NULL;
	}
	if (reader->frame_capacity > 2 * FRAME_BYTES)
	{
		free(reader->frame);
		free(reader->history.rows);
		reader->frame = NULL;
		reader->frame_capacity = 0;
		reader->history = (History) {0};
	}
}

void
timeline_read(const Timeline *timeline, Read *reads, size_t count, bool remembers, uint32_t *stored, Obstacles *obstacles)
{
	Reader		reader;

	reader_begin(&reader, timeline, remembers);
	reader.stored = stored;
	reader_read(&reader, reads, count);
	*obstacles = (Obstacles) {reader.snapshot.closed, reader.needs_helper};
	reader_end(&reader);
}

/* Finish the read if its key is missing or its newest row is an image that fits; how many bytes that took. */
static size_t
read_value(Reader *reader, ValueRead *read, uint64_t lsn, uint8_t *out, size_t offset, size_t room)
{
	History    *history = &reader->history;
	Key			key = make_key(read->key_hi, read->key_lo);

	if (snapshot_search(&reader->snapshot, &reader->files, key, 0, lsn, history) == FOUND_FAILURE || history->count > 1)
		return 0;
	if (history->count == 0 || history->rows[0].kind == KIND_TOMBSTONE)
		read->status = READ_MISSING;
	else if (history->rows[0].kind == KIND_IMAGE && history->rows[0].length <= room - offset &&
			 copy_row(reader, &history->rows[0], out + offset))
		*read = (ValueRead) {read->key_hi, read->key_lo, offset, history->rows[0].length, READ_DONE};
	return read->length;
}

/* Carry out the reads whose status is READ_LEFT.  Their values go behind those that an earlier call has put into "out". */
void
timeline_read_values(const Timeline *timeline, ValueRead *reads, size_t count, uint64_t lsn, uint8_t *out, size_t room,
					 Obstacles *obstacles)
{
	Reader		reader;
	size_t		used = 0;

	for (size_t i = 0; i < count; i++)
		used += reads[i].length;
	reader_begin(&reader, timeline, false);
	reader.files.single_pass = true;
	epoch_enter(&reader.epoch);
	if (snapshot_take(&reader.snapshot, timeline) && lsn <= reader.snapshot.last_record_lsn && snapshot_keeps(&reader.snapshot, lsn))
		for (size_t i = 0; i < count; i++)
			if (reads[i].status == READ_LEFT)
			{
				reader.files.neighbours = i + 1 < count && reads[i + 1].key_lo == reads[i].key_lo + 1 ? VALUES_AHEAD : 0;
				used += read_value(&reader, &reads[i], lsn, out, used, room);
			}
	epoch_leave(&reader.epoch);
	*obstacles = (Obstacles) {reader.snapshot.closed, NULL};
	reader_end(&reader);
}
