/*
 * Inline redo of mutated pages and records: inline_redo_fuzz SEED ITERATIONS < requests, as the body of a frame has them.
 *
 * The sanitizers find access beyond the arguments.  Each request runs twice over different stack contents, so that bytes
 * from elsewhere would show in the result.
 */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "inline_redo.h"

#define PAGE 8192
#define CORPUS_BYTES (64 << 20)

static void
require(bool condition, const char *what)
{
	if (!condition)
	{
		(void) fprintf(stderr, "inline_redo_fuzz: %s\n", what);
		abort();
	}
}

static size_t
below(size_t bound)
{
	return (size_t) random() % bound;
}

/* Mostly where structure is: the page's header and line pointers, and both ends of the records. */
static void
mutate(uint8_t *body, size_t records_at, size_t bytes)
{
	size_t		places[] = {10 + below(10), 24 + below(64), below(bytes), records_at + below(80), bytes - 1 - below(24)};
	uint8_t    *at = body + places[below(5)] % bytes;
	uint8_t		values[] = {*at ^ 1 << below(8), *at + 1, *at - 1, 0, 0xFF, below(256)};

	*at = values[below(6)];
}

__attribute__((noinline, no_sanitize_address))
static void
fill_stack(int value)
{
	char		room[6 * PAGE];

	memset(room, value, sizeof(room));
	__asm__		volatile(""::"r"(room):"memory");
}

static bool
is_applied(const RedoRequest *request, const uint8_t *body)
{
	static _Alignas(8) uint8_t pages[2][PAGE + 1];	/* the second is not aligned, as in an answer to a compute */
	bool		applied[2];

	for (int i = 0; i < 2; i++)
	{
		fill_stack(-i);
		memset(pages[i], -i, PAGE);
		applied[i] = inline_redo(request, body, pages[i]);
	}
	require(applied[0] == applied[1] && (!applied[0] || memcmp(pages[0], pages[1], PAGE) == 0), "the result depends on other memory");
	return applied[0];
}

int
main(int argc, char **argv)
{
	static uint8_t corpus[CORPUS_BYTES];
	size_t		size = fread(corpus, 1, sizeof(corpus), stdin),
				applied = 0;

	require(argc == 3 && size > 0 && size < sizeof(corpus), "usage: inline_redo_fuzz SEED ITERATIONS < requests");
	srandom((unsigned) strtoul(argv[1], NULL, 10));
	for (size_t left = strtoul(argv[2], NULL, 10), at = 0; left > 0; left--)
	{
		RedoRequest request;
		const uint8_t *source = corpus + at + sizeof(request);
		size_t		base,
					bytes;
		uint8_t    *body;

		memcpy(&request, corpus + at, sizeof(request));
		base = request.has_base ? PAGE : 0;
		at = (at + sizeof(request) + base + request.record_bytes) % size;
		if (below(16) == 0)
			request.record_bytes -= (uint32_t) below(request.record_bytes);
		bytes = base + request.record_bytes;
		require((body = malloc(bytes)) != NULL, "out of memory");
		memcpy(body, source, bytes);
		for (size_t changes = 1 + below(4); changes > 0; changes--)
			mutate(body, base, bytes);
		applied += is_applied(&request, body);
		free(body);
	}
	(void) printf("%zu\n", applied);
	return 0;
}
