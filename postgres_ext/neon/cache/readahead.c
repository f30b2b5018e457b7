/*
 * readahead.c
 *		Prefetching: a ring per process of requested and received pages.
 *
 * Responses come in the order of the requests, so a request's number is its
 * place in the ring.  A page stays in the ring until it is installed: together with
 * others when it is read, while the process waits for another one, or when its place
 * is needed.  A page in the ring counts only while the map says that the block is absent,
 * and its chunk has the stamp of the request: else it may have been changed and evicted since.
 */
#include "cache/cache.h"

#include <sys/mman.h>

#include "access/xlogdefs.h"

#include "miscadmin.h"
#include "postmaster/startup.h"
#include "storage/bufpage.h"
#include "storage/latch.h"
#include "utils/timestamp.h"

#define STREAMS			8		/* sequential scans that one process is followed in */
#define WAIT_SLICE_MS	500		/* how often a waiting process looks for a moved pageserver */
#define BACKOFF_MS_MAX	1000
#define GROUP_BLOCKS	32
#define SMALL_BLOCKS	128
#define PREFETCHES_SENT	8
#define FULL_DISK_WINDOW	16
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
} Slot;

typedef struct Stream
{
	NeonMapEntry *entry;
	BlockNumber next;			/* where the next miss would go on */
	BlockNumber requested;		/* blocks before this one have been asked for */
	uint32		window;
} Stream;

/* How long one read has been failing. */
typedef struct Retry
{
	TimestampTz deadline;		/* 0 before the first failure */
	int			attempts;
	int			backoff_ms;
} Retry;

static uint32 ring_size = 0;	/* power of two */
static char *ring_pages;
static Slot *ring;
static uint64 ring_head = 0;	/* next request */
static uint64 ring_received = 0;	/* next response */
static uint64 ring_tail = 0;	/* oldest slot in use */
static double read_us = 100,	/* what it takes lately to read one page, */
			more_us = 25;		/* and each further one that is fetched with it */
static Stream streams[STREAMS];
static int	stream_victim = 0;

#define SLOT(i)	(&ring[(i) & (ring_size - 1)])
#define PAGE(i)	(ring_pages + ((i) & (ring_size - 1)) * (size_t) BLCKSZ)

static void
make_ring(void)
{
	uint32		size = 32;
	size_t		pages_bytes;

	while (size < 2 * (uint32) neon_readahead_buffer_size)
		size *= 2;
	pages_bytes = (size_t) size * BLCKSZ;
	ring_pages = mmap(NULL, pages_bytes + size * sizeof(Slot), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	if (ring_pages == MAP_FAILED)
		ereport(ERROR, (errcode(ERRCODE_OUT_OF_MEMORY), errmsg("could not allocate the read-ahead buffer: %m")));
	ring = (Slot *) (ring_pages + pages_bytes);
	ring_size = size;
}

/* After a lost connection the answers will not come; pages that are here stay good. */
static void
forget_in_flight(void)
{
	for (uint64 i = ring_received; i < ring_head; i++)
		SLOT(i)->state = SLOT_EMPTY;
	ring_received = ring_head;
}

static bool
lost(void)
{
	neon_pagestream_disconnect();
	forget_in_flight();
	return false;
}

static bool
take_response(const NeonPageResponse *response)
{
	Slot	   *slot = SLOT(ring_received);
	const char *error = response->error;

	if (ring_received == ring_head || response->request_id != ring_received)
		return false;
	if (error == NULL)
	{
		if (response->block != slot->block || response->rel != slot->entry->rel || response->db != slot->entry->db ||
			response->spc != slot->entry->spc || response->fork != slot->entry->fork)
			return false;
		memcpy(PAGE(ring_received), response->page, BLCKSZ);
		/* not in production: the pages of an imported cluster can have any LSN */
		Assert(slot->entry->fork != MAIN_FORKNUM || PageGetLSN(PAGE(ring_received)) <= neon_horizon());
		error = neon_restore_transient(slot->entry, slot->block, PAGE(ring_received));
		/* pages rebuilt from WAL carry no checksum; the buffer manager verifies it if the cluster has them */
		PageSetChecksumInplace(PAGE(ring_received), slot->block);
	}
	if (error != NULL)
		strlcpy(PAGE(ring_received), error, BLCKSZ);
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

static void
free_empty_places(void)
{
	while (ring_tail < ring_received && SLOT(ring_tail)->state == SLOT_EMPTY)
		ring_tail++;
}

/* Install a page that has been read and is not in the local file yet, if there is one. */
static bool
install_read_page(void)
{
	bool		absent;

	for (uint64 i = ring_tail; i < ring_received; i++)
		if (SLOT(i)->state == SLOT_READ)
		{
			SLOT(i)->state = SLOT_EMPTY;
			(void) neon_install(SLOT(i)->entry, SLOT(i)->block, PAGE(i), 1, SLOT(i)->stamp, &absent);
			free_empty_places();
			return true;
		}
	return false;
}

/*
 * Poll for the answer of slot i for a short time: a pageserver on the same host or switch answers sooner than an idle CPU wakes
 * up.  Each miss doubles the number of waits that sleep at once.  False when the connection is broken.
 */
static bool
poll_for_slot(uint64 i)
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
wait_for_slot(uint64 i)
{
	TimestampTz started = 0;
	bool		logged = false;

	for (;;)
	{
		if (!pump())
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
received_run(uint64 i)
{
	const Slot *first = SLOT(i);
	uint32		n = 1;

	while (i + n < ring_received && ((i + n) & (ring_size - 1)) != 0 &&
		   (first->block + n) % NEON_CHUNK_BLOCKS != 0 &&
		   SLOT(i + n)->state == SLOT_PAGE && SLOT(i + n)->entry == first->entry && SLOT(i + n)->block == first->block + n &&
		   SLOT(i + n)->stamp == first->stamp)
		n++;
	return n;
}

/* Free the oldest place of a full ring.  Its page, read or not, will not be fetched again. */
static bool
free_oldest(void)
{
	uint32		count = 1;
	bool		absent;

	if (SLOT(ring_tail)->state == SLOT_IN_FLIGHT && !wait_for_slot(ring_tail))
		return false;
	if (SLOT(ring_tail)->state == SLOT_PAGE || SLOT(ring_tail)->state == SLOT_READ)
	{
		uint32		installed = neon_install(SLOT(ring_tail)->entry, SLOT(ring_tail)->block, PAGE(ring_tail),
											 received_run(ring_tail), SLOT(ring_tail)->stamp, &absent);

		count = Max(installed, 1);
	}
	while (count-- > 0)
		SLOT(ring_tail++)->state = SLOT_EMPTY;
	return true;
}

/*
 * Ask for count blocks from block on, but for those that are here by now; for the
 * wanted one in any case.  Nothing may be sent yet.  False when the connection is broken.
 */
static bool
request_run(NeonMapEntry *entry, BlockNumber block, uint32 count, BlockNumber wanted)
{
	for (uint32 n = 0; n < count; n++)
	{
		Slot	   *slot;

		if (block + n != wanted && !neon_block_absent(entry, block + n))
			continue;
		if (ring_head - ring_tail == ring_size && !free_oldest())
			return false;
		slot = SLOT(ring_head);
		Assert(ring_tail <= ring_received && ring_received <= ring_head && ring_head - ring_tail < ring_size);
		NeonEnsure(slot->state == SLOT_EMPTY);
		slot->stamp = neon_entry_stamp(entry, block + n);	/* before the horizon is read */
		if (!neon_pagestream_request(ring_head, entry, block + n))
			return lost();
		slot->entry = entry;
		slot->block = block + n;
		slot->state = SLOT_IN_FLIGHT;
		ring_head++;
	}
	return true;
}

/* The slot of a block, or -1. */
static int64
find_slot(const NeonMapEntry *entry, BlockNumber block)
{
	uint32		stamp = neon_entry_stamp(entry, block);

	for (uint64 i = ring_tail; i < ring_head; i++)
		if (SLOT(i)->block == block && SLOT(i)->entry == entry && SLOT(i)->state != SLOT_EMPTY && SLOT(i)->stamp == stamp)
			return (int64) i;
	return -1;
}

/* Number of absent blocks in a row from block on, at most max. */
static uint32
absent_run(const NeonMapEntry *entry, BlockNumber block, uint32 max)
{
	uint32		n = 0;

	while (n < max && neon_block_absent(entry, block + n))
		n++;
	return n;
}

/* The sequential stream that a miss continues, or a new one. */
static Stream *
stream_of(NeonMapEntry *entry, BlockNumber block)
{
	Stream	   *stream;
	/* what cannot be kept is fetched again by whoever reads it next, such as other workers of a parallel scan */
	uint32		max = neon_disk_is_full ? FULL_DISK_WINDOW : Min((uint32) neon_readahead_buffer_size, ring_size / 2);

	for (int i = 0; i < STREAMS; i++)
		if (streams[i].entry == entry && streams[i].next == block)
		{
			streams[i].window = Min(Max(streams[i].window * 2, 8), max);
			streams[i].requested = Max(streams[i].requested, block);
			return &streams[i];
		}
	stream = &streams[stream_victim++ % STREAMS];
	stream->entry = entry;
	stream->window = 1;
	stream->next = stream->requested = block;
	return stream;
}

/* Note how long it took to read a page for which so many were asked for.  One that waited for long says little. */
static void
learn_cost(double took_us, uint64 asked)
{
	took_us = Min(took_us, 4 * (read_us + GROUP_BLOCKS * more_us));
	if (asked == 1)
		read_us += (took_us - read_us) / 16;
	else if (asked > 1 && asked <= GROUP_BLOCKS && took_us > read_us)
		more_us += ((took_us - read_us) / (double) (asked - 1) - more_us) / 16;
}

/*
 * Whether to fetch all of the block's group of GROUP_BLOCKS, of which more may be read.
 * That is done when reading those that are here has taken as long as the others will:
 * soon where the pageserver is far away.  Twice more_us, because they must be installed,
 * too.  Small relations are read whole sooner or later.  Sets *block to the first one to
 * ask for, and returns how many.
 */
static uint32
group_of(const NeonMapEntry *entry, BlockNumber *block)
{
	BlockNumber first = *block - *block % GROUP_BLOCKS;
	uint32		count = Min(GROUP_BLOCKS, entry->base_nblocks - first);
	uint32		here = 0;

	for (uint32 i = 0; i < count; i++)
		here += !neon_block_absent(entry, first + i);
	if (here <= entry->base_nblocks / SMALL_BLOCKS && here * read_us < (count - here) * 2 * more_us)
		return 1;
	*block = first;
	return count;
}

/*
 * Make sure that the block is asked for, and that the stream's window behind it
 * is as well.  Returns its slot, or -1 when the connection is broken.
 */
static int64
request_block(NeonMapEntry *entry, BlockNumber block, Stream *stream)
{
	for (;;)
	{
		int64		slot = find_slot(entry, block);

		if (slot < 0)
		{
			BlockNumber first = block;
			uint32		count = Max(1, absent_run(entry, block, stream->window));

			if (stream->window == 1 && !neon_disk_is_full)	/* neighbours that cannot be kept would come again and again */
				count = group_of(entry, &first);
			if (!request_run(entry, first, count, block))
				return -1;
			stream->requested = Max(stream->requested, first + count);
			slot = find_slot(entry, block);
		}
		if (slot >= 0 && stream->window > 1 && stream->requested - block <= stream->window / 2)
		{
			uint32		count = absent_run(entry, stream->requested, stream->window);

			if (count > 0)
			{
				if (!request_run(entry, stream->requested, count, block))
					return -1;
				stream->requested += count;
				slot = find_slot(entry, block); /* its place may have been needed */
			}
		}
		if (slot >= 0)
			return neon_pagestream_flush() || lost() ? slot : -1;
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

static uint64 current_run;		/* slot of the run that the caller is looking at */
static Stream *current_stream;

/*
 * Get the page of an absent block.  *pages is set to its page, followed by
 * those of the next blocks that have arrived too; returns how many there are.
 * They stay valid until neon_fetched_run_done(); *stamp is what neon_install() needs.
 */
uint32
neon_fetch_run(NeonMapEntry *entry, BlockNumber block, char **pages, uint32 *stamp)
{
	Retry		retry = {0};
	Stream	   *stream;
	uint64		before = ring_head;
	TimestampTz started = GetCurrentTimestamp();

	if (ring_size == 0)
		make_ring();
	stream = stream_of(entry, block);
	for (;;)
	{
		int64		slot = find_slot(entry, block);

		if (slot < 0 || SLOT(slot)->state == SLOT_IN_FLIGHT || neon_pagestream_connected())
		{
			if (!neon_pagestream_connected() && (forget_in_flight(), !neon_pagestream_connect()))
			{
				back_off(&retry, entry, block);
				continue;
			}
			slot = request_block(entry, block, stream);
			if (slot < 0 || !wait_for_slot(slot))
			{
				back_off(&retry, entry, block);
				continue;
			}
		}
		if (SLOT(slot)->state == SLOT_ERROR)
		{
			char	   *message;

			SLOT(slot)->state = SLOT_EMPTY;
			if ((uint64) slot < before)
				continue;		/* read ahead, maybe long ago: what failed then may go now */
			message = pstrdup(PAGE(slot));
			ereport(ERROR,
					(errcode(ERRCODE_IO_ERROR),
					 errmsg("pageserver %s could not supply block %u of relation %u/%u/%u fork %u at %X/%X",
							neon_pagestream_peer(), block, entry->spc, entry->db, entry->rel, entry->fork,
							LSN_FORMAT_ARGS(neon_horizon())),
					 errdetail("%s", message)));
		}
		NeonEnsure(SLOT(slot)->state == SLOT_PAGE || SLOT(slot)->state == SLOT_READ);
		NeonEnsure(SLOT(slot)->entry == entry && SLOT(slot)->block == block);
		*pages = PAGE(slot);
		*stamp = SLOT(slot)->stamp;
		if (retry.deadline == 0)
			learn_cost((double) (GetCurrentTimestamp() - started), ring_head - before);
		current_run = slot;
		current_stream = stream;
		stream->next = block + 1;
		return received_run(slot);
	}
}

/* The first count pages of the run are installed (or were not needed): their places are free. */
void
neon_fetched_run_done(BlockNumber block, uint32 count)
{
	Assert(SLOT(current_run)->block == block && current_run + count <= ring_received);
	for (uint32 n = 0; n < count; n++)
		SLOT(current_run + n)->state = SLOT_EMPTY;
	free_empty_places();
	/* the installed blocks will be found locally: a sequential scan misses next behind them */
	current_stream->next = block + count;
}

/* The page is in a buffer.  To install it can wait until there is nothing better to do, or until the next one is read. */
void
neon_fetched_page_read(void)
{
	if (SLOT(current_run)->state != SLOT_READ)
		(void) install_read_page();
	SLOT(current_run)->state = SLOT_READ;
}

/* A hint that the block will be read: ask for it, if that needs no waiting. */
void
neon_prefetch_block(NeonMapEntry *entry, BlockNumber block)
{
	if (!neon_pagestream_connected() || find_slot(entry, block) >= 0)
		return;
	if (ring_head - ring_tail == ring_size && SLOT(ring_tail)->state == SLOT_IN_FLIGHT)
		return;
	/* hints come in groups: one message to the pageserver for several costs both sides less */
	if (request_run(entry, block, 1, block) && ring_head % PREFETCHES_SENT == 0 && !neon_pagestream_flush())
		lost();
}

/* Leave no request of the ring in flight, so that the connection can carry another one.  Never waits. */
void
neon_abandon_prefetches(void)
{
	if (ring_received < ring_head && pump() && ring_received < ring_head)
		lost();
}
