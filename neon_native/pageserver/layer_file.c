/*
 * Invariant: nothing of a block that fails its checksum is used or cached.  Every failure leaves the key to the Python route,
 * which reports the damage and replaces the file.
 */
#include "layer_file.h"

#include <fcntl.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

#include "blocks.h"

#define INDEX_ROW_BYTES 37
#define BLOCK_BYTES_MAX (2 * HISTORY_BYTES_MAX)
#define WINDOW_BYTES (64 * 1024)
#define AROUND_BYTES (64 * 1024)

enum BlockKind
{
	DATA_BLOCK, INDEX_BLOCK
};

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

/*
 * Read and check a block.  "length" is its raw length to decompress it, or its stored length to copy it as it is.  Up to
 * "ahead" blocks behind it come with the same read.
 */
static bool
read_block(FileReader *reader, const LayerFile *file, const BlockTable *table, uint32_t number, uint32_t ahead, uint8_t *out,
		   uint32_t length)
{
	uint64_t	offset = table->offset[number],
				bytes = table->stored[number];
	Window	   *window = &place_of(reader, file)->ahead;
	struct neon_value value = {.out = (uintptr_t) out,.number = number,.stored = table->stored[number],
	.raw = length,.crc = table->crc[number],.length = length};

	if (bytes == 0 || bytes > BLOCK_BYTES_MAX)
		return false;
	if (!window_has(window, file, offset, bytes))
	{
		if (ahead == 0)
			window = &reader->window;
		for (uint64_t next = number + UINT64_C(1); ahead-- > 0 && next < table->count && bytes + table->stored[next] <= WINDOW_BYTES;)
			bytes += table->stored[next++];
		if (!fill_window(window, file, offset, bytes))
			return false;
	}
	value.block = (uintptr_t) (window->data + (offset - window->offset));
	return neon_copy_values(&value, 1) == 1;
}

/* The decompressed block; valid until the next call.  One that "passes" stays out of the cache, and is read with its neighbours. */
static const CacheEntry *
get_block(FileReader *reader, const LayerFile *file, enum BlockKind kind, uint32_t number, bool passes)
{
	const BlockTable *table = kind == INDEX_BLOCK ? &file->index : &file->data;
	Key			key = make_key(kind, number);
	CacheEntry **held = &place_of(reader, file)->held[kind],
			   *block = *held;

	if (block != NULL && block->owner == file->number && block->key == key)
		return block;
	block = cache_get(reader->blocks, file->number, key);
	if (block == NULL)
	{
		if (table->raw[number] > BLOCK_BYTES_MAX)
			return NULL;
		block = cache_entry_new(file->number, key, table->raw[number]);
		if (block == NULL || !read_block(reader, file, table, number, passes ? reader->neighbours : 0, block->data, block->size))
		{
			cache_release(block);
			return NULL;
		}
		if (!passes)
			cache_put(reader->blocks, block);
	}
	cache_release(*held);
	return *held = block;
}

static Found
collect_in_block(const LayerFile *file, const CacheEntry *index, Key key, uint64_t floor, uint64_t ceiling, History *history)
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
		return FOUND_FAILURE;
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
		found = history_add(history, (Row) {file, (uint64_t) block[end] << 32 | offset[end], length[end], kind[end]}, lsn[end]);
	return found;
}

/* Add the key's rows with floor <= lsn < ceiling to the history, down to a base. */
Found
layer_file_collect(FileReader *reader, const LayerFile *file, Key key, uint64_t floor, uint64_t ceiling, History *history)
{
	uint32_t	number = keys_up_to(file->first_keys, (uint32_t) file->index.count, key);
	Found		found = FOUND_NO_BASE;

	while (found == FOUND_NO_BASE && number-- > 0 && key_at(file->last_keys, number) >= key)
	{
		const CacheEntry *index = get_block(reader, file, INDEX_BLOCK, number, false);

		found = index ? collect_in_block(file, index, key, floor, ceiling, history) : FOUND_FAILURE;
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

	if (file == NULL || number >= file->data.count || (uint32_t) row->place != 0 || row->length != PAGE_BYTES ||
		file->data.raw[number] != PAGE_BYTES || (stored = file->data.stored[number]) > PAGE_BYTES)
		return 0;
	return read_block(reader, file, &file->data, number, reader->neighbours, out, stored) ? stored : 0;
}

/* Copy the value of a row that a search of a file has found. */
bool
layer_file_copy(FileReader *reader, const Row *row, uint8_t *out)
{
	const LayerFile *file = row->file;
	uint32_t	number = (uint32_t) (row->place >> 32),
				offset = (uint32_t) row->place;
	const CacheEntry *block;

	if (number >= file->data.count || (uint64_t) offset + row->length > file->data.raw[number])
		return false;
	/* a block with one page serves no other key, and the compute keeps the page */
	if (row->length == PAGE_BYTES && file->data.raw[number] == PAGE_BYTES)
		return read_block(reader, file, &file->data, number, reader->neighbours, out, PAGE_BYTES);
	block = get_block(reader, file, DATA_BLOCK, number, reader->single_pass);
	if (block != NULL)
		memcpy(out, block->data + offset, row->length);
	return block != NULL;
}
