/*
 * Streams of a backend for kept.c, in pieces of any size.  An intact one, cut off anywhere, must give the client exactly its
 * messages, and may resume only where a model says so.  A mutated one must not hurt.
 *
 * Usage: kept_fuzz SEED STREAMS.  Prints the number of streams.
 */
#include <assert.h>
#include <stdio.h>

#include "kept.h"
#include "network_order.h"

static uint64_t state;
static Bytes stream,
			for_client,
			snapshot,
			echoed;

static uint64_t
roll(uint64_t below)
{
	state ^= state << 13;
	state ^= state >> 7;
	state ^= state << 17;
	return state % below;
}

static void
put(Bytes *also, const uint8_t *data, size_t length)
{
	for (size_t i = 0; i < length; i++)
	{
		char		byte = data ? (char) data[i] : "~Z\0\1\377"[roll(5)];

		assert(bytes_append(&stream, &byte, 1) && (also == NULL || bytes_append(also, &byte, 1)));
	}
}

/* Whether the session can resume at its end. */
static bool
generate(uint64_t sent)
{
	for (;;)
	{
		bool		is_last = roll(8) == 0,
					is_mark = roll(3) == 0,
					leaves = is_last && is_mark && roll(2);
		uint8_t		head[MARK_HEAD_BYTES] = {is_mark ? MARK_TAG : (uint8_t) "ZDEC"[roll(4)]};
		size_t		size = is_mark ? MARK_HEAD_BYTES : 5,
					length = roll(3) ? roll(4) : roll(500) ? roll(300) : 100000;
		uint64_t	executed = sent - (is_last ? roll(3) : 3);

		network_put_u32(head + 1, (uint32_t) (size - 1 + length));
		head[5] = (uint8_t) (roll(2) * MARK_REPLACES | leaves * MARK_LEAVES);
		head[6] = roll(5) ? NO_OBSTACLE : OBSTACLE_LISTEN;
		network_put_u64(head + 7, executed);
		if (is_mark && (head[5] & MARK_REPLACES))
			bytes_clear(&snapshot);
		put(is_mark ? NULL : &for_client, head, size);
		put(is_mark ? &snapshot : &for_client, NULL, length);
		if (leaves)
			put(&echoed, NULL, sent - executed);
		if (is_last)
			return is_mark && head[6] == NO_OBSTACLE && (leaves || executed == sent);
	}
}

static bool
begins(const Bytes *whole, const Bytes *part)
{
	return part->end <= whole->end && (part->end == 0 || memcmp(whole->data, part->data, part->end) == 0);
}

static bool
try_one(void)
{
	Channel		compute = {.sent = 3 + roll(1000),.at_end = true};
	Kept	   *kept = kept_new();
	Bytes		passed = {0};
	bool		may_resume = generate(compute.sent),
				is_mutated = roll(3) == 0,
				resumes;
	size_t		end = roll(3) ? stream.end : roll(stream.end);

	for (uint64_t left = is_mutated ? 1 + roll(5) : 0; left > 0; left--)
		stream.data[roll(stream.end)] = (char) (roll(2) ? roll(16) : roll(256));
	for (size_t at = 0, length; at < end; at += length)
	{
		char	   *piece;

		length = 1 + roll(roll(2) && end - at > 6 ? 6 : end - at);
		piece = memcpy(malloc(length), stream.data + at, length);
		assert(bytes_append(&passed, piece, kept_filter(kept, piece, length)));
		free(piece);
	}
	resumes = kept_detach(kept, &compute) == NO_OBSTACLE;
	assert(is_mutated || (begins(&for_client, &passed) && resumes == (may_resume && end == stream.end)));
	if (!is_mutated && end == stream.end)
	{
		assert(passed.end == for_client.end && kept->snapshot.end == snapshot.end && kept->pending.end == echoed.end);
		assert(begins(&snapshot, &kept->snapshot) && begins(&echoed, &kept->pending));
	}
	kept_free(kept);
	for (int i = 0; i < 5; i++)
		bytes_clear((Bytes *[]) {&passed, &stream, &for_client, &snapshot, &echoed}[i]);
	return resumes;
}

int
main(int argc, char **argv)
{
	unsigned long wanted = argc == 3 ? strtoul(argv[2], NULL, 10) : 0,
				resumed = 0;

	if (wanted == 0)
		return 2;
	state = strtoull(argv[1], NULL, 10) * 2 + 1;
	for (unsigned long i = 0; i < wanted; i++)
		resumed += try_one();
	assert(resumed >= wanted / 100);
	printf("%lu streams\n", wanted);
	return 0;
}
