/*
 * hold.c
 *		Nothing acts on the data before compute_ctl has run its first SQL.
 *
 * A new branch or a restore starts with the passwords, subscriptions and jobs
 * of another time.  compute_ctl creates a file before the start and deletes it
 * when it has put those right through the Unix socket.  Until then logins by
 * TCP are refused, and background workers that connect to a database do not
 * begin.  They wait before their own first line, so they hold no lock, snapshot
 * or connection that a statement of compute_ctl could have to wait for.
 *
 * Only the file that the postmaster found counts: once it is deleted, another
 * one of the same name holds nothing.
 */
#include "neon.h"

#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <sys/stat.h>
#include <unistd.h>

#include "miscadmin.h"
#include "postmaster/bgworker_internals.h"
#include "replication/logicallauncher.h"
#include "utils/memutils.h"

#define HOLD_FILE	"neon.hold"
#define POLL_MS		20

static int	hold_file = -1;		/* -1: released, or never held */
static ClientAuthentication_hook_type previous_client_authentication = NULL;

static void
notice_release(void)
{
	struct stat status;

	if (hold_file >= 0 && fstat(hold_file, &status) == 0 && status.st_nlink == 0)
	{
		close(hold_file);
		hold_file = -1;
	}
}

bool
neon_is_held(void)
{
	return hold_file >= 0;
}

/*
 * What counts is the state when the backend was forked.  A client can draw out
 * the exchange until after the release, but its password was read before.
 */
static void
refuse_held_login(Port *port, int status)
{
	if (hold_file >= 0 && port->raddr.addr.ss_family != AF_UNIX && status != STATUS_EOF)
		ereport(FATAL, (errcode(ERRCODE_CANNOT_CONNECT_NOW), errmsg("the database system is starting up")));
	if (previous_client_authentication)
		previous_client_authentication(port, status);
}

/* Signals other than SIGTERM stay pending for the handlers that the worker will install. */
static void
wait_for_release(void)
{
	sigset_t	signals;

	ereport(DEBUG1, (errmsg_internal("background worker \"%s\" is held", MyBgworkerEntry->bgw_name)));
	sigemptyset(&signals);
	sigaddset(&signals, SIGTERM);
	sigprocmask(SIG_UNBLOCK, &signals, NULL);
	while (hold_file >= 0)
	{
		neon_wait_on_latch(POLL_MS, NEON_WAIT_HOLD);
		CHECK_FOR_INTERRUPTS();
		notice_release();
	}
	sigprocmask(SIG_BLOCK, &signals, NULL);
	CHECK_FOR_INTERRUPTS();
}

/* The argument is the worker as it was registered. */
void
neon_held_worker_main(Datum arg)
{
	const BackgroundWorker *worker = (const BackgroundWorker *) DatumGetPointer(arg);
	bgworker_main_type entry = ApplyLauncherMain;

	*MyBgworkerEntry = *worker;
	if (hold_file >= 0)
		wait_for_release();
	if (strcmp(worker->bgw_function_name, "ApplyLauncherMain") != 0)
		entry = (bgworker_main_type) load_external_function(worker->bgw_library_name, worker->bgw_function_name, true, NULL);
	entry(worker->bgw_main_arg);
}

/*
 * Call this when all libraries have registered their workers.  Those that are
 * started later need no hold: a launcher or a session starts them.
 */
void
neon_hold_workers(void)
{
	NeonWorkerIterator	iterator;

	if (hold_file < 0)
		return;
	neon_foreach_worker(iterator, &BackgroundWorkerList)
	{
		BackgroundWorker *worker = &neon_worker_container(RegisteredBgWorker, rw_lnode, iterator.cur)->rw_worker;
		BackgroundWorker *original;

		if (!(worker->bgw_flags & BGWORKER_BACKEND_DATABASE_CONNECTION))
			continue;
		original = MemoryContextAlloc(TopMemoryContext, sizeof(BackgroundWorker));
		*original = *worker;
		neon_set_worker_function(worker, "neon_held_worker_main");
		worker->bgw_main_arg = PointerGetDatum(original);
	}
}

void
neon_hold_logins(void)
{
	hold_file = open(HOLD_FILE, O_RDONLY | O_CLOEXEC);
	if (hold_file < 0 && errno == ENOENT)
		return;
	if (hold_file < 0)
		ereport(FATAL, (errcode_for_file_access(), errmsg("could not open file \"%s\": %m", HOLD_FILE)));
	if ((errno = pthread_atfork(notice_release, NULL, NULL)) != 0)
		ereport(FATAL, (errmsg("could not register a fork handler: %m")));
	previous_client_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = refuse_held_login;
}
