/*
 * Invariant: nothing of a block that fails its checksum is used or cached.  A block that cannot be read is asked for like one in
 * the bucket: Python then finds the damage, and replaces the file or reports it.
 */
#include "layer_file.h"

#include <fcntl.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

#include "blocks.h"

#define INDEX_ROW_BYTES 37
#define NEWEST_BLOCKS 4			/* of a key's index blocks in the bucket are asked for first: a base is mostly among them */
#define WINDOW_BYTES (64 * 1024)
#define AROUND_BYTES (64 * 1024)

void
file_reader_end(FileReader *reader)
{
	for (FilePlace *place = reader->places; place < reader->places + OPEN_LAYERS; place++)
	{
		cache_release(place->held[DATA_BLOCK]);
		cache_release(place->held[INDEX_BLOCK]);
		free(place->ahead.data);
	}
	free(reader->window.data);
}

/* The file's place, or else the least recently used one.  Its blocks and its window say themselves which file they are of. */
static FilePlace *
place_of(FileReader *reader, const LayerFile *file)
{
	FilePlace  *place = reader->places;

	for (FilePlace *other = place + 1; other < reader->places + OPEN_LAYERS && place->file != file->number; other++)
		if (other->file == file->number || other->used < place->used)
			place = other;
	place->file = file->number;
	place->used = ++reader->uses;
	return place;
}

static bool
window_has(const Window *window, const LayerFile *file, uint64_t offset, uint64_t bytes)
{
	return window->file == file->number && offset >= window->offset && offset + bytes <= window->offset + window->bytes;
}

static bool
fill_window(Window *window, const LayerFile *file, uint64_t offset, size_t bytes)
{
	int			descriptor = (int) file->descriptor;
	struct iovec part;

	window->bytes = 0;
	if (bytes > window->capacity)
	{
		free(window->data);
		window->data = malloc(2 * bytes);
		window->capacity = window->data ? 2 * bytes : 0;
		if (window->data == NULL)
			return false;
	}
	part = (struct iovec) {.iov_base = window->data,.iov_len = bytes};
	if (preadv2(descriptor, &part, 1, (off_t) offset, RWF_NOWAIT) != (ssize_t) bytes)
	{
		if (pread(descriptor, window->data, bytes, (off_t) offset) != (ssize_t) bytes)
			return false;
		/* random reads come near this place again, and its surroundings cost a disk little more than the block alone */
		(void) posix_fadvise(descriptor, (off_t) (offset - offset % AROUND_BYTES), AROUND_BYTES, POSIX_FADV_WILLNEED);
	}
	window->file = file->number;
	window->offset = offset;
	window->bytes = bytes;
	return true;
}

/* Ask for a block.  What the list has no room for is asked for by the next call. */
void
file_reader_lacks(FileReader *reader, uint64_t slot, enum BlockKind kind, uint32_t number)
{
	Supply	   *supply = reader->supply;
	Block		block = {slot, kind, number, NULL};

	if (supply == NULL || supply->lacking_count == supply->lacking_room)
		return;
	if (supply->lacking_count == 0 || memcmp(&supply->lacking[supply->lacking_count - 1], &block, sizeof(block)) != 0)
		supply->lacking[supply->lacking_count++] = block;
}

static int
compare_blocks(const void *one, const void *other)
{
	const Block *a = one,
			   *b = other;
	Key			first = make_key(a->slot, (uint64_t) a->kind << 32 | a->number),
				second = make_key(b->slot, (uint64_t) b->kind << 32 | b->number);

	return (first > second) - (first < second);
}

static const BlockTable *
table_of(const LayerFile *file, enum BlockKind kind)
{
	return kind == INDEX_BLOCK ? &file->index : &file->data;
}

/* The bytes of a block as the file has them, or NULL.  Up to "ahead" blocks behind it come with the same read. */
static const uint8_t *
stored_bytes(FileReader *reader, const LayerFile *file, enum BlockKind kind, uint32_t number, uint32_t ahead)
{
	const BlockTable *table = table_of(file, kind);
	const Supply *supply = reader->supply;
	uint64_t	offset = table->offset[number],
				bytes = table->stored[number];
	Window	   *window = &place_of(reader, file)->ahead;

	if (supply != NULL && supply->given_count > 0)
	{
		Block		wanted = {file->slot, kind, number, NULL};
		const Block *given = bsearch(&wanted, supply->given, supply->given_count, sizeof(Block), compare_blocks);

		if (given != NULL)
			return given->stored;
	}
	if (file->descriptor == NO_DESCRIPTOR || bytes == 0)
		return NULL;
	if (!window_has(window, file, offset, bytes))
	{
		if (ahead == 0)
			window = &reader->window;
		for (uint64_t next = number + UINT64_C(1); ahead-- > 0 && next < table->count && bytes + table->stored[next] <= WINDOW_BYTES;)
			bytes += table->stored[next++];
		if (!fill_window(window, file, offset, bytes))
			return NULL;
	}
	return window->data + (offset - window->offset);
}

/* Read and check a block, or ask for it.  "out" gets its raw bytes, or with "as_stored" the stored ones. */
static bool
read_block(FileReader *reader, const LayerFile *file, enum BlockKind kind, uint32_t number, uint32_t ahead, bool as_stored,
		   uint8_t *out)
{
	const BlockTable *table = table_of(file, kind);
	struct neon_block block = {table->stored[number], table->raw[number], table->crc[number]};
	const uint8_t *stored = stored_bytes(reader, file, kind, number, ahead);

	/* an index block is a zstd frame even if that is exactly as long as its rows */
	bool		compressed = kind == INDEX_BLOCK || block.stored != block.raw;

	if (stored != NULL && block_unpack(&block, number, stored, compressed && !as_stored, out))
		return true;
	file_reader_lacks(reader, file->slot, kind, number);
	return false;
}

/* The decompressed block; valid until the next call.  One that "passes" stays out of the cache, and is read with its neighbours. */
static const CacheEntry *
get_block(FileReader *reader, const LayerFile *file, enum BlockKind kind, uint32_t number, bool passes)
{
	Key			key = make_key(kind, number);
	CacheEntry **held = &place_of(reader, file)->held[kind],
			   *block = *held;

	INVARIANT(number < table_of(file, kind)->count);
	if (block != NULL && block->owner == file->number && block->key == key)
		return block;
	block = cache_get(reader->blocks, file->number, key);
	if (block == NULL)
	{
		block = cache_entry_new(file->number, key, table_of(file, kind)->raw[number]);
		if (block == NULL || !read_block(reader, file, kind, number, passes ? reader->neighbours : 0, false, block->data))
		{
			cache_release(block);
			return NULL;
		}
		if (!passes)
			cache_put(reader->blocks, block);
	}
	INVARIANT(block->size == table_of(file, kind)->raw[number]);	/* no two files have one number */
	cache_release(*held);
	return *held = block;
}

/* Rows that make no sense count as a block that cannot be read. */
static Found
malformed(FileReader *reader, const LayerFile *file, const CacheEntry *index)
{
	file_reader_lacks(reader, file->slot, INDEX_BLOCK, (uint32_t) index->key);
	return FOUND_FAILURE;
}

static Found
collect_in_block(FileReader *reader, const LayerFile *file, const CacheEntry *index, Key key, uint64_t floor, uint64_t ceiling,
				 History *history)
{
	uint32_t	rows = index->size / INDEX_ROW_BYTES,
				end = 0;
	const uint64_t *hi = (const uint64_t *) index->data,
			   *lo = hi + rows,
			   *lsn = lo + rows;
	const uint32_t *block = (const uint32_t *) (lsn + rows),
			   *offset = block + rows,
			   *length = offset + rows;
	const uint8_t *kind = (const uint8_t *) (length + rows);
	Found		found = FOUND_NO_BASE;

	if (index->size % INDEX_ROW_BYTES != 0)
		return malformed(reader, file, index);
	for (uint32_t high = rows; end < high;)
	{
		uint32_t	middle = end + (high - end) / 2;
		Key			there = make_key(hi[middle], lo[middle]);

		if (there < key || (there == key && lsn[middle] < ceiling))
			end = middle + 1;
		else
			high = middle;
	}
	while (found == FOUND_NO_BASE && end-- > 0 && make_key(hi[end], lo[end]) == key && lsn[end] >= floor)
	{
		bool		in_order = lsn[end] < ceiling && (history->count == 0 || lsn[end] <= history->rows[history->count - 1].lsn);
		bool		in_file = length[end] == 0 ||
			(block[end] < file->data.count && (uint64_t) offset[end] + length[end] <= file->data.raw[block[end]]);

		if (!in_order || !in_file || kind[end] > KIND_TOMBSTONE)
			return malformed(reader, file, index);
		found = history_add(history, (Row) {file, (uint64_t) block[end] << 32 | offset[end], lsn[end], length[end], kind[end]});
	}
	return found;
}

/* Add the key's rows with floor <= lsn < ceiling to the history, down to a base. */
Found
layer_file_collect(FileReader *reader, const LayerFile *file, Key key, uint64_t floor, uint64_t ceiling, History *history)
{
	uint32_t	end = keys_up_to(file->first_keys, (uint32_t) file->index.count, key),
				number = end;
	Found		found = FOUND_NO_BASE;

	while (found == FOUND_NO_BASE && number-- > 0 && key_at(file->last_keys, number) >= key)
	{
		const CacheEntry *index = get_block(reader, file, INDEX_BLOCK, number, false);

		found = index ? collect_in_block(reader, file, index, key, floor, ceiling, history) : FOUND_FAILURE;
		if (index == NULL && file->descriptor == NO_DESCRIPTOR)
		{
			uint32_t	first = end - number <= NEWEST_BLOCKS && end > NEWEST_BLOCKS ? end - NEWEST_BLOCKS : 0;

			while (number-- > first && key_at(file->last_keys, number) >= key)
				file_reader_lacks(reader, file->slot, INDEX_BLOCK, number);
		}
	}
	return found;
}

/* Copy a page that fills a block, without decompressing it; its stored length.  0 for any other row, and on failure. */
uint32_t
layer_file_copy_stored(FileReader *reader, const Row *row, uint8_t *out)
{
	const LayerFile *file = row->file;
	uint32_t	number = (uint32_t) (row->place >> 32),
				stored;

	if (file == NULL || file->descriptor == NO_DESCRIPTOR || (uint32_t) row->place != 0 || row->length != PAGE_BYTES ||
		file->data.raw[number] != PAGE_BYTES || (stored = file->data.stored[number]) > PAGE_BYTES)
		return 0;
	return read_block(reader, file, DATA_BLOCK, number, reader->neighbours, true, out) ? stored : 0;
}

/* Copy the value of a row that a search of a file has found. */
bool
layer_file_copy(FileReader *reader, const Row *row, uint8_t *out)
{
	const LayerFile *file = row->file;
	uint32_t	number = (uint32_t) (row->place >> 32),
				offset = (uint32_t) row->place;
	bool		is_near = file->descriptor != NO_DESCRIPTOR;	/* what takes a request to the bucket is cached in any case */
	const CacheEntry *block;

	INVARIANT(number < file->data.count && (uint64_t) offset + row->length <= file->data.raw[number]);
	/* a block with one page serves no other key, and the compute keeps the page */
	if (is_near && row->length == PAGE_BYTES && file->data.raw[number] == PAGE_BYTES)
		return read_block(reader, file, DATA_BLOCK, number, reader->neighbours, false, out);
	block = get_block(reader, file, DATA_BLOCK, number, is_near && reader->single_pass);
	if (block != NULL)
		memcpy(out, block->data + offset, row->length);
	return block != NULL;
}
