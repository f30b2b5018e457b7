/*
 * commit.h
 *		Nothing outside the compute learns of WAL that no quorum of safekeepers has.
 */
#ifndef NEON_COMMIT_H
#define NEON_COMMIT_H

#include "privileges/privileges.h"

/* ---- quorum.c, walsenders.c, decoding.c: no reader gets WAL that no quorum has */
extern void neon_guard_replication(void);
extern bool neon_is_walproposer(void);
extern bool neon_is_committed(XLogRecPtr lsn);
extern XLogRecPtr neon_wait_for_quorum(XLogRecPtr lsn);
extern void *neon_wrap_output_plugin(const char *name, void *function);
extern bool neon_decoding_guarded(void);

/* ---- commit.c: no commit is acknowledged before a quorum has it */
extern void neon_guard_commits(void);
extern void neon_hold_signals(void);
extern void neon_check_acknowledgement(XLogRecPtr lsn);

/* ---- gather.c: the walproposer gets the commits of many sessions in groups */
extern void neon_gather_commits(void);
extern void neon_count_commit(bool begins);

/* ---- file_message.c: small files in the WAL */
extern void neon_begin_message(const char *kind, const char *name, size_t size);
extern void neon_begin_file_message(const char *path, size_t size);
extern XLogRecPtr neon_end_message(void);

/* ---- archive.c: WAL archiving continues across computes */
extern void neon_guard_archiver(void);
extern bool neon_begin_archiving(void);
extern void neon_follow_archiver(void);

/* ---- slots.c: replication slots outlive the compute */
extern void neon_keep_slots(void);
extern void neon_wait_for_slots(void);
extern void neon_invalidate_slots(void);
extern void neon_save_slots(void);

/* ---- generic_wal.c: WAL of extensions that relies on full_page_writes */
extern void neon_complete_generic_wal(const char *name, void *address);

/* ---- lag.c: sessions that write wait when the storage cannot keep up */
extern void neon_limit_lag(void);
extern void neon_wait_for_storage(void);
extern uint64 neon_logical_size(void);
extern bool neon_is_exempt_from_limits(void);

/* ---- quota.c */
struct SMgrRelationData;
extern void neon_check_size_quota(struct SMgrRelationData *reln, ForkNumber fork);

#endif							/* NEON_COMMIT_H */
