/*
 * Numbers in messages: big-endian, at any address.
 */
#ifndef NEON_NETWORK_ORDER_H
#define NEON_NETWORK_ORDER_H

#include <stdint.h>

_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "this is for little-endian machines, as the whole project is");

static inline uint32_t
network_u32(const uint8_t *at)
{
	uint32_t	value;

	__builtin_memcpy(&value, at, sizeof(value));
	return __builtin_bswap32(value);
}

static inline uint64_t
network_u64(const uint8_t *at)
{
	uint64_t	value;

	__builtin_memcpy(&value, at, sizeof(value));
	return __builtin_bswap64(value);
}

static inline void
network_put_u32(uint8_t *at, uint32_t value)
{
	value = __builtin_bswap32(value);
	__builtin_memcpy(at, &value, sizeof(value));
}

static inline void
network_put_u64(uint8_t *at, uint64_t value)
{
	value = __builtin_bswap64(value);
	__builtin_memcpy(at, &value, sizeof(value));
}

#endif
