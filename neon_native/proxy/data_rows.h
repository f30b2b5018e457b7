/*
 * The rows of a result, many at a time: DataRow messages to the JSON of SQL over HTTP.
 */
#ifndef NEON_DATA_ROWS_H
#define NEON_DATA_ROWS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* What a column's text becomes. */
enum
{
	AS_STRING = 1,
	AS_INTEGER,
	AS_BOOLEAN,
	AS_FLOAT,					/* a number, or a string if it is not finite */
	AS_JSON,					/* copied without a check, so its numbers keep their digits */
	AS_NOTHING,					/* left out */
	IN_ARRAY = 8,				/* added to the kind of an array's items */
};

/* The number of bytes that whole DataRow messages fill at the beginning of "data". */
extern size_t data_rows_span(const uint8_t *data, size_t length);

/*
 * Write DataRow messages as JSON arrays or objects, with commas between them.
 *
 * "shape" has an entry for each column: a byte AS_..., the text that precedes
 * the value, and a NUL.  An empty entry ends it.  Bytes above ASCII are copied
 * without a check.
 *
 * Returns the length of the JSON, which "out" has only if it is at most
 * "room", or -1 if a row is malformed or does not have the shape.
 */
extern int64_t data_rows_to_json(const uint8_t *rows, size_t length, const char *shape, bool as_objects, uint8_t *out, size_t room);

#endif
