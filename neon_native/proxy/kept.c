/*
 * Follows the messages of a backend whose session the proxy keeps, and takes the marks out (marks.h).
 *
 * Invariant: a session can resume only if the backend's last message is a mark, and each byte that it was sent is either counted
 * in that mark or has come back unexecuted.  The stream comes from a tenant's process, so nothing in it is trusted.
 */
#include <stdatomic.h>

#include "invariant.h"
#include "kept.h"
#include "network_order.h"

#define HEAD_BYTES 5
#define FLAGS_AT 5
#define OBSTACLE_AT 6
#define EXECUTED_AT 7
#define TERMINATE "X\0\0\0\4"

#define ECHO_MAX_BYTES (64 << 20)	/* more than the buffers of two sockets hold */
#define GUARANTEED_BYTES (64 << 10) /* of each snapshot and echo, whatever other sessions hold */
#define SHARED_BYTES (1 << 30)		/* beyond that, for all of them together */

static atomic_size_t shared_bytes;

static size_t
shared_part(size_t length)
{
	return length > GUARANTEED_BYTES ? length - GUARANTEED_BYTES : 0;
}

static bool
hold(Bytes *bytes, const char *more, size_t length, size_t most)
{
	size_t		charge = shared_part(bytes->end + length) - shared_part(bytes->end);

	if (bytes->end + length > most || (charge > 0 && shared_bytes + charge > SHARED_BYTES) || !bytes_append(bytes, more, length))
		return false;
	if (charge > 0)
		shared_bytes += charge;
	return true;
}

static void
release(Bytes *bytes)
{
	ASSERT(shared_bytes >= shared_part(bytes->end));
	shared_bytes -= shared_part(bytes->end);
	bytes_clear(bytes);
}

Kept *
kept_new(void)
{
	return calloc(1, sizeof(Kept));
}

/* A backend has logged in, and has the snapshot if there is one.  It gets the pending bytes, and these.  False without memory. */
bool
kept_attach(Kept *kept, Channel *compute, const char *more, size_t length)
{
	bool		is_written;

	INVARIANT(compute->unsent.data == NULL && kept->head_bytes == 0 && kept->body_left == 0);
	memset(kept->head, 0, sizeof(kept->head));
	compute->sent = 0;
	is_written = channel_write(compute, kept->pending.data, kept->pending.end) && channel_write(compute, more, length);
	release(&kept->pending);
	return is_written;
}

static bool
is_at_mark(const Kept *kept)
{
	return kept->head[0] == MARK_TAG && kept->head_bytes == 0 && kept->body_left == 0 && !kept->is_corrupt;
}

/* Then the client's further bytes had better stay in its socket. */
bool
kept_is_leaving(const Kept *kept)
{
	return is_at_mark(kept) && (kept->head[FLAGS_AT] & MARK_LEAVES);
}

static size_t
read_head(Kept *kept, const char *data, size_t length, bool is_mark)
{
	size_t		whole = is_mark ? MARK_HEAD_BYTES : HEAD_BYTES;
	size_t		taken = length < whole - kept->head_bytes ? length : whole - kept->head_bytes;
	uint32_t	declared;

	memcpy(kept->head + kept->head_bytes, data, taken);
	if ((kept->head_bytes += (uint8_t) taken) < whole)
		return taken;
	kept->head_bytes = 0;
	declared = network_u32(kept->head + 1);
	kept->is_corrupt = declared < whole - 1;
	kept->body_left = declared - (uint32_t) (whole - 1);
	if (is_mark && (kept->head[FLAGS_AT] & MARK_REPLACES))
	{
		release(&kept->snapshot);
		kept->is_too_large = false;
	}
	return taken;
}

static size_t
read_body(Kept *kept, const char *data, size_t length, bool is_mark)
{
	size_t		taken = length < kept->body_left ? length : kept->body_left;

	kept->body_left -= (uint32_t) taken;
	if (is_mark && !kept->is_too_large && !hold(&kept->snapshot, data, taken, SNAPSHOT_MAX_BYTES))
	{
		release(&kept->snapshot);
		kept->is_too_large = true;
	}
	return taken;
}

/* Takes the next bytes from the backend, and moves those for the client to the front; how many they are. */
size_t
kept_filter(Kept *kept, char *data, size_t length)
{
	size_t		at = 0,
				passed = 0;

	while (at < length && !kept->is_corrupt && !kept_is_leaving(kept))
	{
		bool		is_mark = (kept->head_bytes == 0 && kept->body_left == 0 ? data[at] : (char) kept->head[0]) == MARK_TAG;
		size_t		taken = (kept->body_left == 0 ? read_head : read_body) (kept, data + at, length - at, is_mark);

		if (!is_mark && passed < at)
			memmove(data + passed, data + at, taken);
		passed += is_mark ? 0 : taken;
		at += taken;
	}
	if (kept_is_leaving(kept) && !kept->is_too_large)
		kept->is_too_large = !hold(&kept->pending, data + at, length - at, ECHO_MAX_BYTES);
	return passed;
}

/* Only to tell an ordinary end from a lost backend.  A query may end with the same bytes, so no resume depends on it. */
void
kept_note_client(Kept *kept, const char *data, size_t length)
{
	if (length > 0)
		kept->client_has_left = length >= HEAD_BYTES && memcmp(data + length - HEAD_BYTES, TERMINATE, HEAD_BYTES) == 0;
}

static bool
accounts_for_all(const Kept *kept, const Channel *compute)
{
	return is_at_mark(kept) && kept->pending.end <= compute->sent &&
		network_u64(kept->head + EXECUTED_AT) == compute->sent - kept->pending.end;
}

/* Whether the backend waits between two transactions, with nothing left to execute. */
bool
kept_is_idle(const Kept *kept, const Channel *compute)
{
	return !kept_is_leaving(kept) && compute->unsent.data == NULL && accounts_for_all(kept, compute);
}

/* Whether nothing of use can come from the backend any more. */
bool
kept_has_left(const Kept *kept, const Channel *compute)
{
	return compute->at_end || kept->is_corrupt ||
		(kept_is_leaving(kept) && (kept->is_too_large || kept->pending.end > compute->sent || accounts_for_all(kept, compute)));
}

/* Once, when the relay is done with a backend.  NO_OBSTACLE if another one can be attached. */
int
kept_detach(Kept *kept, const Channel *compute)
{
	const Bytes *unsent = &compute->unsent;
	bool		is_within = kept->head_bytes > 0 || kept->body_left > 0;

	if (!kept_has_left(kept, compute))
		return KEPT_CLOSED;
	if (kept->is_corrupt || (is_within && kept->head[0] != MARK_TAG))
		return KEPT_TORN;
	if (kept_is_leaving(kept) && kept->is_too_large)
		return OBSTACLE_TOO_LARGE;
	if (!accounts_for_all(kept, compute))
		return kept->client_has_left || kept->head[0] == 'E' ? KEPT_CLOSED : OBSTACLE_IN_FLIGHT;
	if (kept->head[OBSTACLE_AT] != NO_OBSTACLE)
		return kept->head[OBSTACLE_AT];
	if (kept->is_too_large || (unsent->data && !hold(&kept->pending, unsent->data + unsent->begin, unsent->end - unsent->begin, ECHO_MAX_BYTES)))
		return OBSTACLE_TOO_LARGE;
	return kept->pending.end > 0 && kept->pending.data[0] == TERMINATE[0] ? KEPT_CLOSED : NO_OBSTACLE;
}

const char *
kept_snapshot(const Kept *kept, size_t *length)
{
	*length = kept->snapshot.end;
	return kept->snapshot.data;
}

bool
kept_has_pending(const Kept *kept)
{
	return kept->pending.end > 0;
}

void
kept_free(Kept *kept)
{
	release(&kept->snapshot);
	release(&kept->pending);
	free(kept);
}
