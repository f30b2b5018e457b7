/*
 * Put pieces of memory one after another.
 *
 * A pageserver sorts millions of values into layer files; this is the copying,
 * done while Python threads go on.
 */
#include "rows.h"

#include <string.h>

#define PREFETCHED 16

/* Copy "count" pieces of buffers to "out", which has room for them.  False if one leaves its buffer. */
bool
neon_gather_from(const struct neon_buffer *buffers, size_t buffer_count, const uint64_t *buffer, const uint64_t *offset,
				 const uint32_t *length, size_t count, uint8_t *out)
{
	for (size_t i = 0; i < count; out += length[i++])
	{
		size_t		later = i + PREFETCHED;

		if (buffer[i] >= buffer_count || offset[i] > buffers[buffer[i]].size || length[i] > buffers[buffer[i]].size - offset[i])
			return false;
		if (later < count && buffer[later] < buffer_count)
			__builtin_prefetch((const void *) (uintptr_t) (buffers[buffer[later]].address + offset[later]));
		memcpy(out, (const void *) (uintptr_t) (buffers[buffer[i]].address + offset[i]), length[i]);
	}
	return true;
}
