/*
 * Checked access to the items of a page.
 *
 * Invariant: a page that page_is_sound() accepts stays so.  Items lie between pd_upper and pd_special, so that a write to one
 * cannot reach the header or a line pointer.
 */
#ifndef NEON_PAGE_ITEMS_H
#define NEON_PAGE_ITEMS_H

#include "../majors.h"

#include "access/htup_details.h"
#include "storage/bufpage.h"

static inline bool
page_is_sound(const PageHeaderData *page)
{
	return (page->pd_flags & ~PD_VALID_FLAG_BITS) == 0 && page->pd_lower >= SizeOfPageHeaderData &&
		page->pd_lower <= page->pd_upper && page->pd_upper <= page->pd_special && page->pd_special <= BLCKSZ &&
		page->pd_lower % sizeof(ItemIdData) == 0 && (page->pd_upper | page->pd_special) % MAXIMUM_ALIGNOF == 0;
}

static inline uint32
line_count(const PageHeaderData *page)
{
	return (page->pd_lower - SizeOfPageHeaderData) / sizeof(ItemIdData);
}

/* NULL when the page has no such line pointer. */
static inline ItemId
line_at(PageHeader page, uint32 number)
{
	return number >= FirstOffsetNumber && number <= line_count(page) ? &page->pd_linp[number - 1] : NULL;
}

/* NULL unless this line pointer has a tuple, which lies where tuples belong. */
static inline HeapTupleHeader
tuple_of(PageHeader page, const ItemIdData *line)
{
	if (line == NULL || !ItemIdIsNormal(line) || line->lp_len < SizeofHeapTupleHeader || line->lp_off < page->pd_upper ||
		line->lp_off % MAXIMUM_ALIGNOF != 0 || line->lp_off + MAXALIGN(line->lp_len) > page->pd_special)
		return NULL;
	return (HeapTupleHeader) ((char *) page + line->lp_off);
}

/*
 * Room for a new item, which the caller fills; or NULL.  In a heap it takes an unused line pointer or the next new one.  In an
 * index the later items move up by one number.
 */
static inline void *
add_item(PageHeader page, uint32 number, size_t length, bool in_heap)
{
	uint32		lines = line_count(page);
	size_t		added = in_heap && number <= lines ? 0 : sizeof(ItemIdData);
	ItemId		line;

	if (number < FirstOffsetNumber || number > lines + 1 || (in_heap && number > MaxHeapTuplesPerPage) || length > BLCKSZ ||
		page->pd_lower + added + MAXALIGN(length) > page->pd_upper)
		return NULL;
	line = &page->pd_linp[number - 1];
	if (added == 0 && (ItemIdIsUsed(line) || ItemIdHasStorage(line)))
		return NULL;
	if (!in_heap)
		memmove(line + 1, line, (lines + 1 - number) * sizeof(ItemIdData));
	page->pd_lower += added;
	page->pd_upper -= MAXALIGN(length);
	*line = (ItemIdData) {.lp_off = page->pd_upper,.lp_flags = LP_NORMAL,.lp_len = length};
	return (char *) page + page->pd_upper;
}

#endif
