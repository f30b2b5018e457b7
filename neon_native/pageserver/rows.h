/*
 * Bulk work on columns of rows, for writing layers: see layers/gather.py and layers/row_order.py.
 */
#ifndef NEON_ROWS_H
#define NEON_ROWS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct neon_buffer
{
	uint64_t	address;
	uint64_t	size;
};

extern bool neon_gather_from(const struct neon_buffer *buffers, size_t buffer_count, const uint64_t *buffer, const uint64_t *offset,
							 const uint32_t *length, size_t count, uint8_t *out);
extern int64_t neon_number_pairs(const uint64_t *high, const uint64_t *low, size_t count, int64_t *number, int64_t *first);
extern bool neon_order_rows(const uint64_t *high, const uint64_t *low, const uint64_t *lsn, size_t count, int64_t *order);

#endif
