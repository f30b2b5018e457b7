/*
 * batches.c
 *		Hold some rows of a nested loop's outer side, or of an insert's source, and probe their keys together.
 *
 * Nothing that runs early can fail (purity.c), so no error is caught.  The copies of a batch's rows
 * stay within ROWS_BYTES, and its keys are passed by value or point into those rows.
 */
#include "prefetch/prefetch.h"

#include "access/htup_details.h"
#include "access/parallel.h"
#include "executor/executor.h"
#include "miscadmin.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "nodes/nodeFuncs.h"

#define ROWS_FIRST		32
#define ROWS_BYTES		(1 << 20)
#define REQUESTS_WANTED	128
#define SEMI_MATCHES	4		/* the first one may fail a filter */
#define PAUSE_ROWS_MAX	8192

/* Where one column of a key comes from. */
typedef struct Column
{
	ExprState  *expression;		/* a join's, or */
	AttrNumber	attribute;		/* an insert's, or */
	ScanKey		constant;
	int16		length;			/* of the expression's type */
} Column;

typedef struct Lookup
{
	NeonProbe  *probe;
	Column		columns[NEON_PROBE_COLUMNS];
} Lookup;

struct NeonBatch
{
	PlanState  *consumer;
	PlanState  *source;
	ExecProcNodeMtd read_source;
	List	   *lookups;
	ExprContext *scratch;
	MemoryContext memory;		/* of the rows */
	TupleTableSlot *rows[NEON_PROBE_KEYS];
	int			count,
				next,
				size;
	bool		awaits_indexes; /* an insert opens them at its first row */
	bool		has_ended;		/* after the rows */
	int			pause,			/* rows that pass directly, after a batch that was of little use */
				last_pause;
};

static List *
lookups_of_scan(Relation index, Relation heap, ScanKey keys, int key_count, IndexRuntimeKeyInfo *runtime, int runtime_count)
{
	Lookup	   *lookup = palloc0(sizeof(Lookup));
	bool		varies = false;
	ScanKey		key;

	lookup->probe = neon_begin_probe(index, heap);
	for (int at = 0; (key = neon_equality_key(keys, key_count, at)) != NULL && !(key->sk_flags & SK_SEARCHARRAY); at++)
	{
		Column		column = {.constant = key};

		for (int i = 0; i < runtime_count; i++)
			if (runtime[i].scan_key == key)
				column.expression = runtime[i].key_expr;
		if ((column.expression != NULL && !neon_is_pure_expression(column.expression->expr)) || !neon_probe_column(lookup->probe, key->sk_subtype))
			break;
		if (column.expression != NULL)
		{
			column.length = get_typlen(exprType((Node *) column.expression->expr));
			varies = true;
		}
		lookup->columns[at] = column;
	}
	if (varies)
		return list_make1(lookup);
	pfree(lookup->probe);
	return NIL;
}

static List *
lookups_of_inner(PlanState *node, Relation heap)
{
	IndexScanState *plain = (IndexScanState *) node;
	IndexOnlyScanState *only = (IndexOnlyScanState *) node;
	BitmapIndexScanState *bitmap = (BitmapIndexScanState *) node;

	switch (nodeTag(node))
	{
		case T_MemoizeState:
			return lookups_of_inner(outerPlanState(node), NULL);
		case T_BitmapHeapScanState:
			return lookups_of_inner(outerPlanState(node), ((ScanState *) node)->ss_currentRelation);
		case T_IndexScanState:
			return lookups_of_scan(plain->iss_RelationDesc, plain->ss.ss_currentRelation, plain->iss_ScanKeys, plain->iss_NumScanKeys,
								   plain->iss_RuntimeKeys, plain->iss_NumRuntimeKeys);
		case T_IndexOnlyScanState:
			return lookups_of_scan(only->ioss_RelationDesc, NULL, only->ioss_ScanKeys, only->ioss_NumScanKeys,
								   only->ioss_RuntimeKeys, only->ioss_NumRuntimeKeys);
		case T_BitmapIndexScanState:
			return lookups_of_scan(bitmap->biss_RelationDesc, heap, bitmap->biss_ScanKeys, bitmap->biss_NumScanKeys,
								   bitmap->biss_RuntimeKeys, bitmap->biss_NumRuntimeKeys);
		default:
			return NIL;
	}
}

/*
 * The source's rows have the columns of the table.  Only ON CONFLICT reads the rows that it finds.
 * Call this only while the insert asks for a row: at other moments it may be opening its indexes.
 */
static List *
lookups_of_insert(ModifyTableState *node)
{
	ResultRelInfo *table = node->resultRelInfo;
	bool		reads_rows = ((ModifyTable *) node->ps.plan)->onConflictAction != ONCONFLICT_NONE;
	List	   *lookups = NIL;
	MemoryContext before = MemoryContextSwitchTo(node->ps.state->es_query_cxt);

	for (int i = 0; i < table->ri_NumIndices; i++)
	{
		Relation	index = table->ri_IndexRelationDescs[i];
		IndexInfo  *info = table->ri_IndexRelationInfo[i];
		Lookup	   *lookup = palloc0(sizeof(Lookup));

		lookup->probe = neon_begin_probe(index, reads_rows && info->ii_Unique ? table->ri_RelationDesc : NULL);
		for (int at = 0; index->rd_index->indisvalid && info->ii_IndexAttrNumbers[at] > 0 && neon_probe_column(lookup->probe, InvalidOid); at++)
			lookup->columns[at].attribute = info->ii_IndexAttrNumbers[at];
		if (lookup->probe->search.keysz > 0)
			lookups = lappend(lookups, lookup);
	}
	MemoryContextSwitchTo(before);
	return lookups;
}

/* NULL for a node that cannot have one.  The caller then lets the source's ExecProcNode call neon_next_of_batch(). */
NeonBatch *
neon_make_batch(PlanState *consumer)
{
	bool		is_join = IsA(consumer, NestLoopState);
	PlanState  *source = outerPlanState(consumer);
	NeonBatch  *batch;
	List	   *lookups;

	if (is_join ? ((NestLoop *) consumer->plan)->nestParams == NIL :
		!IsA(consumer, ModifyTableState) || ((ModifyTableState *) consumer)->operation != CMD_INSERT)
		return NULL;
	if ((IsA(source, ResultState) && outerPlanState(source) == NULL) || !neon_is_pure_plan(source->plan))
		return NULL;
	lookups = is_join ? lookups_of_inner(innerPlanState(consumer), NULL) : NIL;
	if (is_join && lookups == NIL)
		return NULL;
	if (is_join && (((JoinState *) consumer)->jointype == JOIN_SEMI || ((JoinState *) consumer)->jointype == JOIN_ANTI))
		((Lookup *) linitial(lookups))->probe->matches_max = SEMI_MATCHES;
	batch = palloc(sizeof(NeonBatch));
	*batch = (NeonBatch) {consumer, source, source->ExecProcNode, lookups, CreateExprContext(consumer->state),.size = ROWS_FIRST};
	batch->awaits_indexes = !is_join;
	batch->memory = AllocSetContextCreate(CurrentMemoryContext, "neon batch", ALLOCSET_SMALL_SIZES);
	return batch;
}

/* The executor's wrapper for a node's first call replaces itself. */
static TupleTableSlot *
read_source(NeonBatch *batch)
{
	ExecProcNodeMtd ours = batch->source->ExecProcNode;
	TupleTableSlot *row = batch->read_source(batch->source);

	if (unlikely(batch->source->ExecProcNode != ours))
	{
		batch->read_source = batch->source->ExecProcNode;
		batch->source->ExecProcNode = ours;
	}
	return row;
}

/* The consumer's expressions are compiled for the source's kind of slot.  A copy pins no buffer. */
static void
read_rows(NeonBatch *batch)
{
	TupleDesc	columns = NULL;

	do
	{
		TupleTableSlot *row = read_source(batch),
				   *copy;
		MemoryContext before;

		if ((batch->has_ended = TupIsNull(row)))
			return;
		slot_getallattrs(row);
		if (MemoryContextMemAllocated(batch->memory, false) +
			heap_compute_data_size(row->tts_tupleDescriptor, row->tts_values, row->tts_isnull) > ROWS_BYTES)
		{
			batch->rows[batch->count++] = row;	/* the last row needs no copy */
			return;
		}
		before = MemoryContextSwitchTo(batch->memory);
		columns = columns != NULL ? columns : CreateTupleDescCopyConstr(row->tts_tupleDescriptor);
		ExecMaterializeSlot(ExecCopySlot(copy = MakeSingleTupleTableSlot(columns, row->tts_ops), row));
		MemoryContextSwitchTo(before);
		batch->rows[batch->count++] = copy;
	} while (batch->count < batch->size);
}

static void
add_key(Lookup *lookup, TupleTableSlot *row, ExprContext *scratch)
{
	NeonProbe  *probe = lookup->probe;

	for (int at = 0; at < probe->search.keysz; at++)
	{
		Column	   *column = &lookup->columns[at];
		bool		is_null = column->constant != NULL && (column->constant->sk_flags & SK_ISNULL);
		Datum		value = column->expression != NULL ? ExecEvalExpr(column->expression, scratch, &is_null) :
			column->constant != NULL ? column->constant->sk_argument : slot_getattr(row, column->attribute, &is_null);
		int16		length = column->attribute > 0 ? TupleDescAttr(row->tts_tupleDescriptor, column->attribute - 1)->attlen : column->length;

		/* a comparison must not unpack a large value, or read a TOAST table while it holds the lock of an index page */
		if (is_null || (length == -1 && (VARATT_IS_EXTERNAL(DatumGetPointer(value)) || VARATT_IS_COMPRESSED(DatumGetPointer(value)))))
			return;
		probe->keys[probe->count][at] = value;
	}
	probe->count++;
}

/* A nested loop sets its parameters again when it gets its next row. */
static void
compute_keys(NeonBatch *batch)
{
	List	   *parameters = IsA(batch->consumer, NestLoopState) ? ((NestLoop *) batch->consumer->plan)->nestParams : NIL;
	ListCell   *cell;

	for (int i = 0; i < batch->count; i++)
	{
		foreach(cell, parameters)
		{
			NestLoopParam *parameter = lfirst(cell);
			ParamExecData *value = &batch->scratch->ecxt_param_exec_vals[parameter->paramno];

			value->value = slot_getattr(batch->rows[i], parameter->paramval->varattno, &value->isnull);
		}
		foreach(cell, batch->lookups)
			add_key(lfirst(cell), batch->rows[i], batch->scratch);
		ResetExprContext(batch->scratch);
	}
}

static void
fill(NeonBatch *batch)
{
	MemoryContext before;
	ListCell   *cell;
	int			requests = 0;

	MemoryContextReset(batch->memory);
	batch->count = batch->next = 0;
	read_rows(batch);
	if (batch->count > 1)
	{
		before = MemoryContextSwitchTo(batch->scratch->ecxt_per_tuple_memory);
		compute_keys(batch);
		foreach(cell, batch->lookups)
			requests += neon_run_probe(((Lookup *) lfirst(cell))->probe);
		MemoryContextSwitchTo(before);
		ResetExprContext(batch->scratch);
	}
	batch->size = Min(Max(batch->size * REQUESTS_WANTED / (requests + 1), 4), NEON_PROBE_KEYS);
	batch->pause = batch->last_pause = requests * 32 > batch->count || neon_always_miss ? 0 :
		Min(2 * batch->last_pause + ROWS_FIRST, PAUSE_ROWS_MAX);
}

TupleTableSlot *
neon_next_of_batch(NeonBatch *batch)
{
	if (batch->next == batch->count && !batch->has_ended)
	{
		if (batch->awaits_indexes && ((ModifyTableState *) batch->consumer)->resultRelInfo->ri_NumIndices > 0)
		{
			batch->lookups = lookups_of_insert((ModifyTableState *) batch->consumer);
			batch->awaits_indexes = false;
		}
		if (batch->lookups == NIL || batch->pause-- > 0 || !INTERRUPTS_CAN_BE_PROCESSED())
			return read_source(batch);
		fill(batch);
	}
	if (batch->next < batch->count)
		return batch->rows[batch->next++];
	batch->has_ended = false;
	return NULL;
}

void
neon_end_batch(NeonBatch *batch)
{
	/* only the leader of a parallel query can stop its workers early, and those run ahead of it anyway */
	if (batch->next < batch->count && !IsParallelWorker())
		elog(ERROR, "a plan has not read the rows that were prefetched for it; set neon.prefetch = off");
	if (neon_always_miss && batch->rows[1] != NULL)
		ereport(LOG_SERVER_ONLY, (errmsg_internal("rows were read early"), errhidestmt(true), errhidecontext(true)));
	batch->source->ExecProcNode = batch->read_source;
	FreeExprContext(batch->scratch, true);
}
