/*
 * memory.c
 *		Near the endpoint's memory limit, the largest query is cancelled.
 *
 * Otherwise the kernel kills one process, and Postgres then ends all others.  A
 * timer would be too late for one large allocation, so a process checks before
 * it grows.  The cache worker also checks in each round, for the memory of
 * libraries with their own allocators, and for that which parallel queries share.
 */
#include "cache/cache.h"

#include <dirent.h>
#include <fcntl.h>
#include <malloc.h>
#include <signal.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "miscadmin.h"
#include "storage/dsm_impl.h"
#include "storage/proc.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/wait_event.h"

#define MB				(INT64CONST(1) << 20)
#define STEP_BYTES		(4 * MB)	/* that a process allocates between two checks */
#define VICTIM_MIN		(32 * MB)	/* cancelling a smaller query would not help */
#define OTHERS_BYTES	(96 * MB)	/* compute_ctl, the walproposer, PgBouncer and the auxiliary processes */
#define CLAIM_MS		1000		/* by then, memory that was allocated shows as resident if it is used */
#define WAIT_MS			2000
#define PAUSE_MS		10

/* Several processes write these without a lock: a stale value only makes one check less exact. */
typedef struct Usage
{
	pid_t		pid;
	int64		resident;		/* private memory */
	int64		claim;			/* the same with an allocation that is not touched yet */
	int64		claimed_ms;
	int64		cancelled_ms;
} Usage;

static volatile Usage *usages;	/* one for each PGPROC of a backend */
static int64 fixed_bytes;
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
runs_query(const PGPROC *process)
{
	return process->pid != 0 && OidIsValid(process->databaseId) && process->wait_event_info != WAIT_EVENT_CLIENT_READ;
}

/* -1 if there is enough memory, or no query that is worth cancelling. */
static int
choose_victim(void)
{
	int64		dynamic_bytes = dynamic_shared_bytes(),
				most = VICTIM_MIN,
				now = now_ms();
	int			victim = -1;

	if (!is_short(dynamic_bytes))
		return -1;
	for (int i = 0; i < MaxBackends; i++)
	{
		const PGPROC *process = &ProcGlobal->allProcs[i];
		bool		is_parallel_worker = process->lockGroupLeader != NULL && process->lockGroupLeader != process;
		int64		bytes;

		measure(i);
		bytes = bytes_of(i, now) + (is_parallel_worker ? dynamic_bytes : 0);
		if (bytes > most && (process == MyProc || runs_query(process)) && usages[i].resident > 0)
		{
			most = bytes;
			victim = i;
		}
	}
	return is_short(dynamic_bytes) ? victim : -1;
}

static void
cancel(int victim)
{
	pid_t		pid = usages[victim].pid;

	if (pid == 0 || now_ms() < usages[victim].cancelled_ms + WAIT_MS)	/* it is freeing its memory */
		return;
	usages[victim].cancelled_ms = now_ms();
	(void) kill(pid, SIGINT);	/* it may have ended meanwhile */
}

static bool
may_grow(size_t size)
{
	static size_t unchecked = 0;
	int			own,
				victim;

	if (likely((unchecked += size) < STEP_BYTES) || neon_memory_limit == 0 || MyProc == NULL || !OidIsValid(MyDatabaseId) ||
		CritSectionCount > 0 || InterruptHoldoffCount > 0 || CurrentMemoryContext == ErrorContext)
		return true;
	unchecked = 0;
	own = MyProc - ProcGlobal->allProcs;
	measure(own);
	usages[own].claim = usages[own].resident + size;
	usages[own].claimed_ms = now_ms();
	for (int waited = 0; (victim = choose_victim()) >= 0 && victim != own && waited < WAIT_MS; waited += PAUSE_MS)
	{
		cancel(victim);
		pg_usleep(PAUSE_MS * 1000);
		usages[own].claimed_ms = now_ms();
	}
	if (victim < 0 || usages[own].claim < VICTIM_MIN)
		return true;
	usages[own].claim = 0;
	usages[own].cancelled_ms = now_ms();
	errno = ENOMEM;
	return false;
}

static void *
neon_malloc(size_t size)
{
	return may_grow(size) ? malloc(size) : NULL;
}

static void *
neon_realloc(void *block, size_t size)
{
	size_t		before = malloc_usable_size(block);

	return size <= before || may_grow(size - before) ? realloc(block, size) : NULL;
}

/* The server would blame the user's cancel request, or give no cause. */
static void
explain_error(ErrorData *error)
{
	int			own = MyProc == NULL ? MaxBackends : MyProc - ProcGlobal->allProcs;

	if (own < MaxBackends && error->elevel >= ERROR && usages[own].pid == MyProcPid && now_ms() < usages[own].cancelled_ms + WAIT_MS &&
		(error->sqlerrcode == ERRCODE_QUERY_CANCELED || error->sqlerrcode == ERRCODE_OUT_OF_MEMORY))
	{
		usages[own].claim = 0;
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
	if ((victim = choose_victim()) >= 0)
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
}
