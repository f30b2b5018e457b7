/*
 * pgcompat.h
 *		What differs between the majors that this library is verified with.
 *
 * The storage manager's table is private to the server: its layout was checked
 * for these majors only, so all others are refused here and not at run time.
 */
#ifndef NEON_PGCOMPAT_H
#define NEON_PGCOMPAT_H

#include "postgres.h"

/* the fields of Port that are used here have the same place without them, and their headers are not needed */
#undef ENABLE_GSS
#undef USE_OPENSSL
#undef USE_SSL

#include "common/relpath.h"
#include "libpq/auth.h"
#include "storage/block.h"
#include "storage/latch.h"
#include "storage/smgr.h"

#if PG_VERSION_NUM < 150000 || PG_VERSION_NUM >= 190000
#error "the storage manager table of this Postgres major version has not been verified"
#endif

#if PG_VERSION_NUM >= 160000
typedef RelFileLocatorBackend NeonRelFile;
typedef const void *NeonWriteBuffer;
typedef void *NeonReadBuffer;
typedef RelFileLocator NeonLocator;
#define NeonRelFileOf(reln)		((reln)->smgr_rlocator)
#define NeonSpcOid(file)		((file).locator.spcOid)
#define NeonDbOid(file)			((file).locator.dbOid)
#define NeonRelNumber(file)		((file).locator.relNumber)
#define NeonLocatorOf(relation)	((relation)->rd_locator)
#define NeonInitBufferTag(tag, locator, fork, block)	InitBufferTag(&(tag), &(locator), fork, block)
#define NeonBufferDbOid(tag)	((tag).dbOid)
#define NeonBufferLocator(tag)	BufTagGetRelFileLocator(&(tag))
#define NeonIsTemp(file)		RelFileLocatorBackendIsTemp(file)
#define pg_proc_aclcheck(function, role, mode)		object_aclcheck(ProcedureRelationId, function, role, mode)
#define pg_database_aclcheck(database, role, mode)	object_aclcheck(DatabaseRelationId, database, role, mode)
#else
typedef RelFileNodeBackend NeonRelFile;
typedef char *NeonWriteBuffer;
typedef char *NeonReadBuffer;
typedef RelFileNode NeonLocator;
#define NeonRelFileOf(reln)		((reln)->smgr_rnode)
#define NeonSpcOid(file)		((file).node.spcNode)
#define NeonDbOid(file)			((file).node.dbNode)
#define NeonRelNumber(file)		((file).node.relNode)
#define NeonLocatorOf(relation)	((relation)->rd_node)
#define NeonInitBufferTag		INIT_BUFFERTAG
#define NeonBufferDbOid(tag)	((tag).rnode.dbNode)
#define NeonBufferLocator(tag)	((tag).rnode)
#define NeonIsTemp(file)		RelFileNodeBackendIsTemp(file)
#endif

/* md.c moved to vectored calls in 17 */
#define NEON_VECTORED	(PG_VERSION_NUM >= 170000)

#if PG_VERSION_NUM >= 170000
#define NEON_NO_BACKEND			INVALID_PROC_NUMBER
#define neon_create_wait_set(n) CreateWaitEventSet(NULL, (n))
#else
#define NEON_NO_BACKEND			InvalidBackendId
#define neon_create_wait_set(n) CreateWaitEventSet(TopMemoryContext, (n))
#endif

/* 18 reads into buffers through asynchronous I/O */
#define NEON_AIO		(PG_VERSION_NUM >= 180000)

/*
 * From 18 on smgr.c holds interrupts, because one may close the files that md.c is using.
 * A wrapper gives that hold up for a wait outside md.c; those of its callers stay.
 */
#if PG_VERSION_NUM >= 180000
#define NEON_INTERRUPTIBLE(wait) do { RESUME_INTERRUPTS(); wait; HOLD_INTERRUPTS(); } while (0)
#else
#define NEON_INTERRUPTIBLE(wait) do { wait; } while (0)
#endif

#if PG_VERSION_NUM >= 180000
#define NeonRelationPath(...)	pstrdup(GetRelationPath(__VA_ARGS__).str)
#define HandleStartupProcInterrupts ProcessStartupProcInterrupts
#define NeonWorkerIterator		dlist_iter
#define neon_foreach_worker		dlist_foreach
#define neon_worker_container	dlist_container
#else
#define NeonWorkerIterator		slist_iter
#define neon_foreach_worker		slist_foreach
#define neon_worker_container	slist_container
#define NeonRelationPath		GetRelationPath
#endif

#endif							/* NEON_PGCOMPAT_H */
