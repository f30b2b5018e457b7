/*
 * shared.c
 *		What all processes share.
 */
#include "base/base.h"

#include <dlfcn.h>
#include <sys/mman.h>

#include "miscadmin.h"
#include "storage/shmem.h"

bool		neon_is_standby = false;
NeonShared *neon_shared = NULL;
LWLockPadded *neon_locks = NULL;

void
neon_request_shared_memory(void)
{
	RequestAddinShmemSpace(MAXALIGN(sizeof(NeonShared)));
	RequestNamedLWLockTranche("neon", NEON_LOCKS + 1);
}

void
neon_attach_shared_memory(void)
{
	bool		found;

	neon_locks = GetNamedLWLockTranche("neon");
	LWLockAcquire(AddinShmemInitLock, LW_EXCLUSIVE);
	neon_shared = ShmemInitStruct("neon", sizeof(NeonShared), &found);
	if (!found)
	{
		memset(neon_shared, 0, sizeof(NeonShared));
		pg_atomic_init_u32(&neon_shared->selftest_passed, 0);
		pg_atomic_init_u32(&neon_shared->files_made, 0);
		pg_atomic_init_u32(&neon_shared->writeback_failed, 0);
		pg_atomic_init_u32(&neon_shared->round, 1);
		pg_atomic_init_u32(&neon_shared->settled_round, 0);
		pg_atomic_init_u64(&neon_shared->fixed_blocks, 0);
		pg_atomic_init_u64(&neon_shared->futile_passes, 0);
		pg_atomic_init_u32(&neon_shared->awaits_replay, 0);
		pg_atomic_init_u64(&neon_shared->ticks, 0);
		pg_atomic_init_u64(&neon_shared->room_blocks, PG_INT64_MAX);
		pg_atomic_init_u32(&neon_shared->victim, PG_UINT32_MAX);
		pg_atomic_init_u32(&neon_shared->prewarmed_database, 0);
		pg_atomic_init_u32(&neon_shared->drains, 0);
		SpinLockInit(&neon_shared->ingest_pace.mutex);
		pg_atomic_init_u32(&neon_shared->commits_begun, 0);
		pg_atomic_init_u32(&neon_shared->commits_ended, 0);
		pg_atomic_init_u64(&neon_shared->connstring_begun, 0);
		pg_atomic_init_u64(&neon_shared->connstring_done, 0);
		neon_publish_connstring(neon_pageserver_connstring);
	}
	LWLockRelease(AddinShmemInitLock);
}

/*
 * Make the pageserver's address visible to all processes.  A backend that waits
 * for a page does not read the configuration, so the postmaster, which does,
 * tells it through shared memory.
 */
void
neon_publish_connstring(const char *connstring)
{
	if (neon_shared == NULL || (IsUnderPostmaster && MyProcPid != PostmasterPid))
		return;
	pg_atomic_fetch_add_u64(&neon_shared->connstring_begun, 1);
	pg_write_barrier();
	strlcpy(neon_shared->connstring, connstring ? connstring : "", NEON_CONNSTRING_SIZE);
	pg_write_barrier();
	pg_atomic_fetch_add_u64(&neon_shared->connstring_done, 1);
}

uint64
neon_connstring_generation(void)
{
	return pg_atomic_read_u64(&neon_shared->connstring_done);
}

/* Copy the address (NEON_CONNSTRING_SIZE bytes) and return its generation. */
uint64
neon_copy_connstring(char *copy)
{
	for (;;)
	{
		uint64		done = pg_atomic_read_u64(&neon_shared->connstring_done);

		pg_read_barrier();
		memcpy(copy, neon_shared->connstring, NEON_CONNSTRING_SIZE);
		pg_read_barrier();
		if (pg_atomic_read_u64(&neon_shared->connstring_begun) == done)
			return done;
		pg_usleep(10);			/* the postmaster is in the middle of a copy of 4 kB */
	}
}

/* Zeros that take memory only where they are touched, unlike the server's shared memory.  In the postmaster. */
void *
neon_map_shared(size_t size)
{
	void	   *memory = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);

	if (memory == MAP_FAILED)
		ereport(FATAL, (errcode(ERRCODE_OUT_OF_MEMORY), errmsg("could not allocate the state of the local cache: %m")));
	return memory;
}

/* Let a worker begin with a function of this library. */
void
neon_set_worker_function(BackgroundWorker *worker, const char *function)
{
	Dl_info		library;

	/* the worker's process finds the function in the file that is loaded already */
	if (dladdr((void *) neon_set_worker_function, &library) == 0 || strlen(library.dli_fname) >= sizeof(worker->bgw_library_name))
		ereport(FATAL, (errmsg("the path of library \"neon\" is longer than %zu bytes", sizeof(worker->bgw_library_name) - 1)));
	strlcpy(worker->bgw_library_name, library.dli_fname, sizeof(worker->bgw_library_name));
	strlcpy(worker->bgw_function_name, function, BGW_MAXLEN);
}
