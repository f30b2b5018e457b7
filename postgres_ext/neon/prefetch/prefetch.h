/*
 * prefetch.h
 *		Request the pages that index scans, joins and inserts are about to read.
 *
 * Invariants: it changes no answer, lock or error, and no state of an index scan.  It begins only
 * after a miss, so cached work pays nothing.  It reads only pages that have arrived, so a failure
 * of the pageserver fails no query that does not need the page.
 */
#ifndef NEON_PREFETCH_H
#define NEON_PREFETCH_H

#include "cache/cache.h"

#include "access/nbtree.h"
#include "nodes/execnodes.h"

/* ---- probe.c: descend a B-tree for many keys at once */
#define NEON_PROBE_COLUMNS	4
#define NEON_PROBE_KEYS		256

typedef struct NeonProbe
{
	Relation	index;
	Relation	heap;			/* NULL: only the index is read */
	int			matches_max;	/* of each key, whose heap blocks are requested */
	int			count;
	Datum		keys[NEON_PROBE_KEYS][NEON_PROBE_COLUMNS];
	BTScanInsertData search;
} NeonProbe;

extern NeonMapEntry *neon_entry_of(Relation relation);
extern bool neon_hint(NeonMapEntry *entry, BlockNumber block, NeonReason reason);
extern NeonProbe *neon_begin_probe(Relation index, Relation heap);
extern bool neon_probe_column(NeonProbe *probe, Oid type);
extern ScanKey neon_equality_key(ScanKey keys, int count, int column);
extern int	neon_run_probe(NeonProbe *probe);
extern void neon_request_leaves(Relation index, BlockNumber leaf, int step, int count);

/* ---- scans.c: B-tree scans */
extern void neon_look_ahead_in_scans(void);

/* ---- plans.c, batches.c, purity.c: nested loops, inserts and parallel scans */
typedef struct NeonBatch NeonBatch;

extern void neon_look_ahead_in_plans(void);
extern void neon_examine_plan(void);
extern NeonBatch *neon_make_batch(PlanState *consumer);
extern TupleTableSlot *neon_next_of_batch(NeonBatch *batch);
extern void neon_end_batch(NeonBatch *batch);
extern void neon_begin_purity(PlanState *top);
extern bool neon_is_leakproof_builtin(Oid function);
extern bool neon_is_pure_expression(void *expression);
extern bool neon_is_pure_plan(Plan *plan);

#endif							/* NEON_PREFETCH_H */
