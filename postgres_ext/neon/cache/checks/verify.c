/*
 * verify.c
 *		Compares pages that this server has changed with the pageserver's, which are made of the same WAL by other code.
 *
 * A change and its WAL record are made under the buffer's exclusive lock.  So a copy under the shared lock is the page at
 * every LSN from its own up to any that was known before the copy.  A page that is not in WAL yet, as in some index builds,
 * has no LSN after the base LSN.
 *
 * Invariants: no query waits for this, and it writes no WAL.  After a difference nothing is evicted, because the local files
 * may be the only good copy.
 */
#include "cache/cache.h"

#include "access/xlog.h"
#include "postmaster/interrupt.h"
#include "replication/syncrep.h"
#include "replication/walsender_private.h"
#include "storage/buf_internals.h"
#include "utils/timestamp.h"

#define BUFFERS_PER_STEP	1024
#define BUFFER_STRIDE		7919	/* a prime: the sweep reaches every buffer, and does not dwell on one relation */
#define ANSWER_TIMEOUT_MS	5000
#define POLL_MS				1000
#define PAUSE_MAX_MS		60000
#define DROP_MS				30000	/* a transaction drops its relations' buffers just after it has ended */
#define ACTIVE_MS			60000	/* after the last WAL; an idle server then costs the pageserver nothing */

typedef struct Sample
{
	NeonRelFile file;
	BlockNumber block;
	XLogRecPtr	lsn;			/* at which it is compared; 0: there is no sample */
	uint32		stamp;			/* of the file's first chunk */
	uint32		round;
	TimestampTz taken_at;
	BufferTag	tag;
	BufferDesc *buffer;
	PGAlignedBlock page;
} Sample;

static Sample sample;

/*
 * One for which the pageserver had a page of zeros.  That is right if the relation was being dropped or truncated, which WAL
 * says before the buffers go.  So it counts only if the buffer and the file outlast the transactions of that time.
 */
static Sample missing;

static XLogRecPtr
received_lsn(void)
{
	return ((volatile WalSndCtlData *) WalSndCtl)->lsn[SYNC_REP_WAIT_APPLY];
}

static uint32
stamp_of(const NeonRelFile *file)
{
	return __atomic_load_n(&neon_chunk(file, 0)->stamp, __ATOMIC_SEQ_CST);
}

static bool
is_candidate(BufferDesc *buffer)
{
	return (NeonBufferState(buffer) & (BM_VALID | BM_PERMANENT)) == (BM_VALID | BM_PERMANENT) &&
		buffer->tag.forkNum == MAIN_FORKNUM && PageGetLSN(BufferGetPage(BufferDescriptorGetBuffer(buffer))) > neon_map->base_lsn;
}

/* False if somebody changes the page now.  That process may be waiting for this one, so this never waits. */
static bool
copy_page(BufferDesc *buffer)
{
	char	   *page = BufferGetPage(BufferDescriptorGetBuffer(buffer));
#if NEON_LOCK_IN_STATE
	/* A writer that comes and goes between the two looks at the lock leaves a new LSN, unless the mask hides its change. */
	XLogRecPtr	lsn = PageGetLSN(page);

	pg_read_barrier();
	if (NeonBufferState(buffer) & BM_LOCK_VAL_EXCLUSIVE)
		return false;
	pg_read_barrier();
	memcpy(sample.page.data, page, BLCKSZ);
	pg_read_barrier();
	if (NeonBufferState(buffer) & BM_LOCK_VAL_EXCLUSIVE)
		return false;
	pg_read_barrier();
	return PageGetLSN(page) == lsn;
#else
	if (!LWLockConditionalAcquire(BufferDescriptorGetContentLock(buffer), LW_SHARED))
		return false;
	memcpy(sample.page.data, page, BLCKSZ);
	LWLockRelease(BufferDescriptorGetContentLock(buffer));
	return true;
#endif
}

/* The lock of the buffer mapping keeps the page in its buffer.  A pin would, too, but would make vacuum skip the page. */
static void
copy_buffer(BufferDesc *buffer)
{
	XLogRecPtr	known_lsn = received_lsn();
	BufferTag	tag = buffer->tag;
	uint32		hash = BufTableHashCode(&tag);

	if (!LWLockConditionalAcquire(BufMappingPartitionLock(hash), LW_SHARED))
		return;
	if (BufTableLookup(&tag, hash) == buffer->buf_id && memcmp(&tag, &buffer->tag, sizeof(tag)) == 0 && is_candidate(buffer) &&
		copy_page(buffer))
	{
		sample.file = (NeonRelFile) {NeonBufferLocator(tag), NEON_NO_BACKEND};
		sample.block = tag.blockNum;
		sample.stamp = stamp_of(&sample.file);
		sample.round = neon_round();
		sample.taken_at = GetCurrentTimestamp();
		sample.tag = tag;
		sample.buffer = buffer;
		sample.lsn = Max(known_lsn, PageGetLSN(sample.page.data));
	}
	LWLockRelease(BufMappingPartitionLock(hash));
	/* the pages of an imported cluster can have any LSN */
	if (sample.lsn != 0 && (sample.lsn > GetXLogInsertRecPtr() || !neon_page_has_mask(&sample.page, sample.block)))
		sample.lsn = 0;
}

static void
take_sample(void)
{
	static int	next = 0;

	for (int i = 0; i < Min(NBuffers, BUFFERS_PER_STEP) && sample.lsn == 0; i++)
	{
		next = (next + (NBuffers % BUFFER_STRIDE != 0 ? BUFFER_STRIDE : 1)) % NBuffers;
		if (is_candidate(GetBufferDescriptor(next)))
			copy_buffer(GetBufferDescriptor(next));
	}
}

/* In the block map, where compute_ctl finds it. */
static void
report(const Sample *wrong, const char *detail)
{
	NeonDifference *difference = &neon_map->difference;

	*difference = (NeonDifference) {NeonSpcOid(wrong->file), NeonDbOid(wrong->file), NeonRelNumber(wrong->file), wrong->block, 0};
	__atomic_store_n(&difference->lsn, wrong->lsn, __ATOMIC_RELEASE);
	ereport(WARNING,
			(errcode(ERRCODE_DATA_CORRUPTED),
			 errmsg("block %u of relation %u/%u/%u differs on the pageserver at LSN %X/%X", wrong->block, difference->spc,
					difference->db, difference->rel, LSN_FORMAT_ARGS(wrong->lsn)),
			 errdetail("Pageserver %s: %s.", neon_pagestream_peer(), detail),
			 errhint("Eviction has stopped. Dump the database before this compute restarts: see docs/operate/verification.md.")));
}

static void
compare(const NeonPageResponse *response)
{
	char		detail[128];
	int			at;

	if (response->error != NULL)
	{
		if (strncmp(response->error, NEON_UNREADABLE_PAGE, strlen(NEON_UNREADABLE_PAGE)) == 0)
			report(&sample, response->error);
	}
	else if (neon_page_is_zero(response->page))
	{
		if (missing.lsn == 0)
			missing = sample;
	}
	else if ((at = neon_page_difference(&sample.page, response->page, sample.block)) >= 0)
	{
		snprintf(detail, sizeof(detail), "byte %d is 0x%02X instead of 0x%02X, in a page last changed at %X/%X", at,
				 (uint8) response->page[at], (uint8) sample.page.data[at], LSN_FORMAT_ARGS(PageGetLSN(sample.page.data)));
		report(&sample, detail);
	}
	else
		neon_count(NEON_PAGES_VERIFIED, 1);
}

static bool
is_active(TimestampTz now)
{
	static XLogRecPtr seen_lsn = 0;
	static TimestampTz seen_at = 0;

	if (neon_verify_interval == 0 || neon_map->difference.lsn != 0 || RecoveryInProgress())
		return false;
	if (seen_lsn != received_lsn())
		seen_lsn = received_lsn(), seen_at = now;
	return !TimestampDifferenceExceeds(seen_at, now, ACTIVE_MS);
}

/* Compare at most one page; how long to pause then. */
static long
step(TimestampTz now)
{
	NeonPageResponse response;
	long		took_ms;

	if (neon_verify_interval == 0)	/* the operator's way to let eviction go on */
		neon_map->difference.lsn = 0;
	if (!is_active(now))
	{
		neon_pagestream_disconnect();
		return POLL_MS;
	}
	if (missing.lsn != 0 && missing.round <= neon_settled_round() && TimestampDifferenceExceeds(missing.taken_at, now, DROP_MS))
	{
		if (missing.stamp == stamp_of(&missing.file) && memcmp(&missing.tag, &missing.buffer->tag, sizeof(BufferTag)) == 0)
			report(&missing, "the page is empty, or beyond the end of the relation");
		missing.lsn = 0;
		return 0;
	}
	take_sample();
	if (sample.lsn == 0 || sample.lsn > received_lsn() || !neon_is_committed(sample.lsn))
		return neon_verify_interval;
	/* readers report a pageserver that gives no answer */
	neon_abandon_prefetches();
	if (neon_pagestream_fetch_at(&sample.file, sample.block, sample.lsn, PageGetLSN(sample.page.data), ANSWER_TIMEOUT_MS, &response))
		compare(&response);
	sample.lsn = 0;
	/* a long history or a read from the bucket uses up the budget of many pages */
	took_ms = TimestampDifferenceMilliseconds(now, GetCurrentTimestamp());
	return Min(neon_verify_interval * Max(1, took_ms), PAUSE_MAX_MS);
}

/* Do what is due; in how many milliseconds to call again. */
long
neon_verify_pages(void)
{
	static TimestampTz paused_at = 0;
	static long pause_ms = 0;
	static int	interval = 0;
	TimestampTz now = GetCurrentTimestamp();

	if (interval != neon_verify_interval || now < paused_at || TimestampDifferenceExceeds(paused_at, now, (int) pause_ms))
	{
		interval = neon_verify_interval;
		pause_ms = paused_at == 0 ? POLL_MS : step(now);	/* not during the start */
		paused_at = now = GetCurrentTimestamp();
	}
	return TimestampDifferenceMilliseconds(now, TimestampTzPlusMilliseconds(paused_at, pause_ms));
}
