/*
 * A thread serves a connection until a request comes that it cannot answer with a page.  That request, and what follows it,
 * goes back to Python unanswered.  So the thread may wait for disk, redo helper and client.
 *
 * If the last batch was costly, as after a bulk UPDATE, the pool's threads read parts of the next one.  Each part has its own
 * reader and its own places in the answer, which is sent when all parts have ended.
 *
 * Invariant: LSN and size of the relation are applied as in page_service/requests.py.
 */
#include "pagestream.h"

#include <errno.h>
#include <poll.h>
#include <string.h>
#include <sys/param.h>
#include <sys/socket.h>
#include <time.h>

#include "pool.h"

#define FRAME_HEAD 5			/* of CopyData */
#define GET_PAGE 2
#define PAGE_ANSWER 102
#define REQUEST_ID 8			/* protocol 3 has it behind the tag, and its answer repeats the request */
#define FIELDS 33				/* at the end of a request: two LSNs, tablespace, database, relation, fork, block */
#define INIT_FORK 3
#define TABLESPACE_MAX 0xFFFF
#define BUSY_WAIT_US 100
#define SLEEPS_MAX 255
#define PART_US 200				/* less work is not worth waking a thread */

/* Of all connections: they share the threads that one may have, so that many scans at once cost no more than without them. */
static int	further_parts;

typedef struct Stream
{
	Reader		reader;
	int			most_parts;
	uint64_t	page_ns;		/* what a page of the last batch cost */
	int			socket;
	size_t		request_bytes;
	size_t		answer_head;	/* the bytes in front of the page */
	uint8_t    *answers;
	Read		size;			/* the last size that was read */
	uint32_t	blocks;
	uint32_t	sleeps;			/* so many waits are not busy ones, */
	uint32_t	penalty;		/* and so many after the next miss */
	uint64_t   *served;
	PagestreamStatistics *statistics;
} Stream;

/* The blocks of the fork that a page belongs to come to stream->blocks. */
static bool
read_size(Stream *stream, const Read *page)
{
	Read		size = {page->key_hi, page->key_lo | SIZE_BLOCK, page->lsn, (uint8_t *) &stream->blocks, READ_LEFT};
	Read	   *last = &stream->size;

	if (last->status == READ_LEFT || last->key_hi != size.key_hi || last->key_lo != size.key_lo || last->lsn != size.lsn)
	{
		*last = size;
		reader_read(&stream->reader, last, 1);
		if (last->status == READ_MISSING)
			stream->blocks = 0;
	}
	return last->status != READ_LEFT;
}

/* Write the head of the answer and prepare the read of its page; false when Python must answer. */
static bool
prepare(Stream *stream, const uint8_t *request, uint64_t last_record_lsn, uint64_t *kept_lsn, uint8_t *answer, Read *read)
{
	const uint8_t *fields = request + stream->request_bytes - FIELDS;
	uint64_t	wanted = network_u64(fields),
				since = network_u64(fields + 8),
				spc = network_u32(fields + 16),
				db = network_u32(fields + 20),
				rel = network_u32(fields + 24),
				fork = fields[28],
				block = network_u32(fields + 29);

	if (request[0] != 'd' || network_u32(request + 1) != stream->request_bytes - 1 || request[FRAME_HEAD] != GET_PAGE ||
		wanted == 0 || wanted < since || since > last_record_lsn || spc > TABLESPACE_MAX || rel == 0 || fork > INIT_FORK)
		return false;
	*read = (Read) {spc << 40 | db << 8 | rel >> 24, rel << 40 | fork << 32 | block,
	wanted < last_record_lsn ? wanted : last_record_lsn, answer + stream->answer_head, READ_LEFT};
	if ((read->lsn != *kept_lsn && !reader_keeps(&stream->reader, read->lsn)) || !read_size(stream, read))
		return false;
	*kept_lsn = read->lsn;
	if (block >= stream->blocks)
	{
		memset(read->out, 0, PAGE_BYTES);
		read->status = READ_DONE;
	}
	memcpy(answer, request, stream->answer_head);
	network_put_u32(answer + 1, (uint32_t) stream->answer_head + PAGE_BYTES - 1);
	answer[FRAME_HEAD] = PAGE_ANSWER;
	return true;
}

/* Wait until the socket is ready; false when it is not in time. */
static bool
wait_for(int socket, short events, int timeout_ms)
{
	struct pollfd waiting = {.fd = socket,.events = events};
	int			ready;

	do
		ready = poll(&waiting, 1, timeout_ms);
	while (ready < 0 && errno == EINTR);
	return ready > 0;
}

static bool
send_all(int socket, const uint8_t *data, size_t bytes)
{
	while (bytes > 0)
	{
		ssize_t		sent = send(socket, data, bytes, MSG_NOSIGNAL | MSG_DONTWAIT);

		if (sent > 0)
		{
			data += sent;
			bytes -= (size_t) sent;
		}
		else if (errno == EAGAIN)
			wait_for(socket, POLLOUT, -1);
		else if (errno != EINTR)
			return false;
	}
	return true;
}

static uint64_t
now_us(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return (uint64_t) now.tv_sec * 1000000 + (uint64_t) now.tv_nsec / 1000;
}

static void
count_batch(PagestreamStatistics *statistics, size_t pages, uint64_t microseconds)
{
	int			bucket = 0;

	while (bucket < PAGESTREAM_TIME_BUCKETS - 1 && statistics->bounds_us[bucket] != 0 && statistics->bounds_us[bucket] < microseconds)
		bucket++;
	statistics->batches_by_time[bucket]++;
	statistics->batches_by_size[pages]++;
	statistics->microseconds += microseconds;
}

typedef struct Batch
{
	Reader	   *reader;			/* the connection's, for the first part */
	const Timeline *timeline;
	Read	   *reads;
	size_t		count;
	size_t		parts;
	uint64_t	took_us;		/* of all parts together */
} Batch;

static void
read_part(void *context, int part)
{
	Batch	   *batch = context;
	size_t		first = batch->count * (size_t) part / batch->parts,
				count = batch->count * (size_t) (part + 1) / batch->parts - first;
	uint64_t	begun_us = now_us();

	if (part == 0)
		reader_read(batch->reader, batch->reads, count);
	else
		timeline_read(batch->timeline, NULL, batch->reads + first, count, true, NULL);
	__atomic_add_fetch(&batch->took_us, now_us() - begun_us, __ATOMIC_RELAXED);
}

static void
read_in_parts(Stream *stream, Read *reads, size_t count)
{
	int			wanted = (int) MIN(count * stream->page_ns / (1000 * PART_US), count) - 1,
				taken = __atomic_load_n(&further_parts, __ATOMIC_RELAXED),
				further;
	Batch		batch = {&stream->reader, stream->reader.timeline, reads, count, 1, 0};

	do
		further = MAX(0, MIN(wanted, stream->most_parts - 1 - taken));
	while (further > 0 &&
		   !__atomic_compare_exchange_n(&further_parts, &taken, taken + further, true, __ATOMIC_RELAXED, __ATOMIC_RELAXED));
	batch.parts += (size_t) further;
	pool_run((int) batch.parts, read_part, &batch);
	if (further > 0)
		__atomic_sub_fetch(&further_parts, further, __ATOMIC_RELAXED);
	stream->page_ns = count > 0 ? 1000 * batch.took_us / count : 0;
}

/* Answer these requests as far as possible; how many, or -1 when the connection is broken. */
static ssize_t
answer_batch(Stream *stream, const uint8_t *requests, size_t count)
{
	Read		reads[PAGESTREAM_BATCH];
	size_t		answer_bytes = stream->answer_head + PAGE_BYTES,
				prepared = 0,
				done = 0;
	uint64_t	begun_us = now_us(),
				last_record_lsn = PUBLISHED(stream->reader.timeline->last_record_lsn),
				kept_lsn = UINT64_MAX;

	while (prepared < count && prepare(stream, requests + prepared * stream->request_bytes, last_record_lsn, &kept_lsn,
									   stream->answers + prepared * answer_bytes, &reads[prepared]))
		prepared++;
	read_in_parts(stream, reads, prepared);
	while (done < prepared && reads[done].status == READ_DONE)
		done++;
	*stream->served += done;
	if (done > 0)
		count_batch(stream->statistics, done, now_us() - begun_us);
	return send_all(stream->socket, stream->answers, done * answer_bytes) ? (ssize_t) done : -1;
}

/* Whether these bytes can be the beginning of a request. */
static bool
begins_request(const Stream *stream, const uint8_t *bytes, size_t count)
{
	return count == 0 || (bytes[0] == 'd' && (count < FRAME_HEAD || network_u32(bytes + 1) == stream->request_bytes - 1));
}

/*
 * Receive without sleeping, for a short time.  A compute on the same host or switch sends its next request sooner than an idle
 * CPU wakes up.  Each miss doubles the number of waits that sleep at once, so a distant or busy client costs next to no CPU.
 */
static ssize_t
receive_soon(Stream *stream, uint8_t *input, size_t room)
{
	if (stream->sleeps > 0)
	{
		stream->sleeps--;
		return -1;
	}
	for (uint64_t until_us = now_us() + BUSY_WAIT_US; now_us() < until_us;)
	{
		ssize_t		got = recv(stream->socket, input, room, MSG_DONTWAIT);

		if (got >= 0)
		{
			stream->penalty /= 2;
			return got;
		}
	}
	stream->sleeps = stream->penalty;
	stream->penalty = stream->penalty < SLEEPS_MAX ? 2 * stream->penalty + 1 : SLEEPS_MAX;
	return -1;
}

static int64_t
serve(Stream *stream, int idle_ms, uint8_t *input, size_t filled)
{
	for (;;)
	{
		size_t		count = filled / stream->request_bytes;
		ssize_t		got;

		if (count > 0)
		{
			count = count < PAGESTREAM_BATCH ? count : PAGESTREAM_BATCH;
			if ((got = answer_batch(stream, input, count)) < 0)
				return -1;
			filled -= (size_t) got * stream->request_bytes;
			memmove(input, input + (size_t) got * stream->request_bytes, filled);
			if ((size_t) got < count)
				return (int64_t) filled;
			continue;
		}
		if (!begins_request(stream, input, filled))
			return (int64_t) filled;
		if ((got = receive_soon(stream, input + filled, PAGESTREAM_INPUT_BYTES - filled)) < 0)
		{
			if (!wait_for(stream->socket, POLLIN, idle_ms))
				return (int64_t) filled;
			got = recv(stream->socket, input + filled, PAGESTREAM_INPUT_BYTES - filled, MSG_DONTWAIT);
		}
		if (got > 0)
			filled += (size_t) got;
		else if (got == 0 || (errno != EINTR && errno != EAGAIN))
			return (int64_t) filled;	/* Python will find out why */
	}
}

/*
 * Answer the requests in "input" and those that come through the socket, until one is not for here, none comes for idle_ms, or
 * the connection ends.  "input" has room for PAGESTREAM_INPUT_BYTES, and in the end what was received and not answered.  The
 * result is how many bytes that are, or -1 when the connection is broken.  Up to "most_parts" threads read one batch.
 */
int64_t
pagestream_serve(const Timeline *timeline, int socket, int version, int idle_ms, int most_parts, uint8_t *input, size_t filled,
				 uint64_t *served, PagestreamStatistics *statistics)
{
	Stream		stream = {.most_parts = most_parts,.socket = socket,.served = served,.statistics = statistics};
	int64_t		left = (int64_t) filled;

	stream.request_bytes = FRAME_HEAD + 1 + (version >= 3 ? REQUEST_ID : 0) + FIELDS;
	stream.answer_head = version >= 3 ? stream.request_bytes : FRAME_HEAD + 1;
	INVARIANT(filled <= PAGESTREAM_INPUT_BYTES);
	stream.answers = malloc(PAGESTREAM_BATCH * (stream.answer_head + PAGE_BYTES));
	if (stream.answers != NULL)
	{
		reader_begin(&stream.reader, timeline, NULL, true);
		left = serve(&stream, idle_ms, input, filled);
		reader_end(&stream.reader);
	}
	free(stream.answers);
	return left;
}
