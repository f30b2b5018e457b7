/*
 * gather.c
 *		When many sessions commit at once, the walproposer gets their WAL in groups.
 *
 * Each append costs every safekeeper a sync.  A rented disk allows only so many operations a second, and stalls when
 * those are used up, so small appends are quick until they make everybody wait.  Commits also queue up when CPUs are short.
 * Both show as a crowd of commits in progress.  The walsender then keeps its messages until a quarter of that crowd
 * has joined them.  The other sessions go on meanwhile, and a crowd of fewer than eight never waits.
 *
 * Invariant: this decides when WAL is sent, never what is committed.
 */
#include "commit/commit.h"

#include "libpq/libpq.h"
#include "utils/timeout.h"

#define SHARE		4			/* of the crowd, in one group */
#define LONGEST_MS	4
#define MOST_BYTES	(64 * 1024)	/* a larger write gains nothing from growing */
#define FADING		(127.0 / 128)	/* of the crowd, with each group */

static const PQcommMethods *socket_methods;
static PQcommMethods gathering_methods;
static TimeoutId deadline;

static double crowd = 0;		/* the most commits that were lately in progress at once */
static uint32 begun_before = 0; /* the commits that had begun when the last group left */
static size_t kept_bytes = 0;	/* in the send buffer, which had nothing else */
static bool is_waiting = false;	/* the deadline is set */

void
neon_count_commit(bool begins)
{
	pg_atomic_fetch_add_u32(begins ? &neon_shared->commits_begun : &neon_shared->commits_ended, 1);
}

static void
release_group(void)
{
	if (is_waiting)
		disable_timeout(deadline, false);
	is_waiting = false;
	kept_bytes = 0;
	begun_before = pg_atomic_read_u32(&neon_shared->commits_begun);
	crowd *= FADING;
}

static bool
is_group_complete(void)
{
	uint32		ended = pg_atomic_read_u32(&neon_shared->commits_ended);
	uint32		begun;

	pg_read_barrier();			/* so that no commit has ended that has not begun */
	begun = pg_atomic_read_u32(&neon_shared->commits_begun);
	crowd = Max(crowd, begun - ended);
	if (is_waiting && get_timeout_indicator(deadline, false))
	{
		/* The crowd has left, or it waits for locks that this group holds. */
		crowd = Min(crowd, SHARE * (double) (begun - begun_before));
		return true;
	}
	return Max(1, begun - begun_before) >= (uint32) (crowd / SHARE) || kept_bytes >= MOST_BYTES;
}

static void
put_message(char type, const char *message, size_t length)
{
	bool		is_wal = type == 'd' && length > 0 && message[0] == 'w';

	if (is_wal && (kept_bytes > 0 || !socket_methods->is_send_pending()))
		kept_bytes += length;
	else if (kept_bytes > 0)
		release_group();
	socket_methods->putmessage_noblock(type, message, length);
}

/* The walsender calls this in each round of its loop, which new WAL, an answer or the deadline begins. */
static int
flush_if_writable(void)
{
	if (kept_bytes > 0 && is_group_complete())
		release_group();
	if (kept_bytes == 0)
		return socket_methods->flush_if_writable();
	if (!is_waiting)
		enable_timeout_after(deadline, LONGEST_MS);
	is_waiting = true;
	return 0;
}

/* The walsender reads no more WAL while it believes that it has some to send. */
static bool
is_send_pending(void)
{
	return kept_bytes == 0 && socket_methods->is_send_pending();
}

/* The signal's handler sets the latch, which is all that is needed. */
static void
on_deadline(void)
{
}

void
neon_gather_commits(void)
{
	Assert(neon_is_walproposer());
	deadline = RegisterTimeout(USER_TIMEOUT, on_deadline);
	socket_methods = PqCommMethods;
	gathering_methods = *socket_methods;
	gathering_methods.putmessage_noblock = put_message;
	gathering_methods.flush_if_writable = flush_if_writable;
	gathering_methods.is_send_pending = is_send_pending;
	PqCommMethods = &gathering_methods;
}
