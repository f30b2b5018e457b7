/*
 * Make the stored blocks of a layer file, and copy values out of them.
 *
 * A pageserver answers with pages, most of which are blocks of their own: each
 * is checked and unpacked right into the answer.  Python gives the addresses;
 * its other threads go on meanwhile.
 */
#include "blocks.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "crc32c.h"
#include "history.h"

/* The stable part of zstd's interface.  Every Debian has its library, but its headers are a package of their own. */
typedef struct ZSTD_DCtx_s ZSTD_DCtx;
extern ZSTD_DCtx *ZSTD_createDCtx(void);
extern size_t ZSTD_decompressDCtx(ZSTD_DCtx *context, void *out, size_t room, const void *data, size_t size);
typedef struct ZSTD_CCtx_s ZSTD_CCtx;
extern ZSTD_CCtx *ZSTD_createCCtx(void);
extern size_t ZSTD_freeCCtx(ZSTD_CCtx *context);
extern size_t ZSTD_compressCCtx(ZSTD_CCtx *context, void *out, size_t room, const void *data, size_t size, int level);

#define COMPRESSION_LEVEL 1
#define FAST_LEVEL (-1)			/* without Huffman coding, whose tables take half of the time for so small a block */
/* Huffman coding saves little on a block that shrinks so many times.  On text it saves a quarter to a half, in the same time. */
#define SHRINKS 10
#define SHRINKS_IF_FAST 4
/* It also doubles the time of each read, so it has to save more than this part.  Some blocks are compressed both ways to see. */
#define SAVED_PART 8
#define SAMPLE_EVERY 32

static _Thread_local ZSTD_DCtx *context;
static _Thread_local uint8_t *scratch;
static _Thread_local size_t scratch_size;

static uint8_t *
scratch_of(size_t size)
{
	if (scratch_size < size)
	{
		free(scratch);
		scratch = malloc(size);
		scratch_size = scratch ? size : 0;
	}
	return scratch;
}

/* From the block's number on: a block that was read from the wrong place fails, too. */
uint32_t
block_checksum(uint32_t number, const uint8_t *stored, size_t bytes)
{
	static pthread_once_t once = PTHREAD_ONCE_INIT;

	pthread_once(&once, crc32c_init);
	return crc32c_finish(crc32c_extend(crc32c_finish(number), stored, bytes));
}

/* Check a stored block, and write its raw bytes to "out".  False when it is damaged. */
bool
block_unpack(const struct neon_block *block, uint32_t number, const uint8_t *stored, bool compressed, uint8_t *out)
{
	if (block_checksum(number, stored, block->stored) != block->crc)
		return false;
	if (!compressed)
	{
		memcpy(out, stored, block->stored);
		return true;
	}
	if (context == NULL)
		context = ZSTD_createDCtx();
	return context != NULL && ZSTD_decompressDCtx(context, out, block->raw, stored, block->stored) == block->raw;
}

/* The contents of the value's data block; in "out", if that is where all of it is wanted.  NULL when it is damaged. */
static const uint8_t *
unpack(const struct neon_value *value, uint8_t *out)
{
	struct neon_block block = {value->stored, value->raw, value->crc};
	const uint8_t *stored = (const uint8_t *) (uintptr_t) value->block;

	if (value->length != value->raw && (out = scratch_of(value->raw)) == NULL)
		return NULL;
	return block_unpack(&block, value->number, stored, block.stored != block.raw, out) ? out : NULL;
}

/* Copy all values; the number of the first one whose block is damaged, or "count". */
size_t
neon_copy_values(const struct neon_value *values, size_t count)
{
	const uint8_t *block = NULL;

	for (size_t i = 0; i < count; i++)
	{
		const struct neon_value *value = &values[i];
		uint8_t    *out = (uint8_t *) (uintptr_t) value->out;

		if ((uint64_t) value->offset + value->length > value->raw)
			return i;
		if (i == 0 || value->number != value[-1].number)
			block = unpack(value, out);
		if (block == NULL)
			return i;
		if (block + value->offset != out)
			memcpy(out, block + value->offset, value->length);
	}
	return count;
}

static bool
huffman_pays(ZSTD_CCtx *packer, const uint8_t *data, size_t raw, size_t with_it)
{
	uint8_t    *out = scratch_of(raw);
	size_t		without = out ? ZSTD_compressCCtx(packer, out, raw, data, raw, FAST_LEVEL) : SIZE_MAX;

	return with_it < without - without / SAVED_PART;
}

/*
 * Compress consecutive blocks, whose raw lengths are given, and fill in their stored lengths; how many bytes that makes.
 * A block that has a stored length already begins with its stored bytes, which are copied.
 * "out" has room for the raw bytes: a block that does not get smaller, for whatever reason, is stored as it is.
 * "fast" does not apply to a block of one page, which image layers will take over.  A block is expected to be like the last.
 */
size_t
neon_pack_blocks(const uint8_t *data, struct neon_block *blocks, size_t count, bool fast, uint8_t *out)
{
	ZSTD_CCtx  *packer = ZSTD_createCCtx();
	size_t		used = 0,
				candidates = 0;
	bool		pays = true;

	for (struct neon_block *block = blocks; block < blocks + count; data += block->raw, used += block->stored, block++)
	{
		size_t		stored = SIZE_MAX;	/* error codes are huge numbers, too */
		uint32_t	shrinks = fast && block->raw != PAGE_BYTES ? SHRINKS_IF_FAST : SHRINKS;

		if (block->stored == 0 && packer != NULL)
		{
			bool		is_candidate = block == blocks || block[-1].stored >= block[-1].raw / shrinks;
			bool		is_sample = is_candidate && candidates++ % SAMPLE_EVERY == 1;

			stored = ZSTD_compressCCtx(packer, out + used, block->raw, data, block->raw,
									   is_sample || (is_candidate && pays) ? COMPRESSION_LEVEL : FAST_LEVEL);
			if (is_sample)
				pays = stored >= block->raw || huffman_pays(packer, data, block->raw, stored);
		}
		if (stored < block->raw)
			block->stored = (uint32_t) stored;
		else
		{
			block->stored = block->stored ? block->stored : block->raw;
			memcpy(out + used, data, block->stored);
		}
	}
	ZSTD_freeCCtx(packer);
	return used;
}

/* Fill in the checksums that consecutive stored blocks have under these numbers. */
void
neon_checksum_blocks(const uint8_t *stored, struct neon_block *blocks, const uint32_t *numbers, size_t count)
{
	for (size_t i = 0; i < count; stored += blocks[i++].stored)
		blocks[i].crc = block_checksum(numbers[i], stored, blocks[i].stored);
}
