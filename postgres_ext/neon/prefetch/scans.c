/*
 * scans.c
 *		B-tree scans request the heap blocks of their leaf, their next leaves, and the keys of their array.
 *
 * The wrappers never call the access method ahead: that would break the killing of dead entries,
 * marks, and the interlock of index-only scans with vacuum.
 */
#include "prefetch/prefetch.h"

#include "access/relscan.h"
#include "access/visibilitymap.h"
#include "catalog/catalog.h"
#include "miscadmin.h"
#include "utils/array.h"
#include "utils/fmgrprotos.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/rel.h"

#define SCANS			8
#define ALERT_CALLS		2048	/* after a miss; more than the rows of a leaf */
#define GROWTH			16		/* rows that are requested for each one that was read */
#define LEAVES_MAX		128

/* It can be of an earlier scan at the same address, so nothing but the choice of hints depends on it. */
typedef struct Progress
{
	IndexScanDesc descriptor;
	BlockNumber leaf;
	int			rows;			/* so far, up to NEON_PROBE_KEYS */
	int			rows_before;	/* of its last run, as on the inner side of a join */
	int			leaves;			/* in a row */
	int			ahead;			/* items behind the current one that were requested */
	int			element;		/* of its array */
	int			elements;		/* that it has passed */
	int			elements_ahead;
} Progress;

static bool
is_alert(void)
{
	static uint64 seen_misses = 0;
	static int	calls = 0;

	if (unlikely(neon_always_miss))
		neon_misses++;
	if (unlikely(seen_misses != neon_misses))
	{
		seen_misses = neon_misses;
		calls = neon_look_ahead ? ALERT_CALLS : 0;
	}
	return calls > 0 && calls-- && neon_look_ahead;
}

/* The callers of other scans may be loading a catalog cache, or hold a buffer's lock. */
static bool
may_read_catalogs(Relation index)
{
	return !IsCatalogRelation(index) && !IsToastRelation(index) && INTERRUPTS_CAN_BE_PROCESSED();
}

/* A scan can run in a memory context that lives as long as its query. */
static MemoryContext
begin_scratch(void)
{
	return MemoryContextSwitchTo(AllocSetContextCreate(CurrentMemoryContext, "neon prefetch", ALLOCSET_DEFAULT_SIZES));
}

static void
end_scratch(MemoryContext before)
{
	MemoryContextDelete(MemoryContextSwitchTo(before));
}

static Progress *
state_of(IndexScanDesc descriptor)
{
	static Progress scans[SCANS];
	static uint32 victim = 0;

	for (int i = 0; i < SCANS; i++)
		if (scans[i].descriptor == descriptor)
			return &scans[i];
	scans[++victim % SCANS] = (Progress) {.descriptor = descriptor};
	return &scans[victim % SCANS];
}

/* Probe values for the column of an array's key, if each column before it has one value. */
static void
probe_elements(IndexScanDesc descriptor, ScanKey keys, int key_count, ScanKey array, const Datum *values, int count, int step)
{
	NeonProbe  *probe = neon_begin_probe(descriptor->indexRelation, descriptor->xs_want_itup ? NULL : descriptor->heapRelation);

	for (int column = 0; column < array->sk_attno; column++)
	{
		ScanKey		key = column + 1 == array->sk_attno ? array : neon_equality_key(keys, key_count, column);

		if (key == NULL || (key != array && (key->sk_flags & (SK_SEARCHARRAY | SK_ISNULL))) || !neon_probe_column(probe, key->sk_subtype))
			return;
		for (int i = 0; i < count; i++)
			probe->keys[i][column] = key == array ? values[i * step] : key->sk_argument;
	}
	probe->count = count;
	(void) neon_run_probe(probe);
}

static void
look_at_array(IndexScanDesc descriptor, Progress *scan, int step)
{
	BTScanOpaque opaque = descriptor->opaque;
	BTArrayKeyInfo *array = &opaque->arrayKeys[0];
	ScanKey		key = &neon_array_keys(opaque)[array->scan_key];
	int			passed = abs(array->cur_elem - scan->element);
	MemoryContext before;

	if (passed == 0 || array->num_elems <= 0)	/* the latter is a skip scan */
		return;
	scan->element = array->cur_elem;
	scan->leaves = 0;
	scan->elements = Min(scan->elements + 1, NEON_PROBE_KEYS);
	if ((scan->elements_ahead -= passed) > 0 || scan->element < 0 || scan->element >= array->num_elems)
		return;
	scan->elements_ahead = Min(Min(2 * GROWTH * scan->elements, NEON_PROBE_KEYS),
							   step > 0 ? array->num_elems - scan->element : scan->element + 1);
	before = begin_scratch();
	probe_elements(descriptor, descriptor->keyData, descriptor->numberOfKeys, key, array->elem_values + scan->element,
				   scan->elements_ahead--, step);
	end_scratch(before);
}

/* Workers of a parallel scan take leaves in turn, and could not use each other's requests. */
static void
look_at_leaves(IndexScanDesc descriptor, Progress *scan, BTScanPos position, int step)
{
	NeonMapEntry *entry = neon_entry_of(descriptor->indexRelation);
	MemoryContext before;

	scan->leaves = Min(scan->leaves + 1, LEAVES_MAX);
	if (descriptor->parallel_scan != NULL || !(step > 0 ? position->moreRight : position->moreLeft) || scan->leaves < 2 ||
		(step > 0 && !neon_must_fetch(entry, position->nextPage)))
		return;
	before = begin_scratch();
	neon_request_leaves(descriptor->indexRelation, position->currPage, step,
						Min(descriptor->xs_want_itup ? 4 * scan->leaves : scan->leaves, LEAVES_MAX));
	end_scratch(before);
	neon_send_requests();
}

static bool
is_known_to_need_heap(Relation heap, BlockNumber block, Buffer *map)
{
	NeonMapEntry *entry = neon_map_lookup(&(NeonRelFile) {NeonLocatorOf(heap), heap->rd_backend}, VISIBILITYMAP_FORKNUM);

	return !neon_must_fetch(entry, block / NEON_MAP_PAGE_BLOCKS) && !VM_ALL_VISIBLE(heap, block, map);
}

/* Nothing is requested at the first row, which is all that LIMIT 1 or EXISTS reads.  A TOAST value is read whole. */
static void
look_at_heap(IndexScanDesc descriptor, Progress *scan, BTScanPos position, int step)
{
	int			distance = IsToastRelation(descriptor->indexRelation) ? NEON_PROBE_KEYS : Max(GROWTH * scan->rows, 2 * (scan->rows_before - 1));
	int			left = step > 0 ? position->lastItem - position->itemIndex : position->itemIndex - position->firstItem;
	bool		is_parallel = descriptor->parallel_scan != NULL;
	BlockNumber previous = InvalidBlockNumber;
	Buffer		map = InvalidBuffer;
	NeonMapEntry *entry;

	/* the blocks behind those of this leaf belong to other workers */
	distance = is_parallel && distance >= NEON_PROBE_KEYS ? MaxTIDsPerBTreePage : Min(distance, NEON_PROBE_KEYS);
	scan->ahead = Max(scan->ahead - 1, 0);
	if (scan->ahead >= Min(left, distance / 2) || (entry = neon_entry_of(descriptor->heapRelation)) == NULL)
		return;
	for (int i = scan->ahead; i <= Min(left, distance); scan->ahead = i++)
	{
		BlockNumber block = ItemPointerGetBlockNumber(&position->items[position->itemIndex + step * i].heapTid);

		if (block != previous && neon_block_absent(entry, block) &&
			(!descriptor->xs_want_itup || is_known_to_need_heap(descriptor->heapRelation, block, &map)))
			(void) neon_hint(entry, block, is_parallel ? NEON_PROBE : NEON_HINT);
		previous = block;
	}
	if (BufferIsValid(map))
		ReleaseBuffer(map);
	neon_send_requests();
}

static pg_noinline void
look_ahead(IndexScanDesc descriptor, bool has_begun, int step)
{
	BTScanOpaque opaque = descriptor->opaque;
	Progress	   *scan = state_of(descriptor);

	if (has_begun)
		*scan = (Progress) {descriptor,.rows_before = scan->rows,.element = -1};
	if (scan->leaf != opaque->currPos.currPage || opaque->numArrayKeys > 0)
	{
		bool		is_new_leaf = scan->leaf != opaque->currPos.currPage;

		scan->leaf = opaque->currPos.currPage;
		scan->ahead = is_new_leaf ? 0 : scan->ahead;
		if (may_read_catalogs(descriptor->indexRelation))
		{
			if (opaque->numArrayKeys > 0 && descriptor->parallel_scan == NULL)
				look_at_array(descriptor, scan, step);
			if (is_new_leaf)
				look_at_leaves(descriptor, scan, &opaque->currPos, step);
		}
	}
	if (descriptor->heapRelation != NULL)
		look_at_heap(descriptor, scan, &opaque->currPos, step);
	scan->rows = Min(scan->rows + 1, NEON_PROBE_KEYS);
}

static bool
get_tuple(IndexScanDesc descriptor, ScanDirection direction)
{
	bool		begins = !BTScanPosIsValid(((BTScanOpaque) descriptor->opaque)->currPos);
	bool		found = btgettuple(descriptor, direction);

	if (unlikely(is_alert()))
	{
		if (found)
			look_ahead(descriptor, begins, ScanDirectionIsForward(direction) ? 1 : -1);
		if (begins && may_read_catalogs(descriptor->indexRelation))
			neon_examine_plan();
	}
	return found;
}

/* One call reads all keys, so only as many as the ring holds can be requested. */
static void
probe_array(IndexScanDesc descriptor, ScanKey key)
{
	MemoryContext before = begin_scratch();
	ArrayIterator elements = array_create_iterator(DatumGetArrayTypeP(key->sk_argument), 0, NULL);
	Datum		values[3 * NEON_PROBE_KEYS];
	int			count = 0;
	bool		is_null;

	while (count < (int) lengthof(values) && array_iterate(elements, &values[count], &is_null))
		count += !is_null;
	for (int first = 0; first < count; first += NEON_PROBE_KEYS)
		probe_elements(descriptor, descriptor->keyData, descriptor->numberOfKeys, key, values + first, Min(count - first, NEON_PROBE_KEYS), 1);
	end_scratch(before);
}

static int64
get_bitmap(IndexScanDesc descriptor, TIDBitmap *bitmap)
{
	if (unlikely(is_alert()) && may_read_catalogs(descriptor->indexRelation))
	{
		for (ScanKey key = descriptor->keyData; key < descriptor->keyData + descriptor->numberOfKeys; key++)
			if ((key->sk_flags & (SK_SEARCHARRAY | SK_ISNULL)) == SK_SEARCHARRAY && key->sk_strategy == BTEqualStrategyNumber)
				probe_array(descriptor, key);
		neon_examine_plan();
	}
	return btgetbitmap(descriptor, bitmap);
}

static bool
insert(Relation index, Datum *values, bool *nulls, ItemPointer tid, Relation heap, IndexUniqueCheck check, bool is_unchanged,
	   struct IndexInfo *info)
{
	if (unlikely(is_alert()) && may_read_catalogs(index))
		neon_examine_plan();
	return btinsert(index, values, nulls, tid, heap, check, is_unchanged, info);
}

static Datum
handler(PG_FUNCTION_ARGS)
{
	IndexAmRoutine *routine = (IndexAmRoutine *) DatumGetPointer(bthandler(fcinfo));

#if NEON_STATIC_ROUTINES
	static IndexAmRoutine copy;

	copy = *routine;
	routine = &copy;
#endif
	routine->amgettuple = get_tuple;
	routine->amgetbitmap = get_bitmap;
	routine->aminsert = insert;
	PG_RETURN_POINTER(routine);
}

void
neon_look_ahead_in_scans(void)
{
	neon_replace_function(bthandler, handler, "bthandler");
}
