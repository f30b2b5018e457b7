/*
 * Copy values out of the stored blocks of a layer file.
 *
 * A pageserver answers with pages, most of which are blocks of their own: each
 * is checked and unpacked right into the answer.  Python gives the addresses;
 * its other threads go on meanwhile.
 */
#include "blocks.h"

#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

#include "crc32c.h"

/* The stable part of zstd's interface.  Every Debian has its library, but its headers are a package of their own. */
typedef struct ZSTD_DCtx_s ZSTD_DCtx;
extern ZSTD_DCtx *ZSTD_createDCtx(void);
extern size_t ZSTD_decompressDCtx(ZSTD_DCtx *context, void *out, size_t room, const void *data, size_t size);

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

/* The contents of the block; in "out", if that is where all of it is wanted.  NULL when it is damaged. */
static const uint8_t *
unpack(const struct neon_value *value, uint8_t *out)
{
	const uint8_t *stored = (const uint8_t *) (uintptr_t) value->block;

	/* from the block's number on: a block that was read from the wrong place fails, too */
	if (crc32c_finish(crc32c_extend(crc32c_finish(value->number), stored, value->stored)) != value->crc)
		return NULL;
	if (value->stored == value->raw)
		return stored;
	if (value->length != value->raw)
		out = scratch_of(value->raw);
	if (context == NULL)
		context = ZSTD_createDCtx();
	if (out == NULL || context == NULL || ZSTD_decompressDCtx(context, out, value->raw, stored, value->stored) != value->raw)
		return NULL;
	return out;
}

/* Copy all values; the number of the first one whose block is damaged, or "count". */
size_t
neon_copy_values(const struct neon_value *values, size_t count)
{
	static bool initialised;
	const uint8_t *block = NULL;

	if (!initialised)
		crc32c_init();
	initialised = true;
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
