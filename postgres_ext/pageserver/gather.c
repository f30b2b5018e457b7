/*
 * Put pieces of memory one after another.
 *
 * A pageserver sorts millions of values into layer files; this is the copying,
 * done while Python threads go on.
 */
#include "waldec.h"

#include <string.h>

/* "address" and "length" name "count" pieces; "out" has room for all of them. */
void
neon_gather(const uint64_t *address, const uint32_t *length, size_t count, uint8_t *out)
{
	for (size_t i = 0; i < count; i++)
	{
		memcpy(out, (const void *) (uintptr_t) address[i], length[i]);
		out += length[i];
	}
}
