/*
 * Values in the blocks of a layer file: see neon_services/pageserver/layers/format.py.
 */
#ifndef NEON_BLOCKS_H
#define NEON_BLOCKS_H

#include <stdbool.h>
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

/* A row of a layer's directory. */
struct neon_block
{
	uint32_t	stored;
	uint32_t	raw;
	uint32_t	crc;
};

extern uint32_t block_checksum(uint32_t number, const uint8_t *stored, size_t bytes);
extern bool block_unpack(const struct neon_block *block, uint32_t number, const uint8_t *stored, bool compressed, uint8_t *out);
extern size_t neon_copy_values(const struct neon_value *values, size_t count);
extern size_t neon_pack_blocks(const uint8_t *data, struct neon_block *blocks, size_t count, bool fast, uint8_t *out);
extern void neon_checksum_blocks(const uint8_t *stored, struct neon_block *blocks, const uint32_t *numbers, size_t count);

#endif
