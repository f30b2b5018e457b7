/*
 * Records that remove dead tuples and line pointers from a heap page.  Those that also freeze tuples are refused.
 */
#include "change.h"

/* Give this state to the line pointers that the record lists next.  A redirection is a pair of numbers. */
static bool
set_lines(Change *change, uint32 count, unsigned state)
{
	while (count-- > 0)
	{
		OffsetNumber numbers[2] = {0, 0};
		ItemId		line;

		if (!take(&change->data, numbers, state == LP_REDIRECT ? sizeof(numbers) : sizeof(numbers[0])) ||
			(line = line_at(change->page, numbers[0])) == NULL)
			return false;
		*line = (ItemIdData) {.lp_off = numbers[1],.lp_flags = state};
	}
	return true;
}

/* Drop the unused line pointers at the end, down to "kept" of them, and note in the header whether any others are unused. */
static bool
trim_lines(PageHeader page, uint32 kept)
{
	while (line_count(page) > kept && !ItemIdIsUsed(line_at(page, line_count(page))))
		page->pd_lower -= sizeof(ItemIdData);
	page->pd_flags &= ~PD_HAS_FREE_LINES;
	for (uint32 i = 0; i < line_count(page); i++)
		if (!ItemIdIsUsed(&page->pd_linp[i]))
			page->pd_flags |= PD_HAS_FREE_LINES;
	return true;
}

/* Pack the tuples against the end of the page, in the order of their line pointers.  Tuples that overlap are refused. */
static bool
defragment(PageHeader page)
{
	char		packed[BLCKSZ];
	bool		taken[BLCKSZ / MAXIMUM_ALIGNOF] = {false};
	uint32		upper = page->pd_special;

	if (line_count(page) > MaxHeapTuplesPerPage)
		return false;
	for (ItemId line = page->pd_linp, end = line + line_count(page); line < end; line++)
		if (!ItemIdIsUsed(line))
			ItemIdSetUnused(line);
		else if (ItemIdHasStorage(line))
		{
			HeapTupleHeader tuple = tuple_of(page, line);
			size_t		length = MAXALIGN(line->lp_len);

			if (tuple == NULL || page->pd_upper + length > upper ||
				memchr(&taken[line->lp_off / MAXIMUM_ALIGNOF], true, length / MAXIMUM_ALIGNOF) != NULL)
				return false;
			memset(&taken[line->lp_off / MAXIMUM_ALIGNOF], true, length / MAXIMUM_ALIGNOF);
			upper -= length;
			memcpy(packed + upper, tuple, length);
			line->lp_off = upper;
		}
	memcpy((char *) page + upper, packed + upper, page->pd_special - upper);
	page->pd_upper = upper;
	return trim_lines(page, 0);
}

#if NEON_ONE_PRUNE_RECORD
static bool
set_counted_lines(Change *change, bool is_listed, unsigned state)
{
	uint16		count;

	return !is_listed || (take(&change->data, &count, sizeof(count)) && count > 0 && set_lines(change, count, state));
}

bool
is_pruning(uint8 operation)
{
	return operation == XLOG_HEAP2_PRUNE_ON_ACCESS || operation == XLOG_HEAP2_PRUNE_VACUUM_SCAN ||
		operation == XLOG_HEAP2_PRUNE_VACUUM_CLEANUP;
}

bool
apply_heap_pruning(Change *change, uint8 operation)
{
	xl_heap_prune record;

	return is_pruning(operation) && take(&change->main, &record, SizeOfHeapPrune) &&
		!(record.flags & XLHP_HAS_FREEZE_PLANS) && change->data.left > 0 &&
		set_counted_lines(change, record.flags & XLHP_HAS_REDIRECTIONS, LP_REDIRECT) &&
		set_counted_lines(change, record.flags & XLHP_HAS_DEAD_ITEMS, LP_DEAD) &&
		set_counted_lines(change, record.flags & XLHP_HAS_NOW_UNUSED_ITEMS, LP_UNUSED) && change->data.left == 0 &&
		(record.flags & XLHP_CLEANUP_LOCK ? defragment(change->page) : trim_lines(change->page, 1));
}
#else
bool
apply_heap_pruning(Change *change, uint8 operation)
{
	xl_heap_prune pruned;
	xl_heap_vacuum vacuumed;

	if (operation == XLOG_HEAP2_VACUUM)
		return take(&change->main, &vacuumed, SizeOfHeapVacuum) && set_lines(change, vacuumed.nunused, LP_UNUSED) &&
			trim_lines(change->page, 1);
	return operation == XLOG_HEAP2_PRUNE && take(&change->main, &pruned, SizeOfHeapPrune) &&
		set_lines(change, pruned.nredirected, LP_REDIRECT) && set_lines(change, pruned.ndead, LP_DEAD) &&
		set_lines(change, change->data.left / sizeof(OffsetNumber), LP_UNUSED) && defragment(change->page);
}
#endif
