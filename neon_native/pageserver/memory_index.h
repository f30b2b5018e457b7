/*
 * Finds the rows of a key in an in-memory layer, while ingest adds more: see layers/memory_index.py.
 */
#ifndef NEON_MEMORY_INDEX_H
#define NEON_MEMORY_INDEX_H

#include "history.h"

typedef struct MemoryIndex MemoryIndex;

/* The layer's arrays.  They stay Python's, and must stay valid until the next memory_index_extend() has returned. */
typedef struct MemoryColumns
{
	const uint64_t *key_hi;
	const uint64_t *key_lo;
	const uint64_t *lsn;
	const uint8_t *kind;
	const uint64_t *position;	/* the number of the segment and, below that, the offset */
	const uint32_t *length;
	const uint64_t *segments;	/* addresses */
} MemoryColumns;

extern MemoryIndex *memory_index_new(uint64_t start_lsn);
extern void memory_index_free(MemoryIndex *index);
extern void memory_index_extend(MemoryIndex *index, const MemoryColumns *columns, uint64_t rows);
extern uint64_t memory_index_start(const MemoryIndex *index);
extern Found memory_index_collect(MemoryIndex *index, Key key, uint64_t floor, uint64_t ceiling, History *history);

#endif
