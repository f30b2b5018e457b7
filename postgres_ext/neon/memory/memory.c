/*
 * memory.c
 *		Near the endpoint's memory limit, the largest query is cancelled.
 *
 * Otherwise the kernel kills one process, and Postgres then ends all others.  A
 * timer would be too late for one large allocation, so a process checks before
 * it grows.  The cache worker also checks in each round, for the memory of
 * libraries with their own allocators.
 */
#include "memory/memory.h"

#include <dirent.h>
#include <fcntl.h>
#include <malloc.h>
#include <signal.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "access/xact.h"
#include "libpq/libpq-be.h"
#include "miscadmin.h"
#include "storage/dsm_impl.h"
#include "storage/proc.h"
#include "tcop/pquery.h"
#include "utils/backend_status.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/timestamp.h"
#include "utils/tuplestore.h"
#include "utils/wait_event.h"

#define MB				(INT64CONST(1) << 20)
#define STEP_BYTES		(4 * MB)	/* that a process allocates between two checks */
#define SMALL_BYTES		(16 * MB)	/* a smaller process neither waits nor is cancelled */
#define OTHERS_BYTES	(96 * MB)	/* compute_ctl, the walproposer, PgBouncer and the auxiliary processes */
#define CLAIM_MS		1000		/* by then, memory that was allocated shows as resident if it is used */
#define WAIT_MS			2000
#define GRACE_MS		500			/* for a victim's client to read or send, so that the cancel request can act */
#define PAUSE_MS		10

/* Several processes write these without a lock: a stale value only makes one check less exact. */
typedef struct Usage
{
	pid_t		pid;
	int64		resident;		/* private memory */
	int64		claim;			/* the same with an allocation that is not touched yet */
	int64		claimed_ms;
	int64		cancelled_ms;
	TimestampTz signalled_at;	/* these two concern only the statement that ran then */
	TimestampTz expelled_at;
	volatile PgBackendStatus *status;	/* once the process has grown */
} Usage;

static volatile Usage *usages;	/* one for each PGPROC of a backend */
static int64 fixed_bytes;
static TimestampTz refused_at = 0;	/* when an allocation of this process last failed */
static emit_log_hook_type previous_emit_log = NULL;

static int64
now_ms(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

/* Nothing here may use palloc(): the caller may be within it. */
static void
measure(int number)
{
	pid_t		pid = ProcGlobal->allProcs[number].pid;
	char		text[128];
	long		all = 0,
				shared = 0;
	int			file;

	snprintf(text, sizeof(text), "/proc/%d/statm", pid);
	if (pid != 0 && (file = open(text, O_RDONLY | O_CLOEXEC)) >= 0)
	{
		ssize_t		length = read(file, text, sizeof(text) - 1);

		close(file);
		text[Max(length, 0)] = '\0';
		if (sscanf(text, "%*d %ld %ld", &all, &shared) != 2)
			all = shared = 0;
	}
	if (usages[number].pid != pid || all == 0)
		usages[number] = (Usage) {.pid = pid};
	usages[number].resident = (all - shared) * sysconf(_SC_PAGESIZE);
}

static int64
bytes_of(int number, int64 now)
{
	Usage		usage = usages[number];

	return Max(usage.resident, now < usage.claimed_ms + CLAIM_MS ? usage.claim : 0);
}

static int64
dynamic_shared_bytes(void)
{
	DIR		   *directory = opendir(PG_DYNSHMEM_DIR);
	struct stat status;
	int64		bytes = 0;

	if (directory == NULL)
		return 0;
	for (struct dirent *entry; (entry = readdir(directory)) != NULL;)
		if (fstatat(dirfd(directory), entry->d_name, &status, 0) == 0)
			bytes += status.st_size;
	closedir(directory);
	return bytes;
}

/* The last tenth is for the kernel, and for growth between two checks. */
static bool
is_short(int64 dynamic_bytes)
{
	int64		bytes = fixed_bytes + dynamic_bytes,
				now = now_ms();

	for (int i = 0; i < MaxBackends; i++)
		bytes += bytes_of(i, now);
	return bytes > neon_memory_limit * MB / 10 * 9;
}

static bool
waits_in_copy(const PGPROC *process)
{
	volatile PgBackendStatus *status = usages[process - ProcGlobal->allProcs].status;

	return process->wait_event_info == WAIT_EVENT_CLIENT_READ && status != NULL && status->st_progress_command == PROGRESS_COMMAND_COPY;
}

static bool
runs_query(const PGPROC *process)
{
	return process->pid != 0 && OidIsValid(process->databaseId) && (process->wait_event_info != WAIT_EVENT_CLIENT_READ || waits_in_copy(process));
}

/* A parallel query is cancelled at its leader, which has the client. */
static int
leader_of(const volatile PGPROC *process)
{
	const PGPROC *leader = process->lockGroupLeader;

	return (leader != NULL ? leader : process) - ProcGlobal->allProcs;
}

/* -1 if there is enough memory, or no query that is worth cancelling. */
static int
choose_victim(int64 own_shared)
{
	int64		dynamic_bytes = dynamic_shared_bytes(),
				most = SMALL_BYTES,
				now = now_ms();
	int			victim = -1;

	if (!is_short(dynamic_bytes))
		return -1;
	for (int i = 0; i < MaxBackends; i++)
	{
		const PGPROC *process = &ProcGlobal->allProcs[i];
		int			leader = leader_of(process);
		int64		bytes;

		measure(i);
		bytes = bytes_of(i, now) + (leader != i ? dynamic_bytes : process == MyProc ? Min(own_shared, dynamic_bytes) : 0);
		if (bytes > most && (process == MyProc || runs_query(process)) && usages[i].resident > 0)
		{
			most = bytes;
			victim = leader;
		}
	}
	return is_short(dynamic_bytes) ? victim : -1;
}

static void
cancel(int victim)
{
	PGPROC	   *process = &ProcGlobal->allProcs[victim];
	pid_t		pid = usages[victim].pid;
	int64		passed_ms = now_ms() - usages[victim].cancelled_ms;

	if (pid == 0)
		return;
	if (passed_ms >= WAIT_MS)	/* until then it is freeing its memory */
	{
		usages[victim].cancelled_ms = now_ms();
		usages[victim].signalled_at = GetCurrentTimestamp();
		(void) kill(pid, SIGINT);	/* it may have ended meanwhile */
	}
	else if (passed_ms >= GRACE_MS && process->wait_event_info == WAIT_EVENT_CLIENT_WRITE)
	{
		usages[victim].expelled_at = GetCurrentTimestamp();
		SetLatch(&process->procLatch);
	}
	else if (passed_ms >= GRACE_MS && waits_in_copy(process))	/* the server holds a cancel request until the next message */
	{
		usages[victim].expelled_at = GetCurrentTimestamp();
		(void) kill(pid, SIGTERM);
	}
}

static bool
is_in_this_statement(TimestampTz moment)
{
	return moment != 0 && moment >= GetCurrentStatementStartTimestamp();
}

static bool
was_cancelled(void)
{
	int			own = MyProc == NULL ? MaxBackends : MyProc - ProcGlobal->allProcs;

	return own < MaxBackends && usages[own].pid == MyProcPid && is_in_this_statement(usages[own].signalled_at);
}

/* Check before the process grows by this much.  It has also made "shared" bytes that are not part of its own memory. */
static bool
may_grow(size_t size, int64 shared)
{
	static size_t unchecked = 0;
	int			own,
				victim;

	/* the server adds shared memory under a lock, and expects that this can fail */
	if (likely((unchecked += size) < STEP_BYTES) || neon_memory_limit == 0 || MyProc == NULL || !OidIsValid(MyDatabaseId) ||
		CritSectionCount > 0 || (InterruptHoldoffCount > 0 && shared == 0) || CurrentMemoryContext == ErrorContext)
		return true;
	unchecked = 0;
	own = MyProc - ProcGlobal->allProcs;
	measure(own);
	usages[own].status = MyBEEntry;
	usages[own].claim = usages[own].resident + size;
	usages[own].claimed_ms = now_ms();
	for (int waited = 0; (victim = choose_victim(shared)) >= 0 && victim != leader_of(MyProc) && waited < WAIT_MS; waited += PAUSE_MS)
	{
		cancel(victim);
		if (usages[own].claim + shared < SMALL_BYTES)
			return true;
		pg_usleep(PAUSE_MS * 1000);
		usages[own].claimed_ms = now_ms();
	}
	if (victim < 0)
		return true;
	usages[own].claim = 0;
	usages[own].cancelled_ms = now_ms();
	refused_at = GetCurrentTimestamp();
	errno = ENOMEM;
	return false;
}

static void *
neon_malloc(size_t size)
{
	return may_grow(size, 0) ? malloc(size) : NULL;
}

static void *
neon_realloc(void *block, size_t size)
{
	size_t		before = malloc_usable_size(block);

	return size <= before || may_grow(size - before, 0) ? realloc(block, size) : NULL;
}

/* The server makes the shared memory of a parallel query by writing zeros to a file in memory. */
static ssize_t
neon_write(int file, const void *data, size_t size)
{
	static TimestampTz statement = 0;
	static int64 shared = 0;

	if (likely(*my_wait_event_info != WAIT_EVENT_DSM_FILL_ZERO_WRITE) || !IsInParallelMode())
		return write(file, data, size);
	if (statement != GetCurrentStatementStartTimestamp())
		shared = 0;
	statement = GetCurrentStatementStartTimestamp();
	shared += size;
	return may_grow(size, shared) ? write(file, data, size) : -1;
}

static bool
is_expelled(void)
{
	return was_cancelled() && is_in_this_statement(usages[MyProc - ProcGlobal->allProcs].expelled_at);
}

static ssize_t
neon_send(int socket, const void *data, size_t size, int flags)
{
	if (MyProcPort == NULL || socket != MyProcPort->sock)
		return send(socket, data, size, flags);
	return neon_send_behind_backlog(data, size, flags, is_expelled);
}

/*
 * After a row was sent, while a cancel request is pending.  The server sends stored rows, as for FETCH and RETURNING, without
 * looking for one.  It would also keep them until the client has rolled its transaction back.
 */
void
neon_stop_victim(void)
{
	if (!was_cancelled() || !INTERRUPTS_CAN_BE_PROCESSED())
		return;
	if (ActivePortal != NULL && ActivePortal->holdStore != NULL && !(ActivePortal->cursorOptions & CURSOR_OPT_HOLD))
	{
		tuplestore_end(ActivePortal->holdStore);
		ActivePortal->holdStore = NULL;
		MemoryContextReset(ActivePortal->holdContext);
	}
	QueryCancelPending = false;
	ereport(ERROR, (errcode(ERRCODE_QUERY_CANCELED), errmsg("canceling statement due to the memory limit")));
}

/* Correct an error message for the client that explain_error() has not seen, because the server does not log it. */
void
neon_explain_unlogged_error(const char **message, size_t *length)
{
	static const char cancelled[] = "\0C57014";
	static const char out_of_memory[] = "SERROR\0VERROR\0C53200\0Mout of memory\0";

	if (was_cancelled() && memmem(*message, *length, cancelled, sizeof(cancelled)) != NULL)
	{
		usages[MyProc - ProcGlobal->allProcs].claim = 0;
		*message = out_of_memory;
		*length = sizeof(out_of_memory);
	}
}

/* The server would blame the user's cancel request, or give no cause. */
static void
explain_error(ErrorData *error)
{
	bool		is_ours = error->sqlerrcode == ERRCODE_OUT_OF_MEMORY ? is_in_this_statement(refused_at) :
		error->sqlerrcode == ERRCODE_ADMIN_SHUTDOWN ? is_expelled() : error->sqlerrcode == ERRCODE_QUERY_CANCELED && was_cancelled();

	if (is_ours && error->elevel >= ERROR && MyProc != NULL)
	{
		usages[MyProc - ProcGlobal->allProcs].claim = 0;
		error->sqlerrcode = ERRCODE_OUT_OF_MEMORY;
		error->message = pstrdup("out of memory");
		error->detail = psprintf("The endpoint was near its limit of %d MB, and this was its largest query.", neon_memory_limit);
		error->hint = pstrdup("Lower work_mem, process less at once, or raise the endpoint's maximum of compute units.");
	}
	if (previous_emit_log)
		previous_emit_log(error);
}

/* In the cache worker. */
void
neon_check_memory(void)
{
	static int64 next_ms = 0;
	int			victim;

	if (neon_memory_limit == 0 || now_ms() < next_ms)	/* while it evicts, its rounds follow each other at once */
		return;
	next_ms = now_ms() + CLAIM_MS / 4;
	for (int i = 0; i < MaxBackends; i++)
		if (usages[i].pid != ProcGlobal->allProcs[i].pid || (usages[i].resident > 0 && runs_query(&ProcGlobal->allProcs[i])))
			measure(i);
	if ((victim = choose_victim(0)) >= 0)
		cancel(victim);
}

/* In the postmaster, once the size of shared memory is known. */
void
neon_guard_memory(void)
{
	if (usages != NULL)
		return;
	usages = neon_map_shared(MaxBackends * sizeof(Usage));
	fixed_bytes = OTHERS_BYTES + atoi(GetConfigOption("shared_memory_size", false, false)) * MB;
	previous_emit_log = emit_log_hook;
	emit_log_hook = explain_error;
	neon_replace_import(malloc, neon_malloc, "malloc");
	neon_replace_import(realloc, neon_realloc, "realloc");
	neon_replace_import(write, neon_write, "write");
	neon_replace_import(send, neon_send, "send");
}
