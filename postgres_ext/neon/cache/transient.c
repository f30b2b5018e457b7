/*
 * transient.c
 *		Take out of a page what WAL does not have, and put it into the pageserver's version.
 *
 * That is what heap_mask() and btree_mask() hide from wal_consistency_checking, less the hints:
 *
 * - a tuple's raw command id, with the flag that makes it a combo id.  Only the transaction that
 *   inserted or deleted the tuple reads it, with its parallel workers.  Redo sets both to 0, also for a row lock.
 * - the token of a speculative insertion, which other transactions wait for.
 * - the cycle id by which a vacuum finds the B-tree pages that have split behind it.
 *
 * The bytes are put back as they were, without being interpreted.  So it does no harm to keep
 * too much: of a transaction that has just ended, or of another access method's page that looks alike.
 */
#include "cache/transient.h"

#include "access/multixact.h"
#include "access/nbtree.h"
#include "access/transam.h"
#include "access/xlog.h"
#include "storage/procarray.h"

#define MARK_KEPT			1
#define MARK_COMBO			2
#define MARK_SPECULATIVE	4

static bool is_replaying = false;
static TransactionId oldest_xid = InvalidTransactionId;
static MultiXactId oldest_multi = InvalidMultiXactId;

/* After pages are read, and before their state is extracted. */
void
neon_note_running_transactions(void)
{
	if ((is_replaying = RecoveryInProgress()))
		return;
	oldest_xid = neon_oldest_active_xid();	/* subtransactions follow their parents */
	oldest_multi = GetOldestMultiXactId();
}

static bool
may_run(TransactionId xid)
{
	Assert(TransactionIdIsNormal(oldest_xid));
	return TransactionIdIsNormal(xid) && !TransactionIdPrecedes(xid, oldest_xid);
}

static bool
inserter_may_run(HeapTupleHeader tuple)
{
	/* either hint says that it has ended; COPY FREEZE sets both, and its tuples are visible to every command */
	return !(tuple->t_infomask & HEAP_XMIN_FROZEN) && may_run(HeapTupleHeaderGetRawXmin(tuple));
}

static bool
deleter_may_run(HeapTupleHeader tuple)
{
	if ((tuple->t_infomask & (HEAP_XMAX_INVALID | HEAP_XMAX_COMMITTED)) || HEAP_XMAX_IS_LOCKED_ONLY(tuple->t_infomask))
		return false;
	if (tuple->t_infomask & HEAP_XMAX_IS_MULTI)
		return !MultiXactIdPrecedes(HeapTupleHeaderGetRawXmax(tuple), oldest_multi);
	return may_run(HeapTupleHeaderGetRawXmax(tuple));
}

/* How many line pointers the page has, if it can be a heap page; else 0. */
static int
heap_items(Page page)
{
	bool		is_heap = ((PageHeader) page)->pd_special == BLCKSZ && PageGetMaxOffsetNumber(page) <= MaxHeapTuplesPerPage;

	return is_heap ? PageGetMaxOffsetNumber(page) : 0;
}

/* NULL when the item is no heap tuple. */
static HeapTupleHeader
tuple_at(Page page, int index)
{
	ItemId		item = PageGetItemId(page, FirstOffsetNumber + index);

	if (index >= heap_items(page) || !ItemIdIsNormal(item) || ItemIdGetOffset(item) < ((PageHeader) page)->pd_lower ||
		ItemIdGetOffset(item) % MAXIMUM_ALIGNOF != 0 || ItemIdGetLength(item) < SizeofHeapTupleHeader ||
		ItemIdGetOffset(item) + ItemIdGetLength(item) > BLCKSZ)
		return NULL;
	return (HeapTupleHeader) (page + ItemIdGetOffset(item));
}

/* NULL when the page is not of a B-tree. */
static BTPageOpaque
btree_opaque(Page page)
{
	BTPageOpaque opaque = (BTPageOpaque) (page + BLCKSZ - MAXALIGN(sizeof(BTPageOpaqueData)));

	/* other kinds of index have their page id there, which is above all cycle ids */
	return page + ((PageHeader) page)->pd_special == (char *) opaque && opaque->btpo_cycleid <= MAX_BT_CYCLE_ID ? opaque : NULL;
}

/* False when the page lacks one of the marked tuples. */
static bool
sum_xids(Page page, const uint8 *marks, pg_crc32c *sum)
{
	INIT_CRC32C(*sum);
	for (int i = 0; i < MaxHeapTuplesPerPage; i++)
		if (marks[i] != 0)
		{
			HeapTupleHeader tuple = tuple_at(page, i);

			if (tuple == NULL)
				return false;
			COMP_CRC32C(*sum, &tuple->t_choice.t_heap, offsetof(HeapTupleFields, t_field3));
		}
	FIN_CRC32C(*sum);
	return true;
}

/* False when WAL has all that anybody needs of the page. */
bool
neon_extract_transient(char *page, NeonTransient *state)
{
	CommandId	previous = FirstCommandId;
	bool		found = false;

	if (is_replaying)
		return false;
	memset(state, 0, sizeof(*state));
	state->lsn = PageGetLSN(page);
	if (btree_opaque(page) != NULL)
		return (state->cycle_id = btree_opaque(page)->btpo_cycleid) != 0;
	for (int i = 0; i < heap_items(page); i++)
	{
		HeapTupleHeader tuple = tuple_at(page, i);
		uint8		mark;

		if (tuple == NULL || !(inserter_may_run(tuple) || deleter_may_run(tuple)))
			continue;
		mark = (tuple->t_infomask & HEAP_COMBOCID ? MARK_COMBO : 0) | (HeapTupleHeaderIsSpeculative(tuple) ? MARK_SPECULATIVE : 0);
		if (mark == 0 && HeapTupleHeaderGetRawCommandId(tuple) == FirstCommandId)
			continue;			/* as redo leaves it */
		state->marks[i] = MARK_KEPT | mark;
		state->cid_steps[i] = HeapTupleHeaderGetRawCommandId(tuple) - previous;
		previous = HeapTupleHeaderGetRawCommandId(tuple);
		if (mark & MARK_SPECULATIVE)
			state->tokens[i] = HeapTupleHeaderGetSpeculativeToken(tuple);
		found = true;
	}
	NeonEnsure(!found || sum_xids(page, state->marks, &state->xids));
	return found;
}

/* False, and the page stays as it is, when the state is of another version. */
bool
neon_apply_transient(char *page, const NeonTransient *state)
{
	CommandId	cid = FirstCommandId;
	pg_crc32c	xids;

	if (state->cycle_id != 0)
	{
		if (btree_opaque(page) == NULL)
			return false;
		btree_opaque(page)->btpo_cycleid = (BTCycleId) state->cycle_id;
		return true;
	}
	/* not by the LSN: the primary and redo need not agree on whether a logged hint changes it */
	if (!sum_xids(page, state->marks, &xids) || !EQ_CRC32C(xids, state->xids))
		return false;
	for (int i = 0; i < MaxHeapTuplesPerPage; i++)
		if (state->marks[i] != 0)
		{
			HeapTupleHeader tuple = tuple_at(page, i);

			cid += state->cid_steps[i];
			tuple->t_choice.t_heap.t_field3.t_cid = cid;
			tuple->t_infomask = (tuple->t_infomask & ~HEAP_COMBOCID) | (state->marks[i] & MARK_COMBO ? HEAP_COMBOCID : 0);
			if (state->marks[i] & MARK_SPECULATIVE)
				HeapTupleHeaderSetSpeculativeToken(tuple, state->tokens[i]);
		}
	return true;
}
