/*
 * memory.h
 *		The endpoint stays within its memory limit.
 */
#ifndef NEON_MEMORY_H
#define NEON_MEMORY_H

#include "commit/commit.h"

/* ---- backlog.c: output for a client that does not read */
extern ssize_t neon_send_behind_backlog(const void *data, size_t size, int flags, bool (*must_not_wait) (void));
extern void neon_send_backlog(void);

/* ---- memory.c: the largest query gives way near the memory limit */
extern void neon_guard_memory(void);
extern void neon_check_memory(void);
extern void neon_stop_victim(void);
extern void neon_explain_unlogged_error(const char **message, size_t *length);

#endif							/* NEON_MEMORY_H */
