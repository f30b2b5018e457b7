/*
 * A queue of bytes that takes no memory while it is empty.
 */
#ifndef NEON_BYTES_H
#define NEON_BYTES_H

#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

typedef struct Bytes
{
	char	   *data;			/* NULL: empty */
	size_t		begin;
	size_t		end;
	size_t		size;
} Bytes;

static inline void
bytes_clear(Bytes *bytes)
{
	free(bytes->data);
	*bytes = (Bytes) {0};
}

/* False without memory; then nothing has changed. */
static inline bool
bytes_append(Bytes *bytes, const char *more, size_t length)
{
	if (length == 0)
		return true;
	if (length > bytes->size - bytes->end)
	{
		size_t		size = bytes->end + bytes->end / 4 + length;
		char	   *data = realloc(bytes->data, size);

		if (data == NULL)
			return false;
		bytes->data = data;
		bytes->size = size;
	}
	memcpy(bytes->data + bytes->end, more, length);
	bytes->end += length;
	return true;
}

#endif
