/*
 * As much of a backend as redo routines need, in private memory: memory
 * contexts, settings, "shared" memory with locks and a small buffer pool, and
 * the work memory of each resource manager.
 */
#include "redo.h"

#include <sys/mman.h>
#include <unistd.h>

#include "access/xlog.h"
#include "access/xlogutils.h"
#include "miscadmin.h"
#include "storage/buf_internals.h"
#include "storage/bufmgr.h"
#include "storage/lwlock.h"
#include "storage/pg_shmem.h"
#include "storage/proc.h"
#include "storage/shmem.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/resowner.h"
#if NEON_AIO
#include "storage/aio.h"
#include "storage/aio_subsys.h"
#endif
#if NEON_SHMEM_CALLBACKS
#include "storage/shmem_internal.h"
#include "storage/subsystems.h"
#endif

extern bool ignore_invalid_pages;	/* a setting without a header in 15 */

/*
 * All blocks of a record may be pinned at once: 33, and the map pages that heap
 * redo pins besides.
 */
#define BUFFERS 64

/*
 * Signatures inside the server may change with any minor release, so this comes
 * before anything else in it is used.
 */
static void
check_build(void)
{
	char	   *running = TextDatumGetCString(DirectFunctionCall1(pgsql_version, (Datum) 0));

	if (strcmp(running, PG_VERSION_STR) != 0)
		die("neon_redo: built for another build of the server; running: %s; built for: %s", running, PG_VERSION_STR);
	pfree(running);
}

/* Anonymous memory that plays the shared memory segment. */
static void
make_shared_memory(void)
{
	Size		size = (Size) NBuffers * (BLCKSZ + 512) + 6 * 1024 * 1024;
	PGShmemHeader *header = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

	if (header == MAP_FAILED)
		die("neon_redo: no memory for the buffer pool: %m");
	header->magic = PGShmemMagic;
	header->creatorPID = getpid();
	header->totalsize = size;
#if NEON_SHMEM_CALLBACKS
	header->content_offset = MAXALIGN(sizeof(PGShmemHeader));
	RegisterShmemCallbacks(&LWLockCallbacks);
	RegisterShmemCallbacks(&XLOGShmemCallbacks);
	RegisterShmemCallbacks(&BufferManagerShmemCallbacks);
	RegisterShmemCallbacks(&StrategyCtlShmemCallbacks);
	RegisterShmemCallbacks(&BufTableShmemCallbacks);
	RegisterShmemCallbacks(&AioShmemCallbacks);
	ShmemCallRequestCallbacks();
	InitShmemAllocator(header);
	ShmemInitRequested();
#else
	header->freeoffset = MAXALIGN(sizeof(PGShmemHeader));
	InitShmemAccess(header);
	InitShmemAllocation();
	CreateLWLocks();
	InitShmemIndex();
	XLOGShmemInit();			/* RecoveryInProgress() and the checksum setting look here */
	InitBufferPool();
#if NEON_AIO
	AioShmemInit();
#endif
#endif
}

static void
apply_settings(void)
{
	DataDir = "/";
	NBuffers = BUFFERS;
	MaxBackends = 1;
	XLOGbuffers = 8;
	neon_log_level = ERROR;		/* else the hook in errors.c is not called for errors */
	client_min_messages = ERROR;
	Log_destination = 0;
	ignore_invalid_pages = true;
	zero_damaged_pages = false;
#if NEON_AIO
	SetConfigOption("io_method", "sync", PGC_POSTMASTER, PGC_S_ARGV);
	io_max_concurrency = 8;
#endif
}

static void
become_backend(void)
{
	/* condition variables find this process by its number */
	static PGPROC process;
	static PROC_HDR processes = {.allProcs = &process,.allProcCount = 1};

	ProcGlobal = &processes;
	MyProc = &process;
#if NEON_PROC_NUMBERS
	MyProcNumber = 0;
#endif
	InitBufferPoolAccess();
#if NEON_AIO
	pgaio_init_backend();
#endif
	CurrentResourceOwner = ResourceOwnerCreate(NULL, "wal redo");
	InRecovery = true;
	SetProcessingMode(NormalProcessing);
}

void
boot_backend(void)
{
	MyProcPid = getpid();
	MemoryContextInit();
	check_build();
	(void) set_stack_base();
	InitializeGUCOptions();
	apply_settings();
	install_error_capture();
	make_shared_memory();
	install_storage_manager();
	become_backend();
	for (int rmid = 0; rmid <= RM_MAX_BUILTIN_ID; rmid++)
		if (RmgrTable[rmid].rm_startup)
			RmgrTable[rmid].rm_startup();
	start_pages();
}
