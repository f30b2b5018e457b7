/*
 * Runs the parts of one piece of work side by side, on threads that the whole process shares.
 *
 * Invariant: pool_run() returns after every part has ended, and the caller then sees all that the parts have written.
 */
#ifndef NEON_POOL_H
#define NEON_POOL_H

/* Parts beyond these wait for a thread.  Most parts wait for a disk, so the number does not depend on the cores. */
#define POOL_THREADS_MAX 128

typedef void (*PoolWork) (void *context, int part);

extern void pool_run(int parts, PoolWork work, void *context);

#endif
