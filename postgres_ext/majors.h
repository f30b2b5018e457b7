/*
 * majors.h
 *		What differs between majors of Postgres wherever C code meets it.  neon_services/ground/postgres_majors.py is for Python.
 *
 * No other file compares PG_VERSION_NUM.  A difference of spelling is a macro here.  A difference of behavior is a
 * condition here, which the code tests by its name.
 */
#ifndef NEON_MAJORS_H
#define NEON_MAJORS_H

#include "postgres.h"

#include "storage/smgr.h"

/* We rely on private tables of the server and on copies of its redo routines, which were compared with these majors only. */
#if PG_VERSION_NUM < 150000 || PG_VERSION_NUM >= 200000
#error "this major of Postgres is not supported: see the checklist in CONTRIBUTING.md"
#endif

#define NEON_SINCE(major)		(PG_VERSION_NUM >= (major) * 10000)

#define NEON_LOCATORS			NEON_SINCE(16)	/* RelFileNode has become RelFileLocator */
#define NEON_ZERO_EXTEND		NEON_SINCE(16)	/* the storage manager can add many blocks at once */
#define NEON_HASHED_SETTINGS	NEON_SINCE(16)	/* settings are in a hash table, not in an array */
#define NEON_ADMIN_OPTION		NEON_SINCE(16)	/* CREATEROLE reaches only the roles that it administers */
#define NEON_OWNER_ABORTS_IO	NEON_SINCE(16)	/* releasing a resource owner ends the I/O of its buffers */
#define NEON_VECTORED			NEON_SINCE(17)	/* md.c reads and writes many blocks in one call */
#define NEON_ONE_PRUNE_RECORD	NEON_SINCE(17)	/* pruning, freezing and vacuuming share a record */
#define NEON_SAVES_SLOTS		NEON_SINCE(17)	/* a shutdown saves how far logical slots have been confirmed */
#define NEON_PROC_NUMBERS		NEON_SINCE(17)	/* MyProcNumber finds a process */
#define NEON_AIO				NEON_SINCE(18)	/* buffers are read through asynchronous I/O */
#define NEON_INPLACE_MESSAGES	NEON_SINCE(18)	/* the record of an in-place update has invalidation messages */
#define NEON_SCRIPT_CONTEXT		NEON_SINCE(18)	/* an extension's script has an error context of its own */
#define NEON_PRUNING_SETS_MAP	NEON_SINCE(19)	/* the pruning record marks pages all-visible; insertions ask for pruning */
#define NEON_LOCK_IN_STATE		NEON_SINCE(19)	/* a buffer's content lock is in its state, and needs a pin */
#define NEON_SHMEM_CALLBACKS	NEON_SINCE(19)	/* each subsystem requests its shared memory through callbacks */
#define NEON_SIMPLE_REL_HOOK	NEON_SINCE(19)	/* build_simple_rel_hook has replaced get_relation_info_hook */
#define NEON_STATIC_ROUTINES	NEON_SINCE(19)	/* an index's handler returns a constant, which nobody frees */
#define NEON_REPACK				NEON_SINCE(19)	/* REPACK CONCURRENTLY decodes WAL in a worker */
#define NEON_PUBLISHES_MORE		NEON_SINCE(19)	/* ALL SEQUENCES, EXCEPT, and ALTER PUBLICATION SET ALL */

#if NEON_SINCE(16)
typedef RelFileLocatorBackend NeonRelFile;
typedef RelFileLocator NeonLocator;
typedef const void *NeonWriteBuffer;
typedef void *NeonReadBuffer;
#define NeonRelFileOf(reln)		((reln)->smgr_rlocator)
#define NeonSpcOid(file)		((file).locator.spcOid)
#define NeonDbOid(file)			((file).locator.dbOid)
#define NeonRelNumber(file)		((file).locator.relNumber)
#define NeonLocatorOf(relation)	((relation)->rd_locator)
#define NeonInitBufferTag(tag, locator, fork, block)	InitBufferTag(&(tag), &(locator), fork, block)
#define NeonBufferDbOid(tag)	((tag).dbOid)
#define NeonBufferLocator(tag)	BufTagGetRelFileLocator(&(tag))
#define NeonIsTemp(file)		RelFileLocatorBackendIsTemp(file)
#define NeonTruncated(record)	((record).rlocator)
#define NeonLocker(record)		((record).xmax)
#define NeonAccess				RTEPermissionInfo
#define NEON_PERMS_ARGUMENTS	List *relations, List *accesses, bool report
#define NEON_PERMS_PASSED_ON	relations, accesses, report
#define pg_proc_aclcheck(function, role, mode)		object_aclcheck(ProcedureRelationId, function, role, mode)
#define pg_database_aclcheck(database, role, mode)	object_aclcheck(DatabaseRelationId, database, role, mode)
#define neon_invalidate_slots_before(segment) \
	InvalidateObsoleteReplicationSlots(RS_INVAL_WAL_REMOVED, segment, InvalidOid, InvalidTransactionId)
#define neon_no_walsender_is_free()		dlist_is_empty(&ProcGlobal->walsenderFreeProcs)
#define neon_lock_list_is_empty			dlist_is_empty
#else
typedef RelFileNodeBackend NeonRelFile;
typedef RelFileNode NeonLocator;
typedef char *NeonWriteBuffer;
typedef char *NeonReadBuffer;
#define NeonRelFileOf(reln)		((reln)->smgr_rnode)
#define NeonSpcOid(file)		((file).node.spcNode)
#define NeonDbOid(file)			((file).node.dbNode)
#define NeonRelNumber(file)		((file).node.relNode)
#define NeonLocatorOf(relation)	((relation)->rd_node)
#define NeonInitBufferTag		INIT_BUFFERTAG
#define NeonBufferDbOid(tag)	((tag).rnode.dbNode)
#define NeonBufferLocator(tag)	((tag).rnode)
#define NeonIsTemp(file)		RelFileNodeBackendIsTemp(file)
#define NeonTruncated(record)	((record).rnode)
#define NeonLocker(record)		((record).locking_xid)
#define NeonAccess				RangeTblEntry
#define NEON_PERMS_ARGUMENTS	List *accesses, bool report
#define NEON_PERMS_PASSED_ON	accesses, report
#define neon_invalidate_slots_before	InvalidateObsoleteReplicationSlots
#define neon_no_walsender_is_free()		(ProcGlobal->walsenderFreeProcs == NULL)
#define neon_lock_list_is_empty			SHMQueueEmpty
#define XACT_XINFO_HAS_RELFILELOCATORS	XACT_XINFO_HAS_RELFILENODES
#define rd_firstRelfilelocatorSubid		rd_firstRelfilenodeSubid
#define member_can_set_role				is_member_of_role_nosuper
#define pgstat_get_local_beentry_by_index	pgstat_fetch_stat_local_beentry
#endif

#if NEON_SINCE(17)
#define NEON_NO_BACKEND			INVALID_PROC_NUMBER
#define neon_create_wait_set(n) CreateWaitEventSet(NULL, (n))
#define neon_array_keys(scan)	((scan)->keyData)
#define pq_buffer_has_data()	(pq_buffer_remaining_data() > 0)
#else
#define NEON_NO_BACKEND			InvalidBackendId
#define neon_create_wait_set(n) CreateWaitEventSet(TopMemoryContext, (n))
#define neon_array_keys(scan)	((scan)->arrayKeyData)
#define smgrdestroyall			smgrcloseall
#define WaitEventExtensionNew(name) ((void) (name), PG_WAIT_EXTENSION)
#endif

#if NEON_SINCE(18)
/*
 * smgr.c holds interrupts, because one may close the files that md.c is using.
 * A wrapper gives that hold up for a wait outside md.c; those of its callers stay.
 */
#define NEON_INTERRUPTIBLE(wait) do { RESUME_INTERRUPTS(); wait; HOLD_INTERRUPTS(); } while (0)
#define NeonRelationPath(...)	pstrdup(GetRelationPath(__VA_ARGS__).str)
#define NEON_RUN_ARGUMENTS		QueryDesc *query, ScanDirection direction, uint64 count
#define NEON_RUN_PASSED_ON		query, direction, count
#define NeonWorkerIterator		dlist_iter
#define neon_foreach_worker		dlist_foreach
#define neon_worker_container	dlist_container
#define HandleStartupProcInterrupts ProcessStartupProcInterrupts
#define InitBufferPool			BufferManagerShmemInit
#define InitBufferPoolAccess	InitBufferManagerAccess
#define smgrtruncate2			smgrtruncate
#else
#define NEON_INTERRUPTIBLE(wait) do { wait; } while (0)
#define NeonRelationPath		GetRelationPath
#define NEON_RUN_ARGUMENTS		QueryDesc *query, ScanDirection direction, uint64 count, bool execute_once
#define NEON_RUN_PASSED_ON		query, direction, count, execute_once
#define NeonWorkerIterator		slist_iter
#define neon_foreach_worker		slist_foreach
#define neon_worker_container	slist_container
#endif

#if NEON_SINCE(19)
#define NEON_PLANNER_ARGUMENTS	Query *query, const char *text, int options, ParamListInfo params, ExplainState *explain
#define NEON_PLANNER_PASSED_ON	query, text, options, params, explain
#define NeonJumble				const JumbleState
#define NeonBufferState(buffer)	pg_atomic_read_u64(&(buffer)->state)
#define NeonTypedSetting(setting, type)	(&(setting)->_##type)
#define neon_unlock_buffer_header(buffer, state)	UnlockBufHdr(buffer)
#define neon_oldest_active_xid()	GetOldestActiveTransactionId(false, true)
#define neon_slot_is_mine(slot)		((slot)->active_proc == MyProcNumber)
#define neon_check_sasl(...)		CheckSASLAuth(__VA_ARGS__, NULL)
#define neon_log_level				log_min_messages[MyBackendType]
#define CHECKPOINT_IMMEDIATE		CHECKPOINT_FAST
#define PageSetChecksumInplace		PageSetChecksum
#define RepOriginId					ReplOriginId
#define InvalidRepOriginId			InvalidReplOriginId
#define replorigin_session_origin	replorigin_xact_state.origin
#define replorigin_session_origin_lsn	replorigin_xact_state.origin_lsn
#define standard_conforming_strings	((bool) {true})	/* it is always on, but can still be assigned to */
#else
#define NEON_PLANNER_ARGUMENTS	Query *query, const char *text, int options, ParamListInfo params
#define NEON_PLANNER_PASSED_ON	query, text, options, params
#define NeonJumble				JumbleState
#define NeonBufferState(buffer)	pg_atomic_read_u32(&(buffer)->state)
#define NeonTypedSetting(setting, type)	((struct config_##type *) (setting))
#define neon_unlock_buffer_header	UnlockBufHdr
#define neon_oldest_active_xid		GetOldestActiveTransactionId
#define neon_slot_is_mine(slot)		((slot)->active_pid == MyProcPid)
#define neon_check_sasl				CheckSASLAuth
#define neon_log_level				log_min_messages
#define AmRepackWorker()			false
#define TupleDescFinalize(row)		((void) (row))
#endif

#endif							/* NEON_MAJORS_H */
