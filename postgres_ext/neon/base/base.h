/*
 * base.h
 *		What every part of the library needs: assertions, waits, settings and shared memory.
 */
#ifndef NEON_BASE_H
#define NEON_BASE_H

#include "../../majors.h"

/* the fields of Port that are used here have the same place without them, and their headers are not needed */
#undef ENABLE_GSS
#undef USE_OPENSSL
#undef USE_SSL

#include "access/xlogdefs.h"
#include "datatype/timestamp.h"
#include "fmgr.h"
#include "libpq/auth.h"
#include "nodes/pg_list.h"
#include "port/atomics.h"
#include "postmaster/bgworker.h"
#include "storage/latch.h"
#include "storage/lwlock.h"
#include "storage/spin.h"

/*
 * An invariant that guards data, checked in every build.  The server ends at once, and the
 * next start uses none of its files.  Assert() is for the rest, and needs --enable-cassert.
 */
#define NeonEnsure(condition) \
	do { \
		if (unlikely(!(condition))) \
			elog(PANIC, "invariant of library \"neon\" is violated in %s(): %s", __func__, #condition); \
	} while (0)

/* ---- waits.c: what a process waits for, as docs/use/monitoring.md explains it */
typedef enum NeonWait
{
	NEON_WAIT_BACKPRESSURE,
	NEON_WAIT_CACHE_ROOM,
	NEON_WAIT_CACHE_WORKER_MAIN,
	NEON_WAIT_FILLER_MAIN,
	NEON_WAIT_HOLD,
	NEON_WAIT_HORIZON,
	NEON_WAIT_PAGESERVER_CONNECT,
	NEON_WAIT_PAGESERVER_READ,
	NEON_WAIT_PAGESERVER_RETRY,
	NEON_WAIT_QUORUM,
	NEON_WAITS
} NeonWait;

extern uint32 neon_wait_events[NEON_WAITS];
extern void neon_register_wait_events(void);
extern void neon_wait_on_latch(long timeout_ms, NeonWait wait);
extern void neon_sleep(long time_ms, NeonWait wait);

/* ---- settings.c: what the operator may choose */
extern char *neon_tenant_id;
extern char *neon_timeline_id;
extern char *neon_pageserver_connstring;
extern int	neon_max_reconnect_attempts;
extern int	neon_pageserver_retry_timeout;	/* ms */
extern int	neon_pageserver_response_log_timeout;	/* ms */
extern int	neon_pageserver_response_disconnect_timeout;	/* ms */
extern int	neon_readahead_buffer_size; /* blocks */
extern bool neon_look_ahead;
extern bool neon_always_miss;
extern bool neon_always_resume;
extern int	neon_hot_pages_interval;	/* s; 0: never */
extern int	neon_fill_delay;	/* ms, -1 = never */
extern int	neon_max_write_lag; /* MB; 0 or less: no limit */
extern int	neon_max_ingest_backlog;	/* ms; 0: no limit */
extern int	neon_max_flush_lag;
extern int	neon_max_apply_lag;
extern int	neon_cache_limit;	/* MB; 0: the disk */
extern int	neon_memory_limit;	/* MB; 0: none */
extern int	neon_verify_interval;	/* ms; 0: never */
extern int	neon_max_cluster_size;	/* MB; 0 or less: no limit */
extern char *neon_personal_logins;
extern int	neon_restore_id;
extern char *neon_positions_file;
extern bool neon_regress_test_mode;
extern bool neon_forbid_nested_ddl;
extern bool neon_event_triggers;
extern bool neon_log_strings;
extern char *neon_privileged_role;
extern char *neon_allowed_extensions;
extern char *neon_enabled_extensions;
extern void neon_define_settings(void);
extern struct config_generic *neon_find_setting(const char *name);

/* ---- shared.c: what all processes share */
#define NEON_CONNSTRING_SIZE 4096

/* The measurement of the pageserver's speed; see commit/lag.c. */
typedef struct NeonIngestPace
{
	slock_t		mutex;
	TimestampTz since;			/* when the present measurement began */
	XLogRecPtr	written;		/* the end of WAL then */
	XLogRecPtr	received;		/* what the pageserver had then */
	double		bytes_per_ms;	/* the previous result; 0 if the pageserver kept up */
} NeonIngestPace;

typedef struct NeonShared
{
	pg_atomic_uint32 selftest_passed;	/* the wrappers were seen to be called */
	pg_atomic_uint32 files_made;	/* no relation is without its files */
	pg_atomic_uint32 writeback_failed;	/* a process is about to stop the server for that */
	pg_atomic_uint32 round;		/* the cache's clock, from 1 */
	pg_atomic_uint32 settled_round; /* see cache/settled.c */
	pg_atomic_uint64 fixed_blocks;	/* first pages and maps in the cache, as last measured */
	pg_atomic_uint64 futile_passes; /* of eviction, in which nothing could go */
	pg_atomic_uint32 awaits_replay; /* the worker does, so nothing that replay needs may wait for the worker */
	pg_atomic_uint64 ticks;		/* see neon_clock() */
	pg_atomic_uint64 room_blocks;	/* a smaller cache takes every fetched page */
	pg_atomic_uint32 victim;	/* see cache/reading/admission.c */
	pg_atomic_uint32 prewarmed_database;	/* the last one whose catalogs a backend has fetched */
	pg_atomic_uint32 drains;	/* backends leave at their next idle moment */
	NeonIngestPace ingest_pace;
	pg_atomic_uint32 commits_begun; /* see commit/gather.c */
	pg_atomic_uint32 commits_ended;
	Latch	   *cache_latch;	/* of the worker, while it runs */
	pg_atomic_uint64 connstring_begun;	/* a reader's copy is good when both */
	pg_atomic_uint64 connstring_done;	/* are equal before and after copying */
	char		connstring[NEON_CONNSTRING_SIZE];
} NeonShared;

#define NEON_LOCKS			128 /* one process can hold all of them */

extern bool neon_is_standby;
extern NeonShared *neon_shared;
extern LWLockPadded *neon_locks;
extern void neon_request_shared_memory(void);
extern void neon_attach_shared_memory(void);
extern void *neon_map_shared(size_t size);
extern void neon_set_worker_function(BackgroundWorker *worker, const char *function);
extern void neon_publish_connstring(const char *connstring);
extern uint64 neon_connstring_generation(void);
extern uint64 neon_copy_connstring(char *copy);

#endif							/* NEON_BASE_H */
