/*
 * Values in the blocks of a layer file: see neon_services/pageserver/layers/format.py.
 */
#ifndef NEON_BLOCKS_H
#define NEON_BLOCKS_H

#include <stddef.h>
#include <stdint.h>

struct neon_value
{
	uint64_t	block;			/* address of the stored block */
	uint64_t	out;			/* address that the value is copied to */
	uint32_t	number;			/* of the block */
	uint32_t	stored;			/* bytes of the block in the file; all "raw" ones if it is not compressed */
	uint32_t	raw;
	uint32_t	crc;
	uint32_t	offset;			/* of the value in the unpacked block */
	uint32_t	length;
};

extern size_t neon_copy_values(const struct neon_value *values, size_t count);

#endif
