/*
 * transient.h
 *		What a page has beyond its WAL, for as long as the transactions run that have changed it.
 */
#ifndef NEON_TRANSIENT_H
#define NEON_TRANSIENT_H

#include "cache/block_map.h"

#include "access/htup_details.h"
#include "common/pg_lzcompress.h"
#include "port/pg_crc32c.h"

/* Of one page.  The arrays are by line pointer, and mostly repeat themselves, so that they compress to a few bytes. */
typedef struct NeonTransient
{
	XLogRecPtr	lsn;
	pg_crc32c	xids;			/* of xmin and xmax of the marked tuples: tells this version of the page from others */
	uint32		cycle_id;		/* of a B-tree page; then no tuple is marked */
	uint32		cid_steps[MaxHeapTuplesPerPage];	/* the raw command id, less that of the marked tuple before */
	uint32		tokens[MaxHeapTuplesPerPage];	/* of speculative insertions */
	uint8		marks[MaxHeapTuplesPerPage];
} NeonTransient;

/* As it is stored. */
typedef struct NeonPacked
{
	uint32		size;			/* of data; 0: the page has no transient state; sizeof(NeonTransient): not compressed */
	pg_crc32c	crc;			/* of data */
	char		data[PGLZ_MAX_OUTPUT(sizeof(NeonTransient))];
} NeonPacked;

/* ---- transient.c: out of a page, and back into it */
extern void neon_note_running_transactions(void);
extern bool neon_extract_transient(char *page, NeonTransient *state);
extern bool neon_apply_transient(char *page, const NeonTransient *state);

/* ---- transient_files.c: beside the cache, while the page is absent */
extern void neon_reset_transient_files(void);
extern void neon_pack_transient(char *page, NeonPacked *packed);
extern bool neon_save_transient(const NeonMapEntry *entry, BlockNumber first, const bool *chosen, const NeonPacked *packed);
extern const char *neon_restore_transient(const NeonMapEntry *entry, BlockNumber block, char *page);
extern void neon_expire_transient_files(void);

/* ---- settled.c: when nobody needs it any more */
extern bool neon_advance_settled_round(void);

/* Every transaction has ended that ran during this round of the cache, or an earlier one. */
static inline uint32
neon_settled_round(void)
{
	return __atomic_load_n(&neon_shared->settled_round.value, __ATOMIC_SEQ_CST);
}

#endif							/* NEON_TRANSIENT_H */
