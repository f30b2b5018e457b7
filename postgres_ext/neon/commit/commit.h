/*
 * commit.h
 *		Nothing outside the compute learns of WAL that no quorum of safekeepers has.
 */
#ifndef NEON_COMMIT_H
#define NEON_COMMIT_H

#include "privileges/privileges.h"

/* ---- quorum.c, decoding.c: no reader gets WAL that no quorum has */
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

/* ---- slots.c: replication slots outlive the compute */
extern void neon_keep_slots(void);
extern void neon_wait_for_slots(void);
extern void neon_invalidate_slots(void);
extern void neon_save_slots(void);

/* ---- lag.c: sessions that write wait when the storage cannot keep up */
extern void neon_limit_lag(void);
extern void neon_wait_for_storage(void);

#endif							/* NEON_COMMIT_H */
