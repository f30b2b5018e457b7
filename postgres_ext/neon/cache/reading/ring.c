/*
 * ring.c
 *		The pages that one process has requested and received.
 *
 * Responses come in the order of the requests.  A page keeps its slot until it is read, or
 * the slot is needed.  It counts only while the map says that the block is absent, and its
 * chunk has the stamp of the request: else it may have been changed and evicted since.
 */
#include "cache/cache.h"

#include <sys/mman.h>

#include "access/htup_details.h"
#include "miscadmin.h"
#include "postmaster/startup.h"
#include "storage/bufpage.h"
#include "storage/latch.h"
#include "utils/timestamp.h"

#define WAIT_SLICE_MS	500		/* how often a waiting process looks for a moved pageserver */
#define BACKOFF_MS_MAX	1000
#define PREFETCHES_SENT	8
#define NO_SLOT			(-1)
#define BUSY_WAIT_US	80
#define SLEEPS_MAX		255

typedef enum SlotState
{
	SLOT_EMPTY, SLOT_IN_FLIGHT, SLOT_PAGE, SLOT_READ, SLOT_ERROR
} SlotState;

typedef struct Slot
{
	NeonMapEntry *entry;
	BlockNumber block;
	uint32		stamp;			/* of its chunk, before the request */
	SlotState	state;			/* SLOT_READ: a page that is still to be installed; SLOT_ERROR: its page holds the message */
	NeonReason	reason;
	int			next;			/* in its bucket */
	uint64		request;
	uint64		depth;			/* the round trips that this process has made, one after the other, when it has this page */
} Slot;

/* How long one read has been failing. */
typedef struct Retry
{
	TimestampTz deadline;		/* 0 before the first failure */
	int			attempts;
	int			backoff_ms;
} Retry;

static int	ring_size = 0;		/* power of two */
static int	ring_used = 0;
static char *ring_pages;
static Slot *ring;
static int *buckets;			/* slots, by a hash of their blocks */
static int *in_flight;			/* slots, by the numbers of their requests */
static uint64 ring_head = 0;	/* next request */
static uint64 ring_received = 0;	/* next response */
static uint64 ring_flushed = 0;
static uint64 depth = 0;
static int	read_slot = NO_SLOT;	/* the one in state SLOT_READ */

#define SLOT(i)			(&ring[i])
#define PAGE(i)			(ring_pages + (i) * (size_t) BLCKSZ)
#define SLOT_OF(request)	(in_flight[(request) & (ring_size - 1)])
#define BUCKET(entry, block)	(&buckets[((entry)->rel * 0x9E3779B1u + (block)) & (ring_size - 1)])
#define IN_FLIGHT_MAX	((uint64) ring_size * 3 / 4)

static void
make_ring(void)
{
	int			size = 32;
	size_t		pages_bytes;

	while (size < 4 * neon_readahead_buffer_size)
		size *= 2;
	pages_bytes = (size_t) size * BLCKSZ;
	ring_pages = mmap(NULL, pages_bytes + size * (sizeof(Slot) + 2 * sizeof(int)), PROT_READ | PROT_WRITE,
					  MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	if (ring_pages == MAP_FAILED)
		ereport(ERROR, (errcode(ERRCODE_OUT_OF_MEMORY), errmsg("could not allocate the read-ahead buffer: %m")));
	ring = (Slot *) (ring_pages + pages_bytes);
	buckets = (int *) (ring + size);
	in_flight = buckets + size;
	for (int i = 0; i < size; i++)
		buckets[i] = NO_SLOT;
	ring_size = size;
}

static void
free_slots(int first, int count)
{
	for (int i = first; i < first + count; i++)
	{
		int		   *link = BUCKET(SLOT(i)->entry, SLOT(i)->block);

		NeonEnsure(SLOT(i)->state != SLOT_EMPTY);
		while (*link != i)
			link = &SLOT(*link)->next;
		*link = SLOT(i)->next;
		SLOT(i)->state = SLOT_EMPTY;
		ring_used--;
		if (i == read_slot)
			read_slot = NO_SLOT;
	}
}

/* After a lost connection the answers will not come; pages that are here stay good. */
static void
forget_in_flight(void)
{
	while (ring_received < ring_head)
		free_slots(SLOT_OF(ring_received++), 1);
}

static bool
lost(void)
{
	neon_pagestream_disconnect();
	forget_in_flight();
	return false;
}

/*
 * WAL has no hint bits.  A reader would set them, and the dirty page would then have to be written to the cache.
 * On a page that is all-visible, every tuple's insertion is known to have committed.
 */
static void
set_hint_bits(Page page)
{
	PageHeader	header = (PageHeader) page;

	if (!PageIsAllVisible(page) || header->pd_special != BLCKSZ || header->pd_lower > BLCKSZ)
		return;
	for (OffsetNumber number = PageGetMaxOffsetNumber(page); number >= FirstOffsetNumber; number--)
	{
		ItemId		item = PageGetItemId(page, number);
		HeapTupleHeader tuple = (HeapTupleHeader) (page + ItemIdGetOffset(item));

		if (ItemIdIsNormal(item) && ItemIdGetOffset(item) + SizeofHeapTupleHeader <= BLCKSZ &&
			(tuple->t_infomask & (HEAP_XMIN_FROZEN | HEAP_MOVED)) == 0)
			tuple->t_infomask |= HEAP_XMIN_COMMITTED;
	}
}

static bool
take_response(const NeonPageResponse *response)
{
	Slot	   *slot = SLOT(SLOT_OF(ring_received));
	char	   *page = PAGE(SLOT_OF(ring_received));
	const char *error = response->error;

	if (ring_received == ring_head || response->request_id != ring_received)
		return false;
	NeonEnsure(slot->state == SLOT_IN_FLIGHT && slot->request == ring_received);
	if (error == NULL)
	{
		if (response->block != slot->block || response->rel != slot->entry->rel || response->db != slot->entry->db ||
			response->spc != slot->entry->spc || response->fork != slot->entry->fork)
			return false;
		memcpy(page, response->page, BLCKSZ);
		/* not in production: the pages of an imported cluster can have any LSN */
		Assert(slot->entry->fork != MAIN_FORKNUM || PageGetLSN(page) <= neon_horizon());
		error = neon_restore_transient(slot->entry, slot->block, page);
		set_hint_bits(page);
		/* pages rebuilt from WAL carry no checksum; the buffer manager verifies it if the cluster has them */
		PageSetChecksumInplace(page, slot->block);
	}
	if (error != NULL)
		strlcpy(page, error, BLCKSZ);
	slot->state = error != NULL ? SLOT_ERROR : SLOT_PAGE;
	ring_received++;
	return true;
}

/* Take all responses that are here.  False when the connection is broken. */
static bool
pump(void)
{
	NeonPageResponse response;
	NeonReceived what;
	uint64		before = ring_received;

	while (ring_received < ring_head && (what = neon_pagestream_receive(&response)) != NEON_RECEIVED_NOTHING)
	{
		if (what == NEON_RECEIVED_BROKEN)
			return lost();
		if (!take_response(&response))
		{
			ereport(LOG,
					(errcode(ERRCODE_PROTOCOL_VIOLATION),
					 errmsg("pageserver %s sent a response that does not match the pending request", neon_pagestream_peer())));
			return lost();
		}
	}
	if (ring_received > before)
		neon_count(NEON_PAGES_FETCHED, ring_received - before);
	return true;
}

/* Install the page that has been read and is not in the local file yet, if there is one. */
static bool
install_read_page(void)
{
	int			i = read_slot;

	if (i == NO_SLOT)
		return false;
	free_slots(i, 1);
	(void) neon_install(SLOT(i)->entry, SLOT(i)->block, PAGE(i), 1, SLOT(i)->stamp);
	return true;
}

/*
 * Poll for the answer of slot i for a short time: a pageserver on the same host or switch answers sooner than an idle CPU wakes
 * up.  Each miss doubles the number of waits that sleep at once.  False when the connection is broken.
 */
static bool
poll_for_slot(int i)
{
	static uint32 sleeps = 0,
				penalty = 0;
	TimestampTz started = GetCurrentTimestamp();

	if (sleeps > 0)
	{
		sleeps--;
		return true;
	}
	while (SLOT(i)->state == SLOT_IN_FLIGHT)
	{
		if ((uint64) (GetCurrentTimestamp() - started) > BUSY_WAIT_US)
		{
			sleeps = penalty;
			penalty = Min(2 * penalty + 1, SLEEPS_MAX);
			return true;
		}
		if (!pump())
			return false;
	}
	penalty /= 2;
	return true;
}

/* Wait until slot i has its answer.  False when the connection is broken. */
static bool
wait_for_slot(int i)
{
	TimestampTz started = 0;
	bool		logged = false;

	for (;;)
	{
		if (SLOT(i)->state == SLOT_IN_FLIGHT && !pump())
			return false;
		if (SLOT(i)->state != SLOT_IN_FLIGHT)
			return true;
		if (started == 0)
		{
			started = GetCurrentTimestamp();
			neon_count(NEON_READS_WAITED, 1);
		}
		else if (neon_pageserver_response_disconnect_timeout > 0 &&
				 TimestampDifferenceExceeds(started, GetCurrentTimestamp(), neon_pageserver_response_disconnect_timeout))
		{
			ereport(LOG,
					(errmsg("no answer from pageserver %s for %d ms, reconnecting",
							neon_pagestream_peer(), neon_pageserver_response_disconnect_timeout)));
			return lost();
		}
		else if (!logged && neon_pageserver_response_log_timeout > 0 &&
				 TimestampDifferenceExceeds(started, GetCurrentTimestamp(), neon_pageserver_response_log_timeout))
		{
			ereport(LOG,
					(errmsg("no answer from pageserver %s for %d ms, still waiting",
							neon_pagestream_peer(), neon_pageserver_response_log_timeout)));
			logged = true;
		}
		if (!neon_pagestream_flush())
			return lost();
		if (install_read_page())
			continue;
		if (!poll_for_slot(i))
			return false;
		if (SLOT(i)->state == SLOT_IN_FLIGHT)
			neon_pagestream_wait(WAIT_SLICE_MS);
		if (!neon_pagestream_connected())
			return lost();
	}
}

/* Received pages in a row from slot i on that one write can install. */
static uint32
received_run(int i)
{
	const Slot *first = SLOT(i);
	int			n = 1;

	while (i + n < ring_size && (first->block + n) % NEON_CHUNK_BLOCKS != 0 &&
		   SLOT(i + n)->state == SLOT_PAGE && SLOT(i + n)->entry == first->entry && SLOT(i + n)->block == first->block + n &&
		   SLOT(i + n)->stamp == first->stamp)
		n++;
	return n;
}

/*
 * An empty slot.  Unread pages go to the cache while that has room.  Otherwise they stay as long as possible, so that
 * the many lookups of a join do not push out what its outer scan has read ahead.
 */
static int
take_slot(void)
{
	static int	hand = 0;

	Assert(ring_head - ring_received < IN_FLIGHT_MAX);
	if (ring_used <= 1)
		hand = 0;				/* a process that fetches single pages touches little memory */
	for (;;)
	{
		int			i = hand;
		Slot	   *slot = SLOT(i);
		uint64		age_max = ring_used < ring_size * 7 / 8 ? 64 * (uint64) ring_size : IN_FLIGHT_MAX;

		hand = (hand + 1) & (ring_size - 1);
		if (slot->state == SLOT_PAGE && neon_cache_has_room())
		{
			uint32		installed = neon_install(slot->entry, slot->block, PAGE(i), received_run(i), slot->stamp);

			free_slots(i, Max(installed, 1));
		}
		else if (slot->state == SLOT_ERROR || (slot->state == SLOT_PAGE && ring_head - slot->request >= age_max))
			free_slots(i, 1);
		if (slot->state == SLOT_EMPTY)
			return i;
	}
}

static int
find_slot(const NeonMapEntry *entry, BlockNumber block)
{
	int			i = *BUCKET(entry, block);

	while (i != NO_SLOT && (SLOT(i)->block != block || SLOT(i)->entry != entry || SLOT(i)->stamp != neon_entry_stamp(entry, block)))
		i = SLOT(i)->next;
	return i;
}

/* Queue a request, which may not be sent yet.  Its slot, or NO_SLOT when the connection is broken. */
static int
request(NeonMapEntry *entry, BlockNumber block, NeonReason reason)
{
	int			i = take_slot();
	uint32		stamp = neon_entry_stamp(entry, block); /* before the horizon is read */

	if (!neon_pagestream_request(ring_head, entry, block))
	{
		lost();
		return NO_SLOT;
	}
	*SLOT(i) = (Slot) {entry, block, stamp, SLOT_IN_FLIGHT, reason, *BUCKET(entry, block), ring_head, depth + 1};
	*BUCKET(entry, block) = SLOT_OF(ring_head++) = i;
	ring_used++;
	neon_explain_count(NEON_EXPLAIN_REQUESTS, 1);
	return i;
}

/* Prepare for requests ahead without a read; false when the pageserver cannot be reached. */
bool
neon_open_ring(void)
{
	if (ring_size == 0)
		make_ring();
	if (neon_pagestream_connected())
		return true;
	forget_in_flight();
	return neon_pagestream_connect();
}

/* Ask for an absent block, if that needs no waiting; false if that is no news.  It is sent by neon_send_requests(). */
bool
neon_request_ahead(NeonMapEntry *entry, BlockNumber block, NeonReason reason)
{
	int			i;

	if (ring_size == 0 || !neon_pagestream_connected())
		return false;
	if ((i = find_slot(entry, block)) != NO_SLOT)
	{
		if (reason != NEON_PROBE || SLOT(i)->reason == NEON_PROBE)
			return false;
		SLOT(i)->reason = reason;
		return true;
	}
	if (ring_head - ring_received == IN_FLIGHT_MAX && (!pump() || ring_head - ring_received == IN_FLIGHT_MAX))
		return false;
	return request(entry, block, reason) != NO_SLOT;
}

void
neon_send_requests(void)
{
	if (ring_flushed < ring_head && !neon_pagestream_flush())
		lost();
	ring_flushed = ring_head;
}

/* The server's hint that the block will be read.  Hints come in groups, and one message for several costs less. */
void
neon_prefetch_block(NeonMapEntry *entry, BlockNumber block)
{
	if (neon_request_ahead(entry, block, NEON_HINT) && ring_head - ring_flushed >= PREFETCHES_SENT)
		neon_send_requests();
}

/* Whether a read of the block would need no further request.  Unlike a read, it raises no ERROR for the pageserver's failures. */
bool
neon_await_block(NeonMapEntry *entry, BlockNumber block)
{
	int			i = ring_size == 0 ? NO_SLOT : find_slot(entry, block);

	return i != NO_SLOT && wait_for_slot(i) && SLOT(i)->state != SLOT_ERROR;
}

static void
note_depth(int i)
{
	if (SLOT(i)->depth > depth)
	{
		neon_count(NEON_ROUND_TRIPS, 1);
		neon_explain_count(NEON_EXPLAIN_ROUND_TRIPS, 1);
		depth = SLOT(i)->depth;
	}
}

/* Wait for all requested pages, and put them into the cache. */
void
neon_install_requested(void)
{
	if (ring_received < ring_head)
		(void) wait_for_slot(SLOT_OF(ring_head - 1));
	for (int i = 0; i < ring_size; i++)
		if (SLOT(i)->state == SLOT_PAGE)
		{
			uint32		installed = neon_install(SLOT(i)->entry, SLOT(i)->block, PAGE(i), received_run(i), SLOT(i)->stamp);

			note_depth(i);
			free_slots(i, Max(installed, 1));
		}
}

/* After a failure: wait before the next attempt, or give up with an ERROR. */
static void
back_off(Retry *retry, const NeonMapEntry *entry, BlockNumber block)
{
	TimestampTz now = GetCurrentTimestamp();
	TimestampTz until;

	neon_count(NEON_RECONNECTS, 1);
	if (retry->deadline == 0)
	{
		/* a connection that was idle may simply be gone: the first new attempt is at once */
		retry->deadline = TimestampTzPlusMilliseconds(now, neon_pageserver_retry_timeout);
		retry->backoff_ms = 5;
		return;
	}
	if (MyBackendType == B_STARTUP)	/* an ERROR in replay would end the server */
	{
		HandleStartupProcInterrupts();
		retry->deadline = TimestampTzPlusMilliseconds(now, BACKOFF_MS_MAX);
	}
	else if (now >= retry->deadline || ++retry->attempts > neon_max_reconnect_attempts)
		ereport(ERROR,
				(errcode(ERRCODE_CONNECTION_FAILURE),
				 errmsg("could not read block %u of relation %u/%u/%u fork %u from pageserver %s",
						block, entry->spc, entry->db, entry->rel, entry->fork, neon_pagestream_peer()),
				 errdetail("Last failure: %s.", neon_pagestream_error()),
				 errhint("Retry the statement when the pageserver is reachable again.")));
	until = Min(TimestampTzPlusMilliseconds(now, retry->backoff_ms), retry->deadline);
	retry->backoff_ms = Min(retry->backoff_ms * 2, BACKOFF_MS_MAX);
	while ((now = GetCurrentTimestamp()) < until)
	{
		neon_wait_on_latch(TimestampDifferenceMilliseconds(now, until), NEON_WAIT_PAGESERVER_RETRY);
		CHECK_FOR_INTERRUPTS();
	}
}

/* The block's slot, with its answer; NO_SLOT when the connection is broken. */
static int
answered_slot(NeonMapEntry *entry, BlockNumber block)
{
	int			i;

	if (!neon_pagestream_connected())
		forget_in_flight();
	/* reading ahead can take the slot of an old page, and an eviction can void it */
	for (bool is_first = true;; is_first = false)
	{
		bool		was_requested = (i = find_slot(entry, block)) != NO_SLOT;

		if (!was_requested &&
			((!neon_pagestream_connected() && !neon_pagestream_connect()) ||
			 (ring_head - ring_received == IN_FLIGHT_MAX && !wait_for_slot(SLOT_OF(ring_received))) ||
			 (i = request(entry, block, NEON_GUESS)) == NO_SLOT))
			return NO_SLOT;
		if (!is_first)
			break;
		neon_explain_count(was_requested ? NEON_EXPLAIN_PREFETCH_HITS : NEON_EXPLAIN_PREFETCH_MISSES, 1);
		if (SLOT(i)->reason == NEON_PROBE)
			break;
		if (neon_read_ahead(entry, block, was_requested, SLOT(i)->reason == NEON_HINT, neon_request_ahead) || !was_requested)
			neon_send_requests();
	}
	return wait_for_slot(i) ? i : NO_SLOT;
}

static int	current_run;		/* slot of the run that the caller is looking at */

/*
 * Get the page of an absent block.  It stays valid until neon_keep_fetched() or
 * neon_drop_fetched(), one of which must follow.
 */
const char *
neon_fetch(NeonMapEntry *entry, BlockNumber block)
{
	Retry		retry = {0};
	uint64		before = ring_head;
	TimestampTz started = GetCurrentTimestamp();
	int			i;

	if (ring_size == 0)
		make_ring();
	while ((i = answered_slot(entry, block)) == NO_SLOT || SLOT(i)->state == SLOT_ERROR)
	{
		if (i == NO_SLOT)
		{
			back_off(&retry, entry, block);
			continue;
		}
		free_slots(i, 1);
		if (SLOT(i)->request >= before) /* else it was read ahead, maybe long ago: what failed then may go now */
			ereport(ERROR,
					(errcode(ERRCODE_IO_ERROR),
					 errmsg("pageserver %s could not supply block %u of relation %u/%u/%u fork %u at %X/%X",
							neon_pagestream_peer(), block, entry->spc, entry->db, entry->rel, entry->fork,
							LSN_FORMAT_ARGS(neon_horizon())),
					 errdetail("%s", PAGE(i))));
	}
	NeonEnsure(SLOT(i)->state == SLOT_PAGE || SLOT(i)->state == SLOT_READ);
	NeonEnsure(SLOT(i)->entry == entry && SLOT(i)->block == block);
	if (retry.deadline == 0 && SLOT(i)->request == before)
		neon_learn_cost((double) (GetCurrentTimestamp() - started), ring_head - before);
	note_depth(current_run = i);
	return PAGE(i);
}

/*
 * Install the page together with those behind it that have arrived as well; how many of those.  With may_wait, a single one
 * is installed while the process waits for another.
 */
uint32
neon_keep_fetched(bool may_wait)
{
	Slot	   *slot = SLOT(current_run);
	uint32		count = received_run(current_run);

	if (count == 1 && may_wait)
	{
		if (slot->state != SLOT_READ)
			(void) install_read_page();
		slot->state = SLOT_READ;
		read_slot = current_run;
		return 0;
	}
	count = neon_install(slot->entry, slot->block, PAGE(current_run), count, slot->stamp);
	count = Max(count, 1);		/* the others are still wanted */
	note_depth(current_run + count - 1);
	free_slots(current_run, count);
	return count - 1;
}

void
neon_drop_fetched(void)
{
	if (SLOT(current_run)->state != SLOT_READ)
		free_slots(current_run, 1);
}

/* Leave no request of the ring in flight, so that the connection can carry another one.  Never waits. */
void
neon_abandon_prefetches(void)
{
	if (ring_received < ring_head && pump() && ring_received < ring_head)
		lost();
}
