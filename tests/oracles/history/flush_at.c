/*
 * Brings the pages of a recovering server to its disk when recovery has come to
 * a given LSN, so that its files can be compared.
 *
 * A restartpoint does that only after the replay of another checkpoint record,
 * and a query could be stopped by locks that recovery holds.  Preloaded; the
 * LSN is in the file "flush.target" of the data directory, and is in
 * "flush.done" once every page, and every page of the SLRUs, is in its file.
 */
#include "postgres.h"

#include "access/clog.h"
#include "access/commit_ts.h"
#include "access/multixact.h"
#include "access/twophase.h"
#include "access/xlog.h"
#include "access/xlogrecovery.h"
#include "fmgr.h"
#include "miscadmin.h"
#include "postmaster/bgworker.h"
#include "storage/bufmgr.h"
#include "storage/fd.h"
#include "storage/latch.h"
#include "storage/smgr.h"
#include "utils/resowner.h"
#include "utils/wait_event.h"

#ifdef CHECKPOINT_FAST
#define CHECKPOINT_IMMEDIATE CHECKPOINT_FAST
#define CHECKPOINT_FLUSH_ALL CHECKPOINT_FLUSH_UNLOGGED
#endif

PG_MODULE_MAGIC;

PGDLLEXPORT void _PG_init(void);
PGDLLEXPORT void flush_at_main(Datum argument);

/* The LSN at which the files are wanted; invalid when there is no such wish. */
static XLogRecPtr
read_target(void)
{
	FILE	   *file = fopen("flush.target", "r");
	uint32		high = 0,
				low = 0;

	if (file == NULL)
		return InvalidXLogRecPtr;
	if (fscanf(file, "%X/%X", &high, &low) != 2)
		elog(ERROR, "flush.target is not an LSN");
	fclose(file);
	return ((XLogRecPtr) high) << 32 | low;
}

static void
report(XLogRecPtr done)
{
	FILE	   *file = fopen("flush.new", "w");

	if (file == NULL || fprintf(file, "%X/%X", LSN_FORMAT_ARGS(done)) < 0 || fclose(file) != 0 ||
		rename("flush.new", "flush.done") != 0)
		elog(ERROR, "could not write flush.done: %m");
}

void
flush_at_main(Datum argument)
{
	XLogRecPtr	done = InvalidXLogRecPtr;

	BackgroundWorkerUnblockSignals();
	CurrentResourceOwner = ResourceOwnerCreate(NULL, "flush_at");
	for (;;)
	{
		XLogRecPtr	target = read_target();

		if (target != done && target == GetXLogReplayRecPtr(NULL))
		{
			CheckPointCLOG();
			CheckPointCommitTs();
			CheckPointMultiXact();
			CheckPointTwoPhase(target);
			CheckPointBuffers(CHECKPOINT_IMMEDIATE | CHECKPOINT_FLUSH_ALL);
			smgrreleaseall();	/* the files may be gone when it is next asked */
			report(done = target);
		}
		(void) WaitLatch(MyLatch, WL_LATCH_SET | WL_TIMEOUT | WL_EXIT_ON_PM_DEATH, 5, PG_WAIT_EXTENSION);
		ResetLatch(MyLatch);
		CHECK_FOR_INTERRUPTS();
	}
}

void
_PG_init(void)
{
	BackgroundWorker worker = {
		.bgw_name = "flush_at",
		.bgw_type = "flush_at",
		.bgw_library_name = "flush_at",
		.bgw_function_name = "flush_at_main",
		.bgw_flags = BGWORKER_SHMEM_ACCESS,
		.bgw_start_time = BgWorkerStart_PostmasterStart,
		.bgw_restart_time = BGW_NEVER_RESTART,
	};

	RegisterBackgroundWorker(&worker);
}
