/*
 * The redo helpers of one tenant, as threads use them.  Python starts and ends the processes: see wal/redo_for_threads.py.
 * The frames are those of redo/redo.h, which needs the server's headers.
 */
#ifndef NEON_REDO_POOL_H
#define NEON_REDO_POOL_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define REDO_HELPERS_MAX 64
#define REDO_FRAME_PAGES 32

typedef struct RedoPool RedoPool;

typedef struct RedoHeader
{
	uint32_t	magic;
	uint32_t	operation;
	uint32_t	count;
	uint32_t	bytes;
} RedoHeader;

/* Followed by the base page, if there is one, and the records. */
typedef struct RedoRequest
{
	uint32_t	spc;
	uint32_t	db;
	uint32_t	rel;
	uint32_t	block;
	uint8_t		fork;
	uint8_t		has_base;
	uint16_t	unused;
	uint32_t	records;
	uint32_t	record_bytes;
	uint32_t	unused2;
} RedoRequest;

/* Carries out a request without a helper, or returns false and leaves garbage: see inline_redo/inline_redo.h. */
typedef bool InlineRedo(const RedoRequest *request, const uint8_t *body, uint8_t *out);

typedef struct RedoStatistics
{
	uint64_t	helpers;		/* a bit for each one that works */
	uint64_t	frames;
	uint64_t	waits;			/* frames that found all helpers busy */
} RedoStatistics;

extern RedoPool *redo_pool_new(int timeout_ms);
extern void redo_pool_set_inline(RedoPool *pool, InlineRedo *redo);
extern bool redo_pool_apply_inline(const RedoPool *pool, const RedoRequest *request, const uint8_t *body, uint8_t *out);
extern void redo_pool_free(RedoPool *pool);
extern int	redo_pool_add(RedoPool *pool, int number, int input, int output);
extern void redo_pool_statistics(RedoPool *pool, RedoStatistics *statistics);
extern void redo_pool_remove_all(RedoPool *pool);
extern bool redo_pool_has_helper(RedoPool *pool);
extern bool redo_pool_apply(RedoPool *pool, uint8_t *frame, size_t bytes, uint32_t count, uint8_t *const *pages, bool *done);
extern bool redo_pool_apply_in_background(RedoPool *pool, uint8_t *frame, size_t bytes, uint32_t count, uint8_t *const *pages,
										  bool *done);

#endif
