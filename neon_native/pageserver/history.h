/*
 * Keys, and the rows that a search collects for one of them: see layers/values.py.
 */
#ifndef NEON_HISTORY_H
#define NEON_HISTORY_H

#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>

#include "invariant.h"
#include "network_order.h"

#define PAGE_BYTES 8192

/* A longer history is too much for a redo helper.  Unless it can be applied inline, read/reconstruct.py applies it in pieces. */
#define HISTORY_ROWS_MAX (1 << 18)
#define HISTORY_BYTES_MAX (16 << 20)
#define INLINE_FACTOR 16		/* a history that is this many times as long fills an open layer of the default size */

__extension__ typedef unsigned __int128 Key;

enum Kind
{
	KIND_IMAGE, KIND_WAL, KIND_WAL_INIT, KIND_NATIVE, KIND_TOMBSTONE
};

typedef enum Found
{
	FOUND_NO_BASE,				/* older layers have the rest */
	FOUND_BASE,					/* the history is complete */
	FOUND_FAILURE				/* something is lacking, or the history is not one for this read */
} Found;

/* What a search collects.  Reads need the first, and probe.c all. */
enum Extent
{
	TO_BASE,
	ALL_DELTAS,					/* every row down to the floor, except for those of image layers */
	LAYERS_ONLY					/* one row for each layer file that a read may visit, with its slot as the place */
};

typedef struct Row
{
	const struct LayerFile *file;	/* NULL: the value is in memory */
	uint64_t	place;			/* its address, or the number of the data block and, below that, the offset */
	uint64_t	lsn;
	uint32_t	length;
	uint8_t		kind;
} Row;

typedef struct History
{
	Row		   *rows;			/* newest first */
	uint32_t	count;
	uint32_t	capacity;
	uint64_t	bytes;
	uint64_t	era;			/* of the oldest WAL record: see read/eras.py */
	uint64_t	era_last_lsn;	/* up to where that era was searched */
	uint32_t	later_rows;		/* those of later eras */
	bool		whole;			/* it takes rows of any kind and number, not only what threads can apply */
	bool		may_be_long;	/* no connection's thread is held up while a long history is applied inline */
	enum Extent extent;
} History;

/* Whether a history of this size is longer than so many times the limits. */
static inline bool
history_exceeds(uint64_t rows, uint64_t bytes, uint64_t factor)
{
	return rows > factor * HISTORY_ROWS_MAX || bytes > factor * HISTORY_BYTES_MAX;
}

/* Whether a row of this kind needs an older one. */
static inline bool
is_record(uint8_t kind)
{
	return kind == KIND_WAL || kind == KIND_NATIVE;
}

static inline Key
make_key(uint64_t hi, uint64_t lo)
{
	return (Key) hi << 64 | lo;
}

/* An element of an array that in_key_order() has made. */
static inline Key
key_at(const uint8_t *keys, size_t number)
{
	return make_key(network_u64(keys + 16 * number), network_u64(keys + 16 * number + 8));
}

/* How many of these sorted keys are not greater than "key". */
static inline uint32_t
keys_up_to(const uint8_t *keys, uint32_t count, Key key)
{
	uint32_t	low = 0;

	while (low < count)
	{
		uint32_t	middle = low + (count - low) / 2;

		if (key_at(keys, middle) <= key)
			low = middle + 1;
		else
			count = middle;
	}
	return low;
}

static inline uint64_t
hash_key(Key key)
{
	uint64_t	mixed = (uint64_t) key * UINT64_C(0x9E3779B97F4A7C15) ^ (uint64_t) (key >> 64) * UINT64_C(0xC2B2AE3D27D4EB4F);

	mixed = (mixed ^ mixed >> 29) * UINT64_C(0xBF58476D1CE4E5B9);
	return mixed ^ mixed >> 32;
}

/* Add the next older row. */
static inline Found
history_add(History *history, Row row)
{
	bool		too_long = history_exceeds(history->count + 1, history->bytes + row.length, history->may_be_long ? INLINE_FACTOR : 1);

	INVARIANT(history->count == 0 || row.lsn <= history->rows[history->count - 1].lsn);
	if (!history->whole && (row.kind == KIND_NATIVE || too_long))
		return FOUND_FAILURE;
	if (history->count == history->capacity)
	{
		uint32_t	capacity = history->capacity ? 2 * history->capacity : 128;
		Row		   *rows = realloc(history->rows, capacity * sizeof(Row));

		if (rows == NULL)
			return FOUND_FAILURE;
		history->rows = rows;
		history->capacity = capacity;
	}
	history->rows[history->count++] = row;
	history->bytes += row.length;
	return is_record(row.kind) || history->extent == ALL_DELTAS ? FOUND_NO_BASE : FOUND_BASE;
}

#endif
