/*
 * commit.c
 *		No commit is acknowledged, or seen by others, before a quorum has it.
 *
 * A stock server gives up the wait for its standby when the statement is
 * cancelled, times out, or its session is terminated: the client is told COMMIT,
 * with a warning, and everybody sees a transaction that is on the local disk
 * only.  Here the two signals that say so wait until the commit is done.  It also
 * gives up when the postmaster dies; here the process exits instead.
 */
#include "commit/commit.h"

#include <signal.h>
#include <unistd.h>

#include "access/xact.h"
#include "access/xlog.h"
#include "miscadmin.h"
#include "postmaster/postmaster.h"
#include "replication/logicalworker.h"
#include "replication/syncrep.h"
#include "storage/proc.h"
#include "utils/guc_tables.h"

static bool signals_held = false;
static bool wrote_wal = false;	/* with an xid: only then does the server wait for a commit */

static void
set_signals(int how)
{
	sigset_t	signals;

	sigemptyset(&signals);
	sigaddset(&signals, SIGINT);
	sigaddset(&signals, SIGTERM);
	sigprocmask(how, &signals, NULL);
	if (signals_held != (how == SIG_BLOCK))
		neon_count_commit(how == SIG_BLOCK);
	signals_held = how == SIG_BLOCK;
}

void
neon_hold_signals(void)
{
	set_signals(SIG_BLOCK);
	/* one that came before is still in time */
	CHECK_FOR_INTERRUPTS();
}

static void
release_signals(void)
{
	if (signals_held)
		set_signals(SIG_UNBLOCK);
}

/* The server has ended its wait for the record before lsn, and will tell the client next. */
void
neon_check_acknowledgement(XLogRecPtr lsn)
{
	Assert(signals_held);
	NeonEnsure(synchronous_commit == SYNCHRONOUS_COMMIT_OFF || neon_is_committed(lsn));
}

/*
 * A process learns of the postmaster's death from the end of a pipe.  One that
 * waits for the quorum would then make its commit visible, and a subscription's
 * worker would confirm it and all that follow.  Exit without cleanup, as in a crash.
 */
static ssize_t
neon_read(int fd, void *buffer, size_t size)
{
	ssize_t		got = read(fd, buffer, size);

	if (got == 0 && fd == postmaster_alive_fds[POSTMASTER_FD_WATCH] && MyProc != NULL &&
		MyProc->syncRepState == SYNC_REP_WAITING)
		_exit(2);
	return got;
}

/*
 * No hook precedes the COMMIT PREPARED of a subscription's worker, so a signal can
 * end that wait.  The worker, or its successor, confirms only after this one.
 */
static void
wait_for_own_wal(void)
{
	XLogRecPtr	end = XactLastRecEnd;

	XLogFlush(end);
	HOLD_INTERRUPTS();
	neon_wait_for_quorum(end);
	RESUME_INTERRUPTS();
}

static void
neon_transaction_event(XactEvent event, void *arg)
{
	switch (event)
	{
		case XACT_EVENT_PRE_COMMIT:
			neon_wait_for_slots();
			wrote_wal = TransactionIdIsValid(GetTopTransactionIdIfAny()) && XactLastRecEnd != InvalidXLogRecPtr;
			if (!TransactionIdIsValid(GetTopTransactionIdIfAny()))
			{
				if (IsLogicalWorker())
					wait_for_own_wal();
				break;			/* the server waits for nothing */
			}
			/* FALLTHROUGH */
		case XACT_EVENT_PRE_PREPARE:
			neon_hold_signals();
			break;
		case XACT_EVENT_COMMIT:
			if (wrote_wal)
				neon_check_acknowledgement(XactLastCommitEnd);
			release_signals();
			break;
		case XACT_EVENT_PREPARE:
			neon_check_acknowledgement(ProcLastRecPtr + 1); /* the server has forgotten the record's end */
			release_signals();
			break;
		case XACT_EVENT_ABORT:
			release_signals();
			break;
		default:
			break;
	}
}

/*
 * "local" promises that a commit is on a disk that survives a crash, and here
 * those are the safekeepers'.  Only "off" does without, but not for subscriptions,
 * whose workers have it by default: they confirm what they have committed, and
 * the publisher then forgets it.
 */
static bool
check_synchronous_commit(int *value, void **extra, GucSource source)
{
	if (*value != SYNCHRONOUS_COMMIT_OFF || IsLogicalWorker())
		*value = Max(*value, SYNCHRONOUS_COMMIT_REMOTE_FLUSH);
	return true;
}

void
neon_guard_commits(void)
{
	const char *name = "synchronous_commit";
	struct config_generic *setting = neon_find_setting(name);

	NeonTypedSetting(setting, enum)->check_hook = check_synchronous_commit;
	/* the configuration has been read already: check it, too */
	SetConfigOption(name, GetConfigOption(name, false, false), PGC_POSTMASTER, setting->source);
	RegisterXactCallback(neon_transaction_event, NULL);
	neon_replace_import(read, neon_read, "read");
}
