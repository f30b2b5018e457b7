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
reader_begin(Reader *reader, const Timeline *timeline, Call *call, bool remembers)
{
	*reader = (Reader) {.timeline = timeline,.remembers = remembers,.call = call,.files.blocks = timeline->blocks};
	reader->snapshot = call ? &call->snapshot : &reader->own;
	if (call != NULL)
	{
		INVARIANT(call->snapshot.levels > 0 && call->snapshot.views[0]->era == timeline->era);
		reader->files.supply = &call->supply;
		call->snapshot.needs_more = call->supply.lacking_count = 0;
		call->no_helper = NULL;
	}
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
	keeps = snapshot_take(&reader->own, reader->timeline, reader->views) && snapshot_keeps(&reader->own, lsn);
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
	INVARIANT(first_lsn <= last_lsn);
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

	/* cached values are never invalidated, so no WAL may still arrive for their LSNs */
	INVARIANT(read->status == READ_DONE && read->lsn <= PUBLISHED(timeline->last_record_lsn));
	if (entry == NULL)
		return;
	cache_put(timeline->values, entry);
	cache_release(entry);
}

bool
reader_copy_row(Reader *reader, const Row *row, uint8_t *out)
{
	if (row->length == 0)
		return true;
	if (row->file != NULL)
		return layer_file_copy(&reader->files, row, out);
	memcpy(out, (const void *) (uintptr_t) row->place, row->length);
	return true;
}

/* Copy the history's rows down to "newest", oldest first.  It goes on after a failure, so that all lacking blocks are asked for. */
static bool
copy_rows(Reader *reader, uint32_t newest, uint8_t *out)
{
	const History *history = &reader->history;
	bool		copied = true;

	for (uint32_t i = history->count; i-- > newest; out += history->rows[i].length)
		copied &= reader_copy_row(reader, &history->rows[i], out);
	return copied;
}

static bool
copy_image(Reader *reader, const Row *row, Read *read)
{
	if (row->length != length_of(read))
		return false;
	reader->files.single_pass = false;
	if (reader->stored != NULL && (reader->stored[read - reader->first] = layer_file_copy_stored(&reader->files, row, read->out)) != 0)
		return true;
	return reader_copy_row(reader, row, read->out);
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
	/* only the next page needs a block again in a scan, or if the records of a page that was loaded in bulk fill it */
	reader->files.single_pass = is_compaction(reader) || reader->files.neighbours > 0 ||
		(!request.has_base && request.record_bytes >= PAGE_BYTES / 2 && request.records <= LOADED_RECORDS);
	at = body = mempcpy(at, &request, sizeof(request));
	if (base != NULL)
		at = mempcpy(at, base->data, PAGE_BYTES);
	if (!copy_rows(reader, history->later_rows, at))
		return;
	if (history->later_rows == 0 && redo_pool_apply_inline(redo_of(reader), &request, body, read->out))
	{
		read->status = READ_DONE;
		if (reader->remembers && request.records > CHEAP_RECORDS)
			timeline_remember(reader->timeline, read, history->rows[0].lsn);
		return;
	}
	if (history_exceeds(history->count, history->bytes, 1))
		return;
	if (reader->waiting == 0 && !redo_pool_has_helper(redo_of(reader)))
	{
		if (reader->call != NULL)
			reader->call->no_helper = redo_of(reader);
		return;
	}
	INVARIANT(reader->waiting < REDO_FRAME_PAGES);
	reader->frame_bytes += bytes;
	reader->unfinished[reader->waiting] = history->later_rows > 0;
	reader->first_lsns[reader->waiting] = history->later_rows > 0 ? history->era_last_lsn : history->rows[0].lsn;
	reader->reads[reader->waiting++] = read;
}

/* Finish a read, or request its redo, or leave it.  "cached" is its value at this or an earlier LSN, or NULL. */
static void
begin_read(Reader *reader, Read *read, const CacheEntry *cached)
{
	History    *history = &reader->history;
	Found		found = snapshot_search(reader->snapshot, &reader->files, key_of(read), true, cached ? cached->last_lsn + 1 : 0,
										read->lsn, history);
	const Row  *oldest = history->count ? &history->rows[history->count - 1] : NULL;

	INVARIANT(cached == NULL || (cached->key == key_of(read) && cached->size == length_of(read) && cached->first_lsn <= read->lsn));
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
			timeline_remember(reader->timeline, read, history->rows[0].lsn);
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
begin_reads(Reader *reader, Read *reads, size_t count, uint64_t last_record_lsn)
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
		if (read->status != READ_LEFT || read->key_hi >> 56 != 0)
			continue;
		if (reader->call == NULL && (read->lsn > last_record_lsn || !snapshot_keeps(&reader->own, read->lsn)))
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
		/* before the views: an LSN is published after the view that has its rows */
		uint64_t	last_record_lsn = PUBLISHED(reader->timeline->last_record_lsn);

		reader->waiting = 0;
		reader->frame_bytes = sizeof(RedoHeader);
		epoch_enter(&reader->epoch);
		if (reader->call != NULL || snapshot_take(&reader->own, reader->timeline, reader->views))
			begun += begin_reads(reader, reads + begun, count - begun, last_record_lsn);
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
timeline_read(const Timeline *timeline, Call *call, Read *reads, size_t count, bool remembers, uint32_t *stored)
{
	Reader		reader;

	reader_begin(&reader, timeline, call, remembers);
	reader.stored = stored;
	reader.history.may_be_long = call != NULL;
	reader_read(&reader, reads, count);
	reader_end(&reader);
}

/* Finish the read if its history can be had and fits in from "offset" on; where the next one begins, whether or not it fits. */
static size_t
read_history(Reader *reader, HistoryRead *read, uint64_t lsn, uint8_t *out, size_t offset, size_t room)
{
	History    *history = &reader->history;
	Key			key = make_key(read->key_hi, read->key_lo);
	size_t		end;

	if (snapshot_search(reader->snapshot, &reader->files, key, read->inherited, 0, lsn, history) == FOUND_FAILURE)
		return offset;
	if (history->count == 0 || history->rows[0].kind == KIND_TOMBSTONE)
	{
		read->status = READ_MISSING;
		return offset;
	}
	read->offset = offset;
	read->bytes = history->bytes;
	read->rows_offset = (offset + history->bytes + 7) & ~(size_t) 7;
	read->rows = history->rows[0].kind == KIND_IMAGE ? 0 : history->count;
	end = read->rows_offset + read->rows * sizeof(HistoryRow);
	if (end > room || !copy_rows(reader, 0, out + offset))
		return end;
	for (uint64_t i = 0; i < read->rows; i++)
	{
		const Row  *row = &history->rows[read->rows - 1 - i];

		((HistoryRow *) (out + read->rows_offset))[i] = (HistoryRow) {row->lsn, row->length, row->kind};
	}
	read->status = READ_DONE;
	return end;
}

/* Carry out the reads whose status is READ_LEFT; how much room they need.  "out" is aligned. */
size_t
timeline_read_histories(const Timeline *timeline, Call *call, HistoryRead *reads, size_t count, uint64_t lsn, uint8_t *out,
						size_t room)
{
	Reader		reader;
	size_t		used = 0;

	reader_begin(&reader, timeline, call, false);
	reader.history.whole = true;
	epoch_enter(&reader.epoch);
	for (size_t i = 0; i < count; i++)
		if (reads[i].status == READ_LEFT)
		{
			reader.files.single_pass = i + 1 < count && reads[i + 1].key_lo == reads[i].key_lo + 1;
			reader.files.neighbours = reader.files.single_pass ? VALUES_AHEAD : 0;
			used = read_history(&reader, &reads[i], lsn, out, used, room);
		}
	epoch_leave(&reader.epoch);
	reader_end(&reader);
	return used;
}
