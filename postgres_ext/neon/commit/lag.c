/*
 * lag.c
 *		Sessions that write wait when the storage cannot keep up.
 *
 * WAL that pageservers have not received, not written to disk or not uploaded
 * makes the next start slow and fills disks: the local one, the pageservers' and
 * the safekeepers'.  Three limits say how much of it there may be, and a fourth
 * how long a start or a new branch may have to wait for it.  A backend
 * waits before a statement that writes, between the rows that it changes or locks,
 * whenever it makes a relation longer, and before each call of the server's
 * functions that write, which a SELECT may call a million times.  It never waits
 * while it holds what others need to make the lag smaller.
 */
#include "commit/commit.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include "access/xlog.h"
#include "executor/executor.h"
#include "executor/instrument.h"
#include "libpq/libpq-be.h"
#include "miscadmin.h"
#include "nodes/nodeFuncs.h"
#include "replication/syncrep.h"
#include "replication/walsender_private.h"
#include "storage/latch.h"
#include "tcop/utility.h"
#include "utils/fmgrprotos.h"
#include "utils/guc.h"
#include "utils/timestamp.h"

#define POLL_MS		10
#define LOOK_WAL_BYTES	(128 << 10)
#define BACKLOG_MIN_MB	8		/* a pageserver reports its progress only after each batch of 3 MB */
#define MEASUREMENTS_PER_LIMIT	4

/* Written by the walproposer; zero means that no pageserver has told. */
typedef struct Positions
{
	uint64		disk_consistent_lsn;	/* lowest of all shards */
	uint64		remote_consistent_lsn;
	uint64		logical_size;	/* bytes */
} Positions;

static const volatile Positions unknown = {0};
static const volatile Positions *positions = &unknown;
static ExecutorStart_hook_type previous_executor_start = NULL;

static bool
exceeds(XLogRecPtr written, XLogRecPtr reached, int limit_mb)
{
	return limit_mb > 0 && reached != 0 && written > reached && written - reached > (uint64) limit_mb << 20;
}

/*
 * Whether the pageserver, at its recent speed, needs too long for its backlog.
 *
 * A measurement ends only when the pageserver has advanced, so one that restarts
 * or moves does not stop the writers any sooner than the limits in bytes do.  If it
 * has reached what was written at the beginning, it may have been idle since, and
 * its speed is unknown.
 */
static bool
takes_too_long(XLogRecPtr written, XLogRecPtr received)
{
	NeonIngestPace *pace = &neon_shared->ingest_pace;
	TimestampTz now;
	double		elapsed_ms;
	double		bytes_per_ms;

	if (neon_max_ingest_backlog == 0 || neon_max_write_lag <= 0 || !exceeds(written, received, BACKLOG_MIN_MB))
		return false;
	now = GetCurrentTimestamp();
	SpinLockAcquire(&pace->mutex);
	elapsed_ms = (double) (now - pace->since) / 1000;
	if (received > pace->received && (received >= pace->written || elapsed_ms * MEASUREMENTS_PER_LIMIT >= neon_max_ingest_backlog))
	{
		pace->bytes_per_ms = received < pace->written ? (double) (received - pace->received) / elapsed_ms : 0;
		pace->since = now;
		pace->written = written;
		pace->received = received;
	}
	bytes_per_ms = pace->bytes_per_ms;
	SpinLockRelease(&pace->mutex);
	return bytes_per_ms > 0 && (double) (written - received) > bytes_per_ms * neon_max_ingest_backlog;
}

static bool
storage_lags(void)
{
	XLogRecPtr	written = GetXLogInsertRecPtr();

	/* the walproposer reports as applied what pageservers have received, and never more than a quorum has */
	XLogRecPtr	received = ((volatile WalSndCtlData *) WalSndCtl)->lsn[SYNC_REP_WAIT_APPLY];

	return takes_too_long(written, received) || exceeds(written, received, neon_max_write_lag) ||
		exceeds(written, positions->disk_consistent_lsn, neon_max_flush_lag) ||
		exceeds(written, positions->remote_consistent_lsn, neon_max_apply_lag);
}

/* As the pageserver has last reported it; 0 while it has not. */
uint64
neon_logical_size(void)
{
	return positions->logical_size;
}

/* Logins wait for compute_ctl's changes, and so does the change that raises a limit. */
bool
neon_is_exempt_from_limits(void)
{
	if (MyBackendType != B_BACKEND && MyBackendType != B_BG_WORKER)
		return true;
	return MyProcPort != NULL && MyProcPort->raddr.addr.ss_family == AF_UNIX && strcmp(application_name, "compute_ctl") == 0;
}

/* Wait while the storage lags too far behind, if this process may wait here. */
void
neon_wait_for_storage(void)
{
	if (neon_is_exempt_from_limits())
		return;
	/* with a lock of the buffer manager or the WAL in hand, waiting would stop those whom we wait for */
	while (InterruptHoldoffCount == 0 && CritSectionCount == 0 && storage_lags())
	{
		CHECK_FOR_INTERRUPTS();
		neon_wait_on_latch(POLL_MS, NEON_WAIT_BACKPRESSURE);
	}
}

/* Takes the place of the executor's own wrapper around a plan node, and so also does its work. */
static TupleTableSlot *
next_row_to_write(PlanState *node)
{
	static uint64 look_at = 0;
	TupleTableSlot *row;

	check_stack_depth();
	if (pgWalUsage.wal_bytes >= look_at)
	{
		neon_wait_for_storage();
		look_at = pgWalUsage.wal_bytes + LOOK_WAL_BYTES;
	}
	if (node->instrument == NULL)
		return node->ExecProcNodeReal(node);
	InstrStartNode(node->instrument);
	row = node->ExecProcNodeReal(node);
	InstrStopNode(node->instrument, TupIsNull(row) ? 0 : 1);
	return row;
}

static bool
wait_between_rows(PlanState *node, void *unused)
{
	if (IsA(node, ModifyTableState) || IsA(node, LockRowsState))
		outerPlanState(node)->ExecProcNode = next_row_to_write;
	return planstate_tree_walker(node, wait_between_rows, unused);
}

static void
neon_executor_start(QueryDesc *query, int flags)
{
	bool		writes = !CommandIsReadOnly(query->plannedstmt) && !(flags & EXEC_FLAG_EXPLAIN_ONLY);

	if (writes)
		neon_wait_for_storage();
	if (previous_executor_start)
		previous_executor_start(query, flags);
	else
		standard_ExecutorStart(query, flags);
	if (writes)
		(void) wait_between_rows(query->planstate, NULL);
}

#define WRITERS(each) \
	each(pg_logical_emit_message_text) \
	each(pg_logical_emit_message_bytea) \
	each(pg_current_xact_id) \
	each(pg_notify) \
	each(nextval_oid) \
	each(setval_oid) \
	each(setval3_oid) \
	each(be_lo_creat) \
	each(be_lo_create) \
	each(be_lo_from_bytea) \
	each(be_lo_import) \
	each(be_lo_import_with_oid) \
	each(be_lo_put) \
	each(be_lo_truncate) \
	each(be_lo_truncate64) \
	each(be_lo_unlink) \
	each(be_lowrite)

#define DEFINE_WAITING(function) \
static Datum \
waiting_##function(PG_FUNCTION_ARGS) \
{ \
	neon_wait_for_storage(); \
	return function(fcinfo); \
}
WRITERS(DEFINE_WAITING)

#define ENTRY(function) {function, waiting_##function, #function},
static const struct
{
	PGFunction	original;
	PGFunction	waiting;
	const char *name;
}			writers[] = {WRITERS(ENTRY)};

static void
map_positions(void)
{
	int			file;
	void	   *mapped;

	if (neon_positions_file == NULL || neon_positions_file[0] == '\0')
		return;
	file = open(neon_positions_file, O_RDONLY | O_CLOEXEC);
	mapped = file < 0 ? MAP_FAILED : mmap(NULL, sizeof(Positions), PROT_READ, MAP_SHARED, file, 0);
	if (mapped == MAP_FAILED)
		ereport(FATAL, (errcode_for_file_access(), errmsg("could not map file \"%s\": %m", neon_positions_file)));
	close(file);
	positions = mapped;
}

void
neon_limit_lag(void)
{
	map_positions();
	for (size_t i = 0; i < lengthof(writers); i++)
		neon_replace_function(writers[i].original, writers[i].waiting, writers[i].name);
	previous_executor_start = ExecutorStart_hook;
	ExecutorStart_hook = neon_executor_start;
}
