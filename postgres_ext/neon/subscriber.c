/*
 * subscriber.c
 *		What a logical follower (compute/jobs/follow/subscriber) needs from the
 *		workers of its subscription, and cannot get by SQL.
 *
 * The barrier: to equal a snapshot of the source, the apply worker must stop
 * exactly at that snapshot's LSN.  Each of its commits passes the gate, an
 * advisory lock.  The follower holds the gate while it takes the snapshot, writes
 * the LSN to BARRIER_FILE and takes the advisory lock with that key.  The worker
 * waits for that lock before it commits a later transaction.  So a follower that
 * dies, or leaves the file behind, stops nothing.
 *
 * Setting neon.source_state writes its value to the WAL, as the aux file of that
 * name (protocols/aux_files.py).  Only a superuser may do so.
 *
 * Errors: Postgres only counts those of a subscription.  The last one is kept in
 * ERROR_FILE, as the OID of the table being copied, the message and the context,
 * separated by zero bytes.
 *
 * TRUNCATE: the source has checked its foreign keys, and no other change is
 * checked again here.  But the worker refuses this one unless the message names
 * every referencing table, and it never names one that is partitioned, unlogged
 * or being copied.  So that check, its only scan of all constraints, sees none.
 */
#include "neon.h"

#include <fcntl.h>
#include <unistd.h>

#include "access/tableam.h"
#include "access/xact.h"
#include "access/xloginsert.h"
#include "catalog/pg_constraint.h"
#include "commit/commit.h"
#include "miscadmin.h"
#include "replication/origin.h"
#include "replication/walreceiver.h"
#include "replication/worker_internal.h"
#include "storage/lock.h"
#include "utils/guc.h"
#include "utils/snapmgr.h"

#define SUBSCRIPTION	"neon_follow"
#define BARRIER_FILE	"neon.apply_barrier"
#define ERROR_FILE		"neon.apply_error"
#define SOURCE_STATE	"neon.source_state"
#define GATE_KEYS_HIGH	0x6E656F6E
#define GATE_KEYS_LOW	0x67617465

static char *source_state = NULL;
static emit_log_hook_type previous_emit_log = NULL;
static bool (*next_of_heap) (TableScanDesc, ScanDirection, TupleTableSlot *) = NULL;

static bool
is_our_worker(void)
{
	return MyLogicalRepWorker != NULL && MySubscription != NULL && strcmp(MySubscription->name, SUBSCRIPTION) == 0;
}

static XLogRecPtr
read_barrier(void)
{
	XLogRecPtr	lsn = InvalidXLogRecPtr;
	int			file = OpenTransientFile(BARRIER_FILE, O_RDONLY);

	if (file < 0 && errno == ENOENT)
		return InvalidXLogRecPtr;
	if (file < 0 || read(file, &lsn, sizeof(lsn)) < 0)
		ereport(ERROR, (errcode_for_file_access(), errmsg("could not read file \"%s\": %m", BARRIER_FILE)));
	CloseTransientFile(file);
	return lsn;
}

static void
wait_at_barrier(XactEvent event, void *argument)
{
	XLogRecPtr	barrier;
	LOCKTAG		tag;

	if (event != XACT_EVENT_PRE_COMMIT || !is_our_worker())
		return;
	Assert(IsTransactionState());
	SET_LOCKTAG_ADVISORY(tag, MyDatabaseId, GATE_KEYS_HIGH, GATE_KEYS_LOW, 2);
	LockAcquire(&tag, ShareLock, false, false);
	barrier = read_barrier();
	/* The worker has set this to the end of the source's commit record. */
	if (barrier == InvalidXLogRecPtr || replorigin_session_origin_lsn <= barrier)
		return;
	SET_LOCKTAG_ADVISORY(tag, MyDatabaseId, (uint32) (barrier >> 32), (uint32) barrier, 1);
	LockAcquire(&tag, ShareLock, false, false);
}

static bool
note_source_state(char **value, void **extra, GucSource source)
{
	if (source == PGC_S_SESSION && (*value)[0] != '\0' && IsTransactionState() && superuser())
	{
		neon_begin_file_message(SOURCE_STATE, strlen(*value));
		XLogRegisterData(*value, strlen(*value));
		neon_end_message();
	}
	return true;
}

/* A query in a user's function scans with the active snapshot, and still sees the constraints. */
static bool
next_unless_constraint(TableScanDesc scan, ScanDirection direction, TupleTableSlot *slot)
{
	if (RelationGetRelid(scan->rs_rd) != ConstraintRelationId || scan->rs_nkeys > 0 ||
		(ActiveSnapshotSet() && scan->rs_snapshot == GetActiveSnapshot()))
		return next_of_heap(scan, direction, slot);
	ExecClearTuple(slot);
	return false;
}

/* A worker commits when it has read its subscription, before it applies anything.  No other process changes. */
static void
accept_truncations(XactEvent event, void *argument)
{
	const TableAmRoutine *heap = GetHeapamTableAmRoutine();

	if (event != XACT_EVENT_PRE_COMMIT || next_of_heap != NULL || !is_our_worker())
		return;
	next_of_heap = heap->scan_getnextslot;
	neon_replace_pointer((void **) &heap->scan_getnextslot, (void *) next_unless_constraint);
}

static void
keep_error(ErrorData *error)
{
	if (error->elevel >= ERROR && error->sqlerrcode != ERRCODE_ADMIN_SHUTDOWN && error->message != NULL && is_our_worker())
	{
		char		text[2048];
		int			length = snprintf(text, sizeof(text), "%u%c%.900s%c%.900s", MyLogicalRepWorker->relid, 0, error->message, 0,
									  error->context != NULL ? error->context : "");
		int			file = open(ERROR_FILE, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);

		Assert(length > 0 && length < (int) sizeof(text));
		/* ereport() must not be called from its own hook. */
		if (file < 0 || write(file, text, length) != length)
			write_stderr("could not write file \"%s\"\n", ERROR_FILE);
		if (file >= 0)
			close(file);
	}
	if (previous_emit_log != NULL)
		previous_emit_log(error);
}

void
neon_watch_subscriber(void)
{
	DefineCustomStringVariable(SOURCE_STATE, "The last state of a followed source that this database had.", NULL, &source_state,
							   "", PGC_SUSET, GUC_NO_SHOW_ALL | GUC_NOT_IN_SAMPLE | GUC_DISALLOW_IN_FILE, note_source_state,
							   NULL, NULL);
	RegisterXactCallback(wait_at_barrier, NULL);
	RegisterXactCallback(accept_truncations, NULL);
	previous_emit_log = emit_log_hook;
	emit_log_hook = keep_error;
}
