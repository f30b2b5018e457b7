/*
 * plans.c
 *		Find the nested loops, inserts and parallel scans of the query that is running, once it misses the cache.
 *
 * Rows are read early only below a node that is certain to read them all.  So no row is read
 * that a LIMIT would have spared, and a batch is empty whenever its source is rescanned.
 */
#include "prefetch/prefetch.h"

#include "access/heapam.h"
#include "access/xact.h"
#include "executor/executor.h"
#include "executor/hashjoin.h"
#include "nodes/nodeFuncs.h"
#include "utils/rel.h"

#define MISSES_MIN		3
#define NODES_MAX		16
#define CHUNK_BLOCKS	256
#define RAMPDOWN_CHUNKS	64		/* PARALLEL_SEQSCAN_RAMPDOWN_CHUNKS of tableam.c */

/* One call of ExecutorRun(). */
typedef struct Run
{
	QueryDesc  *query;
	bool		reads_all;
	bool		is_resumed;
	uint64		first_misses;
	uint64		due_misses;
	int			count;
	PlanState  *sources[NODES_MAX];
	NeonBatch  *batches[NODES_MAX];
	int			scan_count;		/* -1 until they are looked for */
	ScanState  *parallel_scans[NODES_MAX];
} Run;

typedef struct Walk
{
	PlanState  *parent;
	bool		is_read_whole;	/* the parent, whenever it is read at all */
	bool		runs_once;		/* the parent is never rescanned */
} Walk;

static ExecutorRun_hook_type previous_run;
static Run *current = NULL;

static NeonBatch *
batch_of(PlanState *source)
{
	for (int i = 0; i < current->count; i++)
		if (current->sources[i] == source)
			return current->batches[i];
	return NULL;
}

static TupleTableSlot *
next_row(PlanState *source)
{
	return neon_next_of_batch(batch_of(source));
}

static bool
is_read_whole(PlanState *node, const Walk *walk)
{
	PlanState  *parent = walk->parent;

	if (parent == NULL || (IsA(parent, SubqueryScanState) && node == ((SubqueryScanState *) parent)->subplan))
		return walk->is_read_whole;
	if (node != outerPlanState(parent))
		return false;
	switch (nodeTag(parent))
	{
		case T_SortState:
		case T_HashState:
			return true;
		case T_AggState:
			return walk->is_read_whole || ((AggState *) parent)->aggstrategy == AGG_PLAIN || ((AggState *) parent)->aggstrategy == AGG_HASHED;
		case T_HashJoinState:	/* with an empty hash table it stops after the first row */
			return walk->is_read_whole && walk->runs_once && ((HashJoinState *) parent)->hj_HashTable != NULL &&
				((HashJoinState *) parent)->hj_HashTable->totalTuples > 0;
		case T_NestLoopState:
		case T_ModifyTableState:
		case T_ResultState:
		case T_UniqueState:
		case T_IncrementalSortState:
		case T_GatherState:
		case T_GatherMergeState:
			return walk->is_read_whole;
		default:
			return false;
	}
}

static bool
add_batches(PlanState *node, Walk *walk)
{
	Walk		below = {node, is_read_whole(node, walk),
	walk->parent == NULL || (walk->runs_once && (node == outerPlanState(walk->parent) || IsA(node, HashState)))};
	PlanState  *source = outerPlanState(node);

	if (below.is_read_whole && source != NULL && current->count < NODES_MAX && batch_of(source) == NULL &&
		(current->batches[current->count] = neon_make_batch(node)) != NULL)
	{
		current->sources[current->count++] = source;
		source->ExecProcNode = next_row;
	}
	return planstate_tree_walker(node, add_batches, &below);
}

/* It looks again after ever more misses, because a node's state can allow more later. */
void
neon_examine_plan(void)
{
	MemoryContext before;

	/* each FETCH of a cursor is a run, and batches live as long as their query */
	if (current == NULL || current->is_resumed || neon_misses < current->due_misses)
		return;
	if (IsolationIsSerializable())	/* there a read can fail */
		return;
	current->due_misses = neon_misses + (neon_misses - current->first_misses) / 4 + MISSES_MIN;
	before = MemoryContextSwitchTo(current->query->estate->es_query_cxt);
	neon_begin_purity(current->query->planstate);
	(void) add_batches(current->query->planstate, &(Walk) {NULL, current->reads_all, true});
	MemoryContextSwitchTo(before);
}

static bool
add_parallel_scans(PlanState *node, void *unused)
{
	if (IsA(node, SeqScanState) && node->plan->parallel_aware)
		current->parallel_scans[current->scan_count++] = (ScanState *) node;
	return current->scan_count == NODES_MAX || planstate_tree_walker(node, add_parallel_scans, NULL);
}

/*
 * If the block is in the chunk that a parallel scan has given to this process, the end of that chunk; else 0.
 * The next chunk is made large enough to be worth a round trip.
 */
static BlockNumber
parallel_chunk_end(const NeonMapEntry *entry, BlockNumber block)
{
	if (current == NULL || !IsInParallelMode() || !neon_look_ahead)
		return 0;
	if (current->scan_count < 0)
	{
		current->scan_count = 0;
		(void) add_parallel_scans(current->query->planstate, NULL);
	}
	for (int i = 0; i < current->scan_count; i++)
	{
		HeapScanDesc scan = (HeapScanDesc) current->parallel_scans[i]->ss_currentScanDesc;
		ParallelBlockTableScanDesc shared;
		ParallelBlockTableScanWorker own;
		uint64		position,
					end,
					length,
					size;

		if (scan == NULL || scan->rs_base.rs_rd->rd_tableam != GetHeapamTableAmRoutine() || scan->rs_base.rs_parallel == NULL ||
			neon_map_lookup(&(NeonRelFile) {NeonLocatorOf(scan->rs_base.rs_rd), NEON_NO_BACKEND}, MAIN_FORKNUM) != entry)
			continue;
		shared = (ParallelBlockTableScanDesc) scan->rs_base.rs_parallel;
		own = scan->rs_parallelworkerdata;
		if (!scan->rs_inited || block >= shared->phs_nblocks || own->phsw_nallocated >= shared->phs_nblocks)
			continue;
		end = Min(own->phsw_nallocated + own->phsw_chunk_remaining + 1, shared->phs_nblocks);
		size = Min(CHUNK_BLOCKS, Max((shared->phs_nblocks - end) / 4, CHUNK_BLOCKS / 8));
		/* near the end of the table the server halves the size before it uses it */
		if (end - 1 > (BlockNumber) (shared->phs_nblocks - size * RAMPDOWN_CHUNKS))
			size *= 2;
		length = Max(own->phsw_chunk_size, CHUNK_BLOCKS);
		own->phsw_chunk_size = Max(own->phsw_chunk_size, size);
		/* from Postgres 17 on, the scan has taken some blocks more than it has read, which may be of its next chunk */
		position = ((uint64) block + shared->phs_nblocks - shared->phs_startblock) % shared->phs_nblocks;
		if (position == own->phsw_nallocated || (NEON_VECTORED && position < own->phsw_nallocated && end - position <= length))
			return block + (end - position);
	}
	return 0;
}

static void
run_query(NEON_RUN_ARGUMENTS)
{
	Run		   *outer = current;
	Run			run;

	run.query = query;
	run.reads_all = count == 0 && ScanDirectionIsForward(direction);
	run.is_resumed = query->already_executed;
	run.first_misses = neon_misses;
	run.due_misses = neon_misses + (neon_always_miss ? 0 : MISSES_MIN);
	run.count = 0;
	run.scan_count = -1;
	current = &run;
	PG_TRY();
	{
		previous_run(NEON_RUN_PASSED_ON);
	}
	PG_FINALLY();
	{
		current = outer;
	}
	PG_END_TRY();
	for (int i = 0; i < run.count; i++)
		neon_end_batch(run.batches[i]);
}

void
neon_look_ahead_in_plans(void)
{
	previous_run = ExecutorRun_hook ? ExecutorRun_hook : standard_ExecutorRun;
	ExecutorRun_hook = run_query;
	neon_parallel_chunk_end = parallel_chunk_end;
}
