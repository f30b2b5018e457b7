/*
 * Rows for data_rows.c, intact or mutated, in buffers without a spare byte.  Intact rows must be accepted, and no output may
 * have a control character or leave a string open, unless it has a column of JSON, which is only copied.
 *
 * Usage: data_rows_fuzz SEED RESULTS.  Prints the number of results.
 */
#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "data_rows.h"
#include "network_order.h"

static uint8_t
random_byte(char kind)
{
	if (kind & IN_ARRAY && random() % 20)
		return (uint8_t) "{},,\"\\11"[random() % 8];
	if (kind == AS_FLOAT && random() % 50)
		return (uint8_t) "0123456789.e+-"[random() % 14];
	return (uint8_t) (kind == AS_INTEGER ? '1' + random() % 9 : random());
}

static uint8_t *
put_row(uint8_t *row, const char *shape, int columns)
{
	uint8_t    *at = row + 7;

	memcpy(row, (uint8_t[]) {'D', 0, 0, 0, 0, 0, (uint8_t) columns}, 7);
	for (int column = 0; column < columns; column++)
	{
		int			length = (int) (random() % 30);

		network_put_u32(at, length ? (uint32_t) length : UINT32_MAX);
		at += 4;
		for (int i = 0; i < length; i++)
			at[i] = random_byte(shape[3 * column]);
		if (shape[3 * column] & IN_ARRAY && length >= 2)
			at[0] = '{', at[length - 1] = '}';
		at += length;
	}
	network_put_u32(row + 1, (uint32_t) (at - row - 1));
	return at;
}

static void
check_strings(const uint8_t *json, size_t length)
{
	bool		is_open = false;

	for (size_t at = 0; at < length; at++)
	{
		assert(json[at] >= 0x20);
		is_open ^= json[at] == '"';
		at += json[at] == '\\';
	}
	assert(!is_open);
}

static void
try_result(void)
{
	uint8_t		made[4096],
			   *end = made;
	char		shape[32] = {0};
	int			columns = (int) (random() % 6);
	bool		is_intact = random() % 2;

	for (int column = 0; column < columns; column++)
	{
		char		kind = (char) (AS_STRING + random() % AS_NOTHING);

		if (!is_intact && kind != AS_NOTHING && random() % 2)
			kind |= IN_ARRAY;
		memcpy(shape + 3 * column, (char[]) {kind, ','}, 2);
	}
	for (long rows = 1 + random() % 5; rows > 0; rows--)
		end = put_row(end, shape, columns);
	for (long changes = is_intact ? 0 : random() % 4; changes > 0; changes--)
		made[random() % (end - made)] = (uint8_t) (random() % 2 ? random() : random() % 8 - 1);

	size_t		length = (size_t) (end - made - (is_intact || random() % 2 ? 0 : random() % (end - made))),
				room = 1 + (size_t) random() % 300;
	uint8_t    *rows = memcpy(malloc(length), made, length),
			   *out = malloc(room);
	size_t		span = data_rows_span(rows, length);
	int64_t		needed = data_rows_to_json(rows, length, shape, false, out, room);

	assert(span <= length && (needed < 0 ? !is_intact : span == length));
	if (needed > 0)
	{
		out = realloc(out, (size_t) needed);
		assert(data_rows_to_json(rows, length, shape, true, out, (size_t) needed) == needed);
		if (!memchr(shape, AS_JSON, sizeof(shape)) && !memchr(shape, AS_JSON | IN_ARRAY, sizeof(shape)))
			check_strings(out, (size_t) needed);
	}
	free(rows);
	free(out);
}

int
main(int argc, char **argv)
{
	assert(argc == 3);
	srandom((unsigned) strtoull(argv[1], NULL, 10));
	for (long left = atol(argv[2]); left > 0; left--)
		try_result();
	printf("%s results\n", argv[2]);
	return 0;
}
