/*
 * DataRow messages to JSON.  They come from a tenant's Postgres, so every length is checked, and no text can end its string.
 *
 * Strings are written as by Python's json module with ensure_ascii=False.
 */
#include <assert.h>
#include <string.h>

#include "data_rows.h"
#include "network_order.h"

#define HEAD_BYTES 5			/* the tag and the length */
#define NULL_LENGTH UINT32_MAX

/* It counts on when the room is used up, so that the caller learns how much it needs. */
typedef struct Output
{
	uint8_t    *data;
	size_t		room;
	size_t		length;
} Output;

static inline void
put(Output *out, const void *bytes, size_t length)
{
	if (out->length + length <= out->room)
		memcpy(out->data + out->length, bytes, length);
	out->length += length;
}

#define PUT(out, literal) put(out, "" literal, sizeof(literal) - 1)

static inline bool
needs_escape(uint8_t byte)
{
	return byte < 0x20 || byte == '"' || byte == '\\';
}

/* The same for any of eight bytes: subtracting n sets the top bit of an ASCII byte below n. */
static inline bool
any_needs_escape(const uint8_t *at)
{
	const uint64_t each = 0x0101010101010101;
	uint64_t	word;

	memcpy(&word, at, sizeof(word));
	return ((word - each * 0x20) | ((word ^ each * '"') - each) | ((word ^ each * '\\') - each)) & ~word & each * 0x80;
}

/* At most eight bytes.  They are gathered, because a call of memcpy() for each escape would take most of the time. */
static void
put_escaped_word(Output *out, const uint8_t *text, size_t length)
{
	static const char letters[] = {['\b'] = 'b', ['\t'] = 't', ['\n'] = 'n', ['\f'] = 'f', ['\r'] = 'r', ['"'] = '"', ['\\'] = '\\'};
	uint8_t		gathered[8 * 6],
			   *to = gathered;

	assert(length <= 8);
	for (size_t at = 0; at < length; at++)
	{
		uint8_t		byte = text[at];

		if (!needs_escape(byte))
			*to++ = byte;
		else if (letters[byte])
			to = (uint8_t *) memcpy(to, (char[]) {'\\', letters[byte]}, 2) + 2;
		else
			to = (uint8_t *) memcpy(to, (char[]) {'\\', 'u', '0', '0', "01"[byte >> 4], "0123456789abcdef"[byte & 15]}, 6) + 6;
	}
	put(out, gathered, (size_t) (to - gathered));
}

static void
put_escaped(Output *out, const uint8_t *text, size_t length)
{
	for (size_t at = 0; at < length;)
	{
		size_t		plain = at,
					word;

		while (length - at >= 8 && !any_needs_escape(text + at))
			at += 8;
		if (at > plain)
			put(out, text + plain, at - plain);
		word = length - at < 8 ? length - at : 8;
		put_escaped_word(out, text + at, word);
		at += word;
	}
}

static void
put_string(Output *out, const uint8_t *text, size_t length)
{
	PUT(out, "\"");
	put_escaped(out, text, length);
	PUT(out, "\"");
}

static size_t
skip_digits(const uint8_t *text, size_t length, size_t at)
{
	while (at < length && text[at] >= '0' && text[at] <= '9')
		at++;
	return at;
}

/* The length of the JSON integer with which the text begins, or 0 if there is none. */
static size_t
integer_bytes(const uint8_t *text, size_t length)
{
	size_t		first = length > 0 && text[0] == '-',
				end = skip_digits(text, length, first);

	return end == first + 1 || (end > first && text[first] != '0') ? end : 0;
}

/* A whole number gets a fraction, so that clients which tell integers from floats read a float. */
static void
put_float(Output *out, const uint8_t *text, size_t length)
{
	size_t		whole = integer_bytes(text, length),
				at = whole;

	if (at < length && text[at] == '.' && skip_digits(text, length, at + 1) > at + 1)
		at = skip_digits(text, length, at + 1);
	if (length - at > 2 && text[at] == 'e' && (text[at + 1] == '+' || text[at + 1] == '-'))
		at = skip_digits(text, length, at + 2);
	if (whole == 0 || at < length)
		put_string(out, text, length);
	else
	{
		put(out, text, length);
		if (whole == length)
			PUT(out, ".0");
	}
}

static bool
put_scalar(Output *out, char kind, const uint8_t *text, size_t length)
{
	assert(kind >= AS_STRING && kind <= AS_JSON);
	if (kind == AS_STRING)
		put_string(out, text, length);
	else if (kind == AS_BOOLEAN && length == 1 && text[0] == 't')
		PUT(out, "true");
	else if (kind == AS_BOOLEAN)
		PUT(out, "false");
	else if (kind == AS_FLOAT)
		put_float(out, text, length);
	else if (kind == AS_JSON || (length > 0 && integer_bytes(text, length) == length))
		put(out, text, length);
	else
		return false;
	return true;
}

/* An array's item, from behind its opening quotation mark.  Returns the position behind the closing one, or NULL. */
static const uint8_t *
put_quoted_item(Output *out, char kind, const uint8_t *at, const uint8_t *end)
{
	const uint8_t *piece = at;

	if (kind == AS_STRING)
		PUT(out, "\"");
	else if (kind != AS_JSON)
		return NULL;
	for (; at < end; at++)
	{
		if (*at != '"' && *at != '\\')
			continue;
		if (kind == AS_STRING)
			put_escaped(out, piece, (size_t) (at - piece));
		else
			put(out, piece, (size_t) (at - piece));
		piece = at + 1;
		if (*at == '"' && kind == AS_STRING)
			PUT(out, "\"");
		if (*at == '"')
			return piece;
		at += piece < end;		/* the byte after a backslash is no mark */
	}
	return NULL;
}

/* Returns the position behind the item, or NULL. */
static const uint8_t *
put_bare_item(Output *out, char kind, const uint8_t *item, const uint8_t *end)
{
	const uint8_t *at = item;

	while (at < end && *at != ',' && *at != '}')
		at++;
	if (at - item == 4 && memcmp(item, "NULL", 4) == 0)
		PUT(out, "null");
	else if (!put_scalar(out, kind, item, (size_t) (at - item)))
		return NULL;
	return at;
}

/* The text is like {1,NULL} or [0:1][1:1]={{"a b"},{c}}.  JSON has no place for the bounds. */
static bool
put_array(Output *out, char kind, const uint8_t *text, size_t length)
{
	const uint8_t *at = memchr(text, '{', length),
			   *end = text + length;
	bool		is_first = true;

	for (size_t depth = 0; at != NULL && at < end;)
	{
		if (*at == '}')
		{
			assert(depth > 0);
			PUT(out, "]");
			if (--depth == 0)
				return at + 1 == end;
			at++;
			is_first = false;
			continue;
		}
		if (!is_first)
		{
			if (*at++ != ',' || at == end || *at == '}')
				return false;
			PUT(out, ",");
		}
		is_first = *at == '{';
		if (is_first)
		{
			PUT(out, "[");
			depth++;
			at++;
		}
		else
			at = *at == '"' ? put_quoted_item(out, kind, at + 1, end) : put_bare_item(out, kind, at, end);
	}
	return false;
}

static bool
put_value(Output *out, char kind, const uint8_t *text, size_t length)
{
	if (kind == AS_NOTHING)
		return true;
	return kind & IN_ARRAY ? put_array(out, (char) (kind & ~IN_ARRAY), text, length) : put_scalar(out, kind, text, length);
}

/* False unless the body of the message has exactly the shape's columns. */
static bool
put_columns(Output *out, const uint8_t *at, const uint8_t *end, const char *shape)
{
	size_t		announced,
				count = 0;

	if (end - at < 2)
		return false;
	announced = (size_t) at[0] << 8 | at[1];
	for (at += 2; *shape; count++)
	{
		char		kind = *shape++;
		size_t		before = strlen(shape);
		uint32_t	length;

		if (end - at < 4)
			return false;
		length = network_u32(at);
		at += 4;
		put(out, shape, before);
		shape += before + 1;
		if (length == NULL_LENGTH)
			put(out, "null", kind == AS_NOTHING ? 0 : 4);
		else if (length <= (size_t) (end - at) && put_value(out, kind, at, length))
			at += length;
		else
			return false;
	}
	return count == announced && at == end;
}

/* The size of the DataRow message at "data", or 0 if there is no whole one. */
static size_t
row_bytes(const uint8_t *data, size_t length)
{
	size_t		size = length >= HEAD_BYTES && data[0] == 'D' ? (size_t) network_u32(data + 1) + 1 : 0;

	return size >= HEAD_BYTES && size <= length ? size : 0;
}

size_t
data_rows_span(const uint8_t *data, size_t length)
{
	size_t		at = 0;

	for (size_t size; (size = row_bytes(data + at, length - at)) > 0;)
		at += size;
	return at;
}

int64_t
data_rows_to_json(const uint8_t *rows, size_t length, const char *shape, bool as_objects, uint8_t *out, size_t room)
{
	Output		output = {out, room, 0};

	for (size_t at = 0, size; at < length; at += size)
	{
		size = row_bytes(rows + at, length - at);
		if (at > 0)
			PUT(&output, ",");
		put(&output, as_objects ? "{" : "[", 1);
		if (size == 0 || !put_columns(&output, rows + at + HEAD_BYTES, rows + at + size, shape))
			return -1;
		put(&output, as_objects ? "}" : "]", 1);
	}
	return (int64_t) output.length;
}
