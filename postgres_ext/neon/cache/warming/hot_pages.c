/*
 * hot_pages.c
 *		A running primary lists its hot pages in the WAL, for its standby, its branches and its successor.
 *
 * It does so only after its cache has changed, so an idle server writes no WAL.
 */
#include "cache/cache.h"

#include <unistd.h>

#include "access/xlog.h"
#include "access/xlog_internal.h"
#include "access/xloginsert.h"
#include "optimizer/optimizer.h"
#include "postmaster/postmaster.h"
#include "replication/message.h"
#include "storage/buf_internals.h"
#include "storage/fd.h"
#include "utils/timestamp.h"

#define RUNS_MAX		4096
#define STEP_BLOCKS		NEON_CHUNK_BLOCKS
#define CHANGE_MIN		(8 * NEON_CHUNK_BLOCKS)
#define PRESENT_MIN		(NEON_CHUNK_BLOCKS / 8) /* of a chunk with fewer, most would be fetched in vain */
#define STAGED_FILE		NEON_HOT_FILE ".new"
#define REQUEST_FILE	NEON_HOT_FILE ".wanted" /* compute_ctl asks for a list now, and waits for the removal */

static int
compare_place(const void *a, const void *b)
{
	const NeonCandidate *one = a,
			   *other = b;
	int			order = memcmp(&one->file, &other->file, sizeof(one->file));

	return order != 0 ? order : one->first < other->first ? -1 : one->first > other->first;
}

/*
 * The hottest pages stay in shared buffers: they are never read from their files, and never missed twice, so a full cache has
 * not admitted them.  Note their use and fetch them, from this buffer on; the buffer to go on with.
 * Without a lock a tag may be torn, which only names another page.
 */
static int
keep_shared_buffers(int next, int64 *budget)
{
	int			fetched = 0;

	for (; next < NBuffers && fetched < STEP_BLOCKS; next++)
	{
		uint64		state = NeonBufferState(GetBufferDescriptor(next));
		BufferTag	tag = GetBufferDescriptor(next)->tag;
		NeonRelFile file = {NeonBufferLocator(tag), NEON_NO_BACKEND};
		NeonMapEntry *entry;

		if (BUF_STATE_GET_USAGECOUNT(state) < 2 || !(state & BM_VALID) || tag.forkNum != MAIN_FORKNUM)
			continue;
		neon_note_use(neon_chunk(&file, tag.blockNum));
		entry = neon_map_lookup(&file, MAIN_FORKNUM);
		if ((*budget)-- <= 0 || !neon_block_absent(entry, tag.blockNum) || !neon_entry_ensure_files(entry, true))
			continue;
		if (fetched++ == 0 && !neon_open_ring())
			*budget = 0;		/* readers report a pageserver that is away */
		(void) neon_request_ahead(entry, tag.blockNum, NEON_PROBE);
	}
	if (fetched > 0)
	{
		neon_install_requested();
		neon_pagestream_disconnect();
	}
	return next;
}

/* The most recently used chunks that fit into effective_cache_size and the cache; the number of runs. */
static size_t
list_runs(NeonHotRun *runs)
{
	size_t		count,
				chosen = 0,
				length = 0;
	NeonCandidate *chunks = neon_list_chunks(&count);
	uint64		room = pg_atomic_read_u64(&neon_shared->room_blocks),
				blocks_max = Min((uint64) effective_cache_size, room);

	for (size_t i = count; i-- > 0 && chosen < blocks_max / NEON_CHUNK_BLOCKS;)
		if (chunks[i].present >= PRESENT_MIN)
			chunks[count - ++chosen] = chunks[i];
	chunks += count - chosen;
	qsort(chunks, chosen, sizeof(*chunks), compare_place);
	for (NeonCandidate *chunk = chunks; chunk < chunks + chosen && length < RUNS_MAX; chunk++)
	{
		if (chunk == chunks || chunk->first != chunk[-1].first + NEON_CHUNK_BLOCKS ||
			memcmp(&chunk->file, &chunk[-1].file, sizeof(chunk->file)) != 0)
			runs[length++] = (NeonHotRun) {NeonSpcOid(chunk->file), NeonDbOid(chunk->file), NeonRelNumber(chunk->file), chunk->first, 0};
		runs[length - 1].count += NEON_CHUNK_BLOCKS;
	}
	return length;
}

/* In the worker; whether it has more to do at once.  It works in steps, so that eviction goes on. */
bool
neon_log_hot_pages(void)
{
	static TimestampTz listed_at = 0;
	static int64 changes_then = 0,
				budget;
	static int	next_buffer = 0;
	int64		changes = neon_cached_blocks() + pg_atomic_read_u64(&neon_map->counters[NEON_PAGES_EVICTED]) +
		pg_atomic_read_u64(&neon_map->counters[NEON_CACHE_MISSES]);
	bool		is_due = neon_hot_pages_interval > 0 && llabs(changes - changes_then) >= CHANGE_MIN &&
		TimestampDifferenceExceeds(Max(listed_at, PgStartTime), GetCurrentTimestamp(), 1000 * neon_hot_pages_interval);
	NeonHotRun *runs;
	size_t		size;

	if ((!is_due && access(REQUEST_FILE, F_OK) != 0) || RecoveryInProgress() || !neon_may_write_wal())
		return false;
	if (next_buffer == 0)
		budget = pg_atomic_read_u64(&neon_shared->room_blocks) / 2;
	if ((next_buffer = keep_shared_buffers(next_buffer, &budget) % NBuffers) > 0)
		return true;
	listed_at = GetCurrentTimestamp();
	changes_then = changes;
	runs = palloc(RUNS_MAX * sizeof(*runs));
	if ((size = list_runs(runs) * sizeof(*runs)) > 0)
	{
		neon_begin_file_message(NEON_HOT_FILE, size);
		XLogRegisterData((char *) runs, size);
		XLogFlush(neon_end_message());
		ereport(LOG, (errmsg("listed %zu runs of hot pages", size / sizeof(*runs))));
	}
	(void) unlink(REQUEST_FILE);
	return false;
}

static void
redo_message(XLogReaderState *record)
{
	const xl_logical_message *message = (const xl_logical_message *) XLogRecGetData(record);
	FILE	   *file;
	bool		ok;

	logicalmsg_redo(record);
	if (message->dbId != InvalidOid || strcmp(message->message, "neon-file:" NEON_HOT_FILE) != 0)
		return;
	file = AllocateFile(STAGED_FILE, PG_BINARY_W);
	ok = file != NULL && fwrite(message->message + message->prefix_size, 1, message->message_size, file) == message->message_size;
	if ((file != NULL && FreeFile(file) != 0) || !ok || rename(STAGED_FILE, NEON_HOT_FILE) != 0)
		ereport(LOG, (errcode_for_file_access(), errmsg("could not write file \"%s\": %m", NEON_HOT_FILE)));
}

/* Only on a standby that waits for a failover, which listens nowhere.  A replica's own clients decide what it caches. */
void
neon_replay_hot_pages(void)
{
	if (neon_is_standby && ListenAddresses[0] == '\0')
		RmgrTable[RM_LOGICALMSG_ID].rm_redo = redo_message;
}
