/*
 * worker.c
 *		One background worker: the self-test, files for all relations, slots at the end.
 *
 * The checks at load time read the server's machine code; the self-test proves
 * the result: it uses a scratch relation through smgr* and looks whether each
 * wrapper was called.  If one was not, the server is stopped at once.
 *
 * Afterwards, and late enough not to slow the start, the worker fetches the old
 * segments of pg_xact and makes the sparse files of relations that nobody has
 * opened, so that no statement has to.  Then it waits for the shutdown, to have
 * replication slots saved while there is WAL.  While it waits, it follows the archiver,
 * and compares pages with the pageserver's (cache/checks/verify.c).
 */
#include "neon.h"

#include <signal.h>
#include <unistd.h>

#include "access/xlog.h"
#include "catalog/pg_tablespace_d.h"
#include "miscadmin.h"
#include "postmaster/bgworker.h"
#include "postmaster/interrupt.h"
#if NEON_AIO
#include "storage/aio.h"
#endif
#include "storage/bufpage.h"
#include "storage/ipc.h"
#include "storage/latch.h"
#include "utils/guc.h"
#include "utils/timestamp.h"

#define SCRATCH_DATABASE	1	/* template1 */
#define SCRATCH_RELATION	0xFFFFFFF0U
#define IDLE_WAIT_MS		3600000
#define ARCHIVER_WAIT_MS	200
#define RETRY_WAIT_MS		10000
#define SCRATCH_BACKEND		1	/* a temporary relation's file: no fsync requests, removed at once */

static bool follows_archiver = false;

static SMgrRelation
open_scratch(void)
{
	return smgropen((NeonLocator) {DEFAULTTABLESPACE_OID, SCRATCH_DATABASE, SCRATCH_RELATION}, SCRATCH_BACKEND);
}

static void
scratch_read(SMgrRelation reln, BlockNumber block, char *buffer)
{
#if NEON_VECTORED
	void	   *buffers = buffer;

	smgrreadv(reln, MAIN_FORKNUM, block, &buffers, 1);
#else
	smgrread(reln, MAIN_FORKNUM, block, buffer);
#endif
}

#if NEON_AIO
/* Whether one block is reported as read. */
static bool
scratch_start_read(SMgrRelation reln, BlockNumber block, void *buffer)
{
	PgAioReturn outcome;
	PgAioWaitRef reference;
	PgAioHandle *handle = pgaio_io_acquire(NULL, &outcome);

	pgaio_io_get_wref(handle, &reference);
	pgaio_io_set_flag(handle, PGAIO_HF_REFERENCES_LOCAL);
	smgrstartreadv(handle, reln, MAIN_FORKNUM, block, &buffer, 1);
	pgaio_wref_wait(&reference);
	return outcome.result.status == PGAIO_RS_OK && outcome.result.result == 1;
}
#endif

static void
scratch_write(SMgrRelation reln, BlockNumber block, char *buffer)
{
#if NEON_VECTORED
	const void *buffers = buffer;

	smgrwritev(reln, MAIN_FORKNUM, block, &buffers, 1, true);
#else
	smgrwrite(reln, MAIN_FORKNUM, block, buffer, true);
#endif
}

static void
scratch_truncate(SMgrRelation reln, BlockNumber old_blocks, BlockNumber nblocks)
{
	ForkNumber	fork = MAIN_FORKNUM;

	smgrtruncate2(reln, &fork, 1, &old_blocks, &nblocks);
}

static void
stop_server(const char *what)
{
	ereport(LOG,
			(errmsg("the self-test of library \"neon\" failed: %s", what),
			 errdetail("Reads of this build would bypass the library. The server is stopped before it serves wrong data. Build: %s.",
					   PG_VERSION_STR)));
	kill(PostmasterPid, SIGQUIT);
	proc_exit(1);
}

static void
self_test(void)
{
	SMgrRelation reln = open_scratch();
	PGAlignedBlock written,
				read;
	uint64		before[NEON_WRAPPERS];

	memcpy(before, neon_wrapper_calls, sizeof(before));
	memset(written.data, 0x5A, BLCKSZ);
	smgrcreate(reln, MAIN_FORKNUM, false);
	if (!smgrexists(reln, MAIN_FORKNUM))
		stop_server("the scratch relation does not exist");
	smgrextend(reln, MAIN_FORKNUM, 0, written.data, true);
#if NEON_ZERO_EXTEND
	smgrzeroextend(reln, MAIN_FORKNUM, 1, 1, true);
#else
	smgrextend(reln, MAIN_FORKNUM, 1, written.data, true);
#endif
	memset(written.data, 0xA5, BLCKSZ);
	scratch_write(reln, 0, written.data);
#if NEON_VECTORED
	(void) smgrprefetch(reln, MAIN_FORKNUM, 0, 1);
#else
	(void) smgrprefetch(reln, MAIN_FORKNUM, 0);
#endif
	scratch_read(reln, 0, read.data);
	if (memcmp(read.data, written.data, BLCKSZ) != 0)
		stop_server("a block read back differs from what was written");
#if NEON_AIO
	memset(read.data, 0, BLCKSZ);
	if (!scratch_start_read(reln, 0, read.data) || memcmp(read.data, written.data, BLCKSZ) != 0)
		stop_server("mdstartreadv() was called without the library, or its completion was");
#endif
	if (smgrnblocks(reln, MAIN_FORKNUM) != 2)
		stop_server("the scratch relation has a wrong size");
	scratch_truncate(reln, 2, 1);
	smgrdounlinkall(&reln, 1, false);
	smgrclose(reln);
	for (int i = 0; i < neon_overrides_count; i++)
		if (neon_wrapper_calls[neon_overrides[i].kind] == before[neon_overrides[i].kind])
			stop_server(psprintf("%s() was called without the library", neon_overrides[i].name));
	pg_atomic_write_u32(&neon_shared->selftest_passed, 1);
}

/* True when the time has passed; false when the worker is asked to stop. */
static bool
wait_ms(long delay_ms)
{
	TimestampTz until = TimestampTzPlusMilliseconds(GetCurrentTimestamp(), delay_ms);
	TimestampTz now;

	while (!ShutdownRequestPending && (now = GetCurrentTimestamp()) < until)
	{
		long		due_ms = neon_is_standby ? delay_ms : neon_verify_pages();
		long		left_ms = Min(due_ms, TimestampDifferenceMilliseconds(now, until));

		if (ShutdownRequestPending)
			break;				/* a wait for the pageserver has reset the latch */
		neon_wait_on_latch(follows_archiver ? Min(left_ms, ARCHIVER_WAIT_MS) : left_ms, NEON_WAIT_FILLER_MAIN);
		if (follows_archiver)
			neon_follow_archiver();
		if (ConfigReloadPending)
		{
			ConfigReloadPending = false;
			ProcessConfigFile(PGC_SIGHUP);
		}
	}
	return !ShutdownRequestPending;
}

void
neon_worker_main(Datum arg)
{
	TimestampTz started;
	uint64		made;

	pqsignal(SIGTERM, SignalHandlerForShutdownRequest);
	pqsignal(SIGHUP, SignalHandlerForConfigReload);
	BackgroundWorkerUnblockSignals();
	neon_pagestream_is_optional = true;
	self_test();
	while (!neon_is_standby && RecoveryInProgress())
		if (!wait_ms(100))
			proc_exit(0);
	if (!neon_is_standby)
	{
		follows_archiver = neon_begin_archiving();
		neon_invalidate_slots();
	}
	if (neon_fill_delay >= 0 && wait_ms(neon_fill_delay))
	{
		bool		has_xact = neon_fetch_all_xact();

		started = GetCurrentTimestamp();
		made = neon_make_files(InvalidOid);
		smgrreleaseall();
		ereport(LOG,
				(errmsg("made the files of " UINT64_FORMAT " relation forks in %ld ms", made,
						TimestampDifferenceMilliseconds(started, GetCurrentTimestamp()))));
		while (!has_xact && wait_ms(RETRY_WAIT_MS))
			has_xact = neon_fetch_all_xact();
	}
	while (wait_ms(IDLE_WAIT_MS))
		;
	if (neon_is_standby)
		neon_flush_standby();
	else
		neon_save_slots();
	proc_exit(0);
}

void
neon_register_worker(void)
{
	BackgroundWorker worker = {0};

	strlcpy(worker.bgw_name, "neon filler", BGW_MAXLEN);
	strlcpy(worker.bgw_type, "neon filler", BGW_MAXLEN);
	neon_set_worker_function(&worker, "neon_worker_main");
	worker.bgw_flags = BGWORKER_SHMEM_ACCESS;
	worker.bgw_start_time = BgWorkerStart_PostmasterStart;
	worker.bgw_restart_time = BGW_NEVER_RESTART;
	RegisterBackgroundWorker(&worker);
}
