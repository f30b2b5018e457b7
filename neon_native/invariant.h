/*
 * Checks of our own assumptions.  What a peer, a file or a redo helper gives is never checked this way: that is an error to handle.
 *
 * INVARIANT guards data and is always on.  It ends the process: a safekeeper or pageserver that restarts is one host's incident,
 * and one that acknowledges or serves wrong bytes is everybody's.  ASSERT is for what costs more or guards less, and is on in
 * the fuzzers and under ThreadSanitizer.
 */
#ifndef NEON_INVARIANT_H
#define NEON_INVARIANT_H

#include <stdio.h>
#include <stdlib.h>

static inline __attribute__((cold, noreturn)) void
invariant_failed(const char *condition, const char *file, int line)
{
	fprintf(stderr, "%s:%d: invariant violated: %s\n", file, line, condition);
	abort();
}

#ifndef INVARIANT				/* planted bugs are compiled without, so that the simulation has to find them itself */
#define INVARIANT(condition) ((condition) ? (void) 0 : invariant_failed(#condition, __FILE__, __LINE__))
#endif

#ifdef NEON_ASSERTIONS
#define ASSERT(condition) INVARIANT(condition)
#else
#define ASSERT(condition) ((void) sizeof(condition))
#endif

#endif
