/*
 * Records that insert, update, delete and lock heap tuples.
 */
#include "change.h"

/* WAL has no command ids, so redo gives every tuple the first one. */
static void
forget_command_id(HeapTupleHeader tuple)
{
	tuple->t_choice.t_heap.t_field3.t_cid = FirstCommandId;
	tuple->t_infomask &= ~HEAP_COMBOCID;
}

/* Add a tuple; where the caller must put its "length" bytes behind the fixed header, or NULL. */
static inline uint8 *
add_tuple(const Change *change, OffsetNumber number, const xl_heap_header *logged, TransactionId xmax, size_t length)
{
	HeapTupleHeader tuple = add_item(change->page, number, SizeofHeapTupleHeader + length, true);

	if (tuple == NULL)
		return NULL;
	tuple->t_choice.t_heap.t_xmin = change->xid;
	tuple->t_choice.t_heap.t_xmax = xmax;
	ItemPointerSet(&tuple->t_ctid, change->block, number);
	tuple->t_infomask2 = logged->t_infomask2;
	tuple->t_infomask = logged->t_infomask;
	tuple->t_hoff = logged->t_hoff;
	forget_command_id(tuple);
	return (uint8 *) tuple + SizeofHeapTupleHeader;
}

/* Give a tuple its deleter or locker; the tuple, or NULL. */
static HeapTupleHeader
set_xmax(const Change *change, OffsetNumber number, TransactionId xmax, uint8 bits)
{
	HeapTupleHeader tuple = tuple_of(change->page, line_at(change->page, number));

	if (tuple == NULL)
		return NULL;
	tuple->t_choice.t_heap.t_xmax = xmax;
	tuple->t_infomask = (tuple->t_infomask & ~(HEAP_XMAX_BITS | HEAP_MOVED)) |
		(bits & XLHL_XMAX_IS_MULTI ? HEAP_XMAX_IS_MULTI : 0) | (bits & XLHL_XMAX_LOCK_ONLY ? HEAP_XMAX_LOCK_ONLY : 0) |
		(bits & XLHL_XMAX_EXCL_LOCK ? HEAP_XMAX_EXCL_LOCK : 0) | (bits & XLHL_XMAX_KEYSHR_LOCK ? HEAP_XMAX_KEYSHR_LOCK : 0);
	tuple->t_infomask2 = (tuple->t_infomask2 & ~HEAP_KEYS_UPDATED) | (bits & XLHL_KEYS_UPDATED ? HEAP_KEYS_UPDATED : 0);
	forget_command_id(tuple);
	return tuple;
}

/* A tuple without a successor points to itself. */
static void
set_successor(HeapTupleHeader tuple, BlockNumber block, OffsetNumber number, bool hot)
{
	ItemPointerSet(&tuple->t_ctid, block, number);
	tuple->t_infomask2 = (tuple->t_infomask2 & ~HEAP_HOT_UPDATED) | (hot ? HEAP_HOT_UPDATED : 0);
}

/* The page keeps the oldest transaction that gave a reason to prune it. */
static bool
set_prunable(const Change *change)
{
	TransactionId *oldest = &change->page->pd_prune_xid;

	if (*oldest == InvalidTransactionId || (TransactionIdIsNormal(*oldest) && (int32) (change->xid - *oldest) < 0))
		*oldest = change->xid;
	return TransactionIdIsNormal(change->xid);
}

static void
clear_all_visible_if(const Change *change, bool logged)
{
	if (logged)
		change->page->pd_flags &= ~PD_ALL_VISIBLE;
}

bool
apply_heap_insert(Change *change)
{
	xl_heap_insert record;
	xl_heap_header logged;
	uint8	   *body;

	/* no server sets the last flag here, and minor releases differ in what it would do */
	if (!take(&change->main, &record, SizeOfHeapInsert) || !take(&change->data, &logged, SizeOfHeapHeader) ||
		record.flags & XLH_INSERT_ALL_FROZEN_SET)
		return false;
	clear_all_visible_if(change, record.flags & XLH_INSERT_ALL_VISIBLE_CLEARED);
	if (NEON_PRUNING_SETS_MAP && (logged.t_infomask & HEAP_XMIN_FROZEN) != HEAP_XMIN_FROZEN && !set_prunable(change))
		return false;
	body = add_tuple(change, record.offnum, &logged, InvalidTransactionId, change->data.left);
	return body != NULL && take(&change->data, body, change->data.left);
}

bool
apply_heap_multi_insert(Change *change)
{
	xl_heap_multi_insert record;
	Cursor		data = change->data;
	uint32		frozen = 0;

	if (!take(&change->main, &record, SizeOfHeapMultiInsert))
		return false;
	for (uint32 i = 0; i < record.ntuples; i++)
	{
		OffsetNumber number = (OffsetNumber) (i + 1);
		uint16		length;
		xl_heap_header logged;
		uint8	   *body;

		/* each tuple begins at an even distance from the first */
		if ((!change->makes_page && !take(&change->main, &number, sizeof(number))) || !skip(&data, (change->data.left - data.left) % 2) ||
			!take(&data, &length, sizeof(length)) || !take(&data, &logged, SizeOfHeapHeader))
			return false;
		body = add_tuple(change, number, &logged, InvalidTransactionId, length);
		if (body == NULL || !take(&data, body, length))
			return false;
		frozen += (logged.t_infomask & HEAP_XMIN_FROZEN) == HEAP_XMIN_FROZEN;
	}
	clear_all_visible_if(change, record.flags & XLH_INSERT_ALL_VISIBLE_CLEARED);
	if (record.flags & XLH_INSERT_ALL_FROZEN_SET)
	{
		change->page->pd_flags |= PD_ALL_VISIBLE;
		if (NEON_PRUNING_SETS_MAP)
			change->page->pd_prune_xid = InvalidTransactionId;
	}
	/* Frozen tuples need no pruning.  No server mixes them with others in one record. */
	else if (NEON_PRUNING_SETS_MAP && (frozen > 0 ? frozen != record.ntuples : !set_prunable(change)))
		return false;
	return data.left == 0;
}

/* "old" are the columns of the old version if it is on this page: the record leaves out what both begin and end with. */
static bool
add_new_version(Change *change, const xl_heap_update *record, Cursor old)
{
	Cursor	   *data = &change->data;
	uint16		prefix = 0,
				suffix = 0;
	xl_heap_header logged;
	uint32		bitmap,
				changed;
	uint8	   *body;

	if ((record->flags & XLH_UPDATE_PREFIX_FROM_OLD && !take(data, &prefix, sizeof(prefix))) ||
		(record->flags & XLH_UPDATE_SUFFIX_FROM_OLD && !take(data, &suffix, sizeof(suffix))) ||
		!take(data, &logged, SizeOfHeapHeader) || logged.t_hoff < SizeofHeapTupleHeader || (uint32) prefix + suffix > old.left)
		return false;
	clear_all_visible_if(change, record->flags & XLH_UPDATE_NEW_ALL_VISIBLE_CLEARED);
	if (NEON_PRUNING_SETS_MAP && !set_prunable(change))
		return false;
	bitmap = logged.t_hoff - SizeofHeapTupleHeader;
	body = add_tuple(change, record->new_offnum, &logged, record->new_xmax, (size_t) data->left + prefix + suffix);
	if (body == NULL || !take(data, body, bitmap))
		return false;
	body += bitmap;
	changed = data->left;
	return take(&old, body, prefix) && take(data, body + prefix, changed) && skip(&old, old.left - suffix) &&
		take(&old, body + prefix + changed, suffix);
}

/* Block 0 gets the new version.  The old one is in block 1, if there is such a block. */
bool
apply_heap_update(Change *change, bool hot)
{
	xl_heap_update record;
	Cursor		old = {(const uint8 *) change->page, 0};

	if (!take(&change->main, &record, SizeOfHeapUpdate))
		return false;
	if (change->block_id == 1 || change->second_block == InvalidBlockNumber)
	{
		HeapTupleHeader tuple = set_xmax(change, record.old_offnum, record.old_xmax, record.old_infobits_set);

		if (tuple == NULL || !set_prunable(change))
			return false;
		set_successor(tuple, change->first_block, record.new_offnum, hot);
		clear_all_visible_if(change, record.flags & XLH_UPDATE_OLD_ALL_VISIBLE_CLEARED);
		old = (Cursor) {(const uint8 *) tuple, line_at(change->page, record.old_offnum)->lp_len};
		if (!skip(&old, tuple->t_hoff))
			return false;
	}
	return change->block_id == 1 || add_new_version(change, &record, old);
}

bool
apply_heap_delete(Change *change)
{
	xl_heap_delete record;
	HeapTupleHeader tuple;

	if (!take(&change->main, &record, SizeOfHeapDelete) || record.flags & (XLH_DELETE_IS_SUPER | XLH_DELETE_IS_PARTITION_MOVE) ||
		(tuple = set_xmax(change, record.offnum, record.xmax, record.infobits_set)) == NULL)
		return false;
	set_successor(tuple, change->block, record.offnum, false);
	clear_all_visible_if(change, record.flags & XLH_DELETE_ALL_VISIBLE_CLEARED);
	return set_prunable(change);
}

bool
apply_heap_lock(Change *change)
{
	xl_heap_lock record;
	HeapTupleHeader tuple;

	if (!take(&change->main, &record, SizeOfHeapLock) ||
		(tuple = set_xmax(change, record.offnum, NeonLocker(record), (uint8) record.infobits_set)) == NULL)
		return false;
	if (HEAP_XMAX_IS_LOCKED_ONLY(tuple->t_infomask))
		set_successor(tuple, change->block, record.offnum, false);
	return true;
}
