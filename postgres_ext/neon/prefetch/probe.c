/*
 * probe.c
 *		Descend a B-tree for many keys, level by level: one round trip for each level, and one for the heap.
 *
 * The result is only a hint, so this holds one page at a time, and ignores concurrent splits.
 */
#include "prefetch/prefetch.h"

#include "catalog/pg_am_d.h"
#include "miscadmin.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"

#define MATCHES_MAX		64
#define HEAP_BLOCKS_MAX	512

/* NULL when all its blocks are here. */
NeonMapEntry *
neon_entry_of(Relation relation)
{
	NeonMapEntry *entry = neon_map_lookup(&(NeonRelFile) {NeonLocatorOf(relation), relation->rd_backend}, MAIN_FORKNUM);

	return neon_entry_ensure_files(entry, true) ? entry : NULL;
}

/* Whether that is a new request. */
bool
neon_hint(NeonMapEntry *entry, BlockNumber block, NeonReason reason)
{
	return neon_must_fetch(entry, block) && neon_request_ahead(entry, block, reason);
}

/* Locked; InvalidBuffer if the page does not arrive. */
static Buffer
read_page(Relation index, NeonMapEntry *entry, BlockNumber block)
{
	Buffer		buffer;

	CHECK_FOR_INTERRUPTS();
	if (neon_must_fetch(entry, block))
	{
		(void) neon_request_ahead(entry, block, NEON_PROBE);
		if (!neon_await_block(entry, block))
			return InvalidBuffer;
	}
	LockBuffer(buffer = ReadBuffer(index, block), BUFFER_LOCK_SHARE);
	return buffer;
}

/* The same, also InvalidBuffer if the page has been deleted or reused. */
static Buffer
read_level(Relation index, NeonMapEntry *entry, BlockNumber block, uint32 level)
{
	Buffer		buffer = block == P_NONE ? InvalidBuffer : read_page(index, entry, block);
	Page		page;

	if (!BufferIsValid(buffer))
		return InvalidBuffer;
	page = BufferGetPage(buffer);
	if (!PageIsNew(page) && PageGetSpecialSize(page) == MAXALIGN(sizeof(BTPageOpaqueData)) && !P_IGNORE(BTPageGetOpaque(page)) &&
		BTPageGetOpaque(page)->btpo_level == level && PageGetMaxOffsetNumber(page) >= P_FIRSTDATAKEY(BTPageGetOpaque(page)))
		return buffer;
	UnlockReleaseBuffer(buffer);
	return InvalidBuffer;
}

/* P_NONE for an empty index, and for one in the format from before Postgres 12. */
static BlockNumber
find_root(Relation index, NeonMapEntry *entry, uint32 *level)
{
	Buffer		buffer = read_page(index, entry, BTREE_METAPAGE);
	BTMetaPageData meta = {0};

	if (BufferIsValid(buffer))
	{
		meta = *BTPageGetMeta(BufferGetPage(buffer));
		UnlockReleaseBuffer(buffer);
	}
	*level = meta.btm_fastlevel;
	return meta.btm_magic == BTREE_MAGIC && meta.btm_version == BTREE_VERSION ? meta.btm_fastroot : P_NONE;
}

static IndexTuple
tuple_at(Page page, int offset)
{
	return (IndexTuple) PageGetItem(page, PageGetItemId(page, offset));
}

/* The first item that is not less than the key.  In an internal page the one before it leads to the key. */
static int
search_page(Relation index, BTScanInsert key, Page page)
{
	int			low = P_FIRSTDATAKEY(BTPageGetOpaque(page)),
				high = PageGetMaxOffsetNumber(page) + 1;

	while (low < high)
	{
		int			middle = (low + high) / 2;

		if (_bt_compare(index, key, page, middle) > 0)
			low = middle + 1;
		else
			high = middle;
	}
	return low;
}

/* Only such a comparison raises no error, and runs no code of a user. */
static bool
is_harmless(Oid comparison)
{
	return comparison == F_NUMERIC_CMP || neon_is_leakproof_builtin(comparison);
}

/* Without columns and keys. */
NeonProbe *
neon_begin_probe(Relation index, Relation heap)
{
	NeonProbe  *probe = palloc(sizeof(NeonProbe));

	probe->index = index;
	probe->heap = heap;
	probe->matches_max = MATCHES_MAX;
	probe->count = 0;
	probe->search = (BTScanInsertData) {.heapkeyspace = true,.allequalimage = true};
	return probe;
}

/* Let the keys have the index's next column, of this type or by default the column's; false if they cannot. */
bool
neon_probe_column(NeonProbe *probe, Oid type)
{
	Relation	index = probe->index;
	int			at = probe->search.keysz;
	Oid			comparison;

	if (index->rd_rel->relam != BTREE_AM_OID || at == Min(NEON_PROBE_COLUMNS, IndexRelationGetNumberOfKeyAttributes(index)))
		return false;
	comparison = get_opfamily_proc(index->rd_opfamily[at], index->rd_opcintype[at], OidIsValid(type) ? type : index->rd_opcintype[at],
								   BTORDER_PROC);
	if (!is_harmless(comparison))
		return false;
	ScanKeyEntryInitialize(&probe->search.scankeys[at], index->rd_indoption[at] << SK_BT_INDOPTION_SHIFT, at + 1, InvalidStrategy,
						   type, index->rd_indcollation[at], comparison, (Datum) 0);
	probe->search.keysz++;
	return true;
}

/* A key of the form "column = value" or "column = ANY (array)", or NULL.  Columns count from 0. */
ScanKey
neon_equality_key(ScanKey keys, int count, int column)
{
	for (ScanKey key = keys; key < keys + count; key++)
		if (key->sk_attno == column + 1 && key->sk_strategy == BTEqualStrategyNumber &&
			(key->sk_flags & (SK_ROW_HEADER | SK_SEARCHNULL | SK_SEARCHNOTNULL)) == 0)
			return key;
	return NULL;
}

/* The heap blocks of the key's matches in a leaf; how many. */
static int
read_matches(NeonProbe *probe, Page page, BlockNumber *blocks)
{
	int			count = 0;

	for (int at = search_page(probe->index, &probe->search, page); at <= (int) PageGetMaxOffsetNumber(page) && count < probe->matches_max &&
		 _bt_compare(probe->index, &probe->search, page, at) == 0; at++)
	{
		IndexTuple	tuple = tuple_at(page, at);

		if (ItemIdIsDead(PageGetItemId(page, at)))
			continue;
		for (int i = 0; i < (BTreeTupleIsPosting(tuple) ? BTreeTupleGetNPosting(tuple) : 1) && count < probe->matches_max; i++)
			blocks[count++] = ItemPointerGetBlockNumber(BTreeTupleGetHeapTID(tuple) + i);
	}
	return count;
}

/* Request the pages of the keys, and forget those; the most requests of any level. */
int
neon_run_probe(NeonProbe *probe)
{
	NeonMapEntry *entry = neon_entry_of(probe->index),
			   *heap = probe->heap != NULL ? neon_entry_of(probe->heap) : NULL;
	BlockNumber places[NEON_PROBE_KEYS],
				found[MATCHES_MAX];
	uint32		top = 0;
	BlockNumber root = entry != NULL || heap != NULL || neon_always_miss ? find_root(probe->index, entry, &top) : P_NONE;
	int			most = 0;

	Assert(probe->search.keysz > 0 && probe->count <= NEON_PROBE_KEYS && probe->matches_max <= MATCHES_MAX);
	for (int i = 0; i < probe->count; i++)
		places[i] = root;
	for (int level = top; root != P_NONE && level >= (heap == NULL); level--)
	{
		int			requests = 0;

		for (int i = 0; i < probe->count && requests < HEAP_BLOCKS_MAX; i++)
		{
			Buffer		buffer = read_level(probe->index, entry, places[i], level);
			Page		page;
			int			count = 1;

			places[i] = P_NONE;
			if (!BufferIsValid(buffer))
				continue;
			page = BufferGetPage(buffer);
			for (int column = 0; column < probe->search.keysz; column++)
				probe->search.scankeys[column].sk_argument = probe->keys[i][column];
			if (level > 0)
				found[0] = places[i] = BTreeTupleGetDownLink(tuple_at(page, search_page(probe->index, &probe->search, page) - 1));
			else
				count = read_matches(probe, page, found);
			UnlockReleaseBuffer(buffer);
			for (int n = 0; n < count; n++)
				requests += neon_hint(level > 0 ? entry : heap, found[n], NEON_PROBE);
		}
		neon_send_requests();
		most = Max(most, requests);
	}
	probe->count = 0;
	return most;
}

/* A key that leads to the leaf, or NULL. */
static BTScanInsert
key_of_leaf(Relation index, NeonMapEntry *entry, BlockNumber leaf)
{
	Buffer		buffer;
	IndexTuple	last;

	for (int column = 1; column <= IndexRelationGetNumberOfKeyAttributes(index); column++)
		if (!is_harmless(index_getprocid(index, column, BTORDER_PROC)))
			return NULL;
	if ((buffer = read_level(index, entry, leaf, 0)) == InvalidBuffer)
		return NULL;
	last = CopyIndexTuple(tuple_at(BufferGetPage(buffer), PageGetMaxOffsetNumber(BufferGetPage(buffer))));
	UnlockReleaseBuffer(buffer);
	return _bt_mkscankey(index, last);
}

/* Request up to so many leaves beside this one, from the downlinks of its parent. */
void
neon_request_leaves(Relation index, BlockNumber leaf, int step, int count)
{
	NeonMapEntry *entry = neon_entry_of(index);
	BTScanInsert key = entry != NULL || neon_always_miss ? key_of_leaf(index, entry, leaf) : NULL;
	uint32		level = 0;
	BlockNumber block = key != NULL ? find_root(index, entry, &level) : P_NONE;
	PGAlignedBlock page;
	Buffer		buffer;

	for (; level > 0 && (buffer = read_level(index, entry, block, level)) != InvalidBuffer; level--)
	{
		BTPageOpaque opaque;
		BlockNumber sibling;
		int			at;

		memcpy(page.data, BufferGetPage(buffer), BLCKSZ);
		UnlockReleaseBuffer(buffer);
		opaque = BTPageGetOpaque(page.data);
		at = search_page(index, key, page.data) - 1;
		block = BTreeTupleGetDownLink(tuple_at(page.data, at));
		if (level > 1)
			continue;
		for (; count > 0 && (at += step) >= P_FIRSTDATAKEY(opaque) && at <= (int) PageGetMaxOffsetNumber(page.data); count--)
			(void) neon_hint(entry, BTreeTupleGetDownLink(tuple_at(page.data, at)), NEON_HINT);
		if (count > 0 && (sibling = step > 0 ? opaque->btpo_next : opaque->btpo_prev) != P_NONE)
			(void) neon_hint(entry, sibling, NEON_HINT);
	}
}
