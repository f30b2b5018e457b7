#include "change.h"

#include "access/nbtxlog.h"
#include "access/rmgr.h"
#include "access/visibilitymapdefs.h"

#include "inline_redo.h"
#include "record.h"

#define KIND(rmid, operation) ((rmid) << 8 | (operation))

/* Fill in what the record says about the wanted page.  Full-page images are refused: computes log them only in other records. */
static bool
find_page(const RedoRequest *wanted, const uint8 *raw, uint32 length, Change *change)
{
	ParsedRecord parsed;
	uint32		found = 0;

	if (parse_record(raw, length, &parsed) != NULL || parsed.nrefs == 0 || parsed.refs[0].block_id != 0)
		return false;
	for (uint32 i = 0; i < parsed.nrefs; i++)
	{
		const RefRow *ref = &parsed.refs[i];

		if (ref->block_id == 1)
			change->second_block = ref->blk;
		if (ref->spc != wanted->spc || ref->db != wanted->db || ref->rel != wanted->rel)
			return false;
		if (ref->fork != wanted->fork || ref->blk != wanted->block)
			continue;
		if (ref->flags & (REF_FPI | REF_IMPLIED_VM) || (ref->flags & REF_DATA) != (parsed.data[i].length > 0 ? REF_DATA : 0))
			return false;
		found++;
		change->block_id = ref->block_id;
		change->makes_page = ref->flags & REF_WILL_INIT;
		change->data = (Cursor) {raw + parsed.headers_len + parsed.data[i].offset, parsed.data[i].length};
	}
	change->first_block = parsed.refs[0].blk;
	change->main = (Cursor) {raw + parsed.main_off, parsed.main_len};
	return found == 1;
}

static bool
is_zero(const void *page)
{
	static const char zeros[BLCKSZ];

	return memcmp(page, zeros, BLCKSZ) == 0;
}

static void
make_empty_page(PageHeader page)
{
	memset(page, 0, BLCKSZ);
	page->pd_lower = SizeOfPageHeaderData;
	page->pd_upper = page->pd_special = BLCKSZ;
	page->pd_pagesize_version = BLCKSZ | PG_PAGE_LAYOUT_VERSION;
}

static bool
apply_btree_insert(Change *change)
{
	xl_btree_insert record;
	void	   *item;

	return take(&change->main, &record, SizeOfBtreeInsert) &&
		(item = add_item(change->page, record.offnum, change->data.left, false)) != NULL &&
		take(&change->data, item, change->data.left);
}

/* Set the bits of a heap block on its page of the visibility map.  False if this is another page. */
static bool
set_map_bits(Change *change, BlockNumber heap_block, uint8 flags, XLogRecPtr lsn)
{
	uint32		place = heap_block % HEAP_BLOCKS_PER_MAP_PAGE,
				shift = place % 4 * BITS_PER_HEAPBLOCK;
	uint8	   *bits = (uint8 *) PageGetContents((Page) change->page) + place / 4;

	if ((*bits >> shift & VISIBILITYMAP_VALID_BITS) != flags)
		PageSetLSN((Page) change->page, lsn);
	*bits |= flags << shift;
	return heap_block / HEAP_BLOCKS_PER_MAP_PAGE == change->block;
}

#if NEON_PRUNING_SETS_MAP
static bool
is_about_visibility(const Change *change, uint8 info)
{
	Cursor		main = change->main;
	xl_heap_prune record;

	return is_pruning(info) && take(&main, &record, SizeOfHeapPrune) && record.flags & XLHP_VM_ALL_VISIBLE;
}

/* Block 0 is a heap page, and block 1 its page of the visibility map.  Without checksums, only pruning moves the former's LSN. */
static bool
apply_all_visible(Change *change, ForkNumber fork, uint8 info, XLogRecPtr lsn)
{
	Cursor		main = change->main;
	xl_heap_prune record;

	if (change->makes_page || !take(&main, &record, SizeOfHeapPrune))
		return false;
	if (fork != MAIN_FORKNUM)
		return change->block_id == 1 &&
			set_map_bits(change, change->first_block, record.flags & XLHP_VM_ALL_FROZEN ? VISIBILITYMAP_VALID_BITS : VISIBILITYMAP_ALL_VISIBLE, lsn);
	if (record.flags & (XLHP_HAS_FREEZE_PLANS | XLHP_HAS_REDIRECTIONS | XLHP_HAS_DEAD_ITEMS | XLHP_HAS_NOW_UNUSED_ITEMS))
	{
		if (!apply_heap_pruning(change, info))
			return false;
		PageSetLSN((Page) change->page, lsn);
	}
	change->page->pd_flags |= PD_ALL_VISIBLE;
	change->page->pd_prune_xid = InvalidTransactionId;
	return change->block_id == 0;
}
#else
static bool
is_about_visibility(const Change *change pg_attribute_unused(), uint8 info)
{
	return info == XLOG_HEAP2_VISIBLE;
}

/* Block 1 is a heap page, and block 0 its page of the visibility map.  Without checksums, as in the helper, the former keeps its LSN. */
static bool
apply_all_visible(Change *change, ForkNumber fork, uint8 info pg_attribute_unused(), XLogRecPtr lsn)
{
	xl_heap_visible record;

	if (change->makes_page || !take(&change->main, &record, SizeOfHeapVisible) || record.flags & ~VISIBILITYMAP_VALID_BITS)
		return false;
	if (fork == MAIN_FORKNUM)
	{
		change->page->pd_flags |= PD_ALL_VISIBLE;
		return change->block_id == 1;
	}
	return change->block_id == 0 && set_map_bits(change, change->second_block, record.flags, lsn);
}
#endif

static bool
apply_change(Change *change, RmgrId rmid, uint8 info)
{
	/* the bit that marks a new heap page is part of the operation in a B-tree */
	if (change->makes_page != (change->block_id == 0 && info & XLOG_HEAP_INIT_PAGE))
		return false;
	if (rmid == RM_HEAP_ID && (info & XLOG_HEAP_OPMASK) == XLOG_HEAP_UPDATE)
		return change->block_id <= 1 && apply_heap_update(change, false);
	if (change->block_id != 0)
		return false;
	switch (KIND(rmid, info))
	{
		case KIND(RM_HEAP_ID, XLOG_HEAP_INSERT):
		case KIND(RM_HEAP_ID, XLOG_HEAP_INSERT | XLOG_HEAP_INIT_PAGE):
			return apply_heap_insert(change);
		case KIND(RM_HEAP2_ID, XLOG_HEAP2_MULTI_INSERT):
		case KIND(RM_HEAP2_ID, XLOG_HEAP2_MULTI_INSERT | XLOG_HEAP_INIT_PAGE):
			return apply_heap_multi_insert(change);
		case KIND(RM_HEAP_ID, XLOG_HEAP_HOT_UPDATE):
			return apply_heap_update(change, true);
		case KIND(RM_HEAP_ID, XLOG_HEAP_DELETE):
			return apply_heap_delete(change);
		case KIND(RM_HEAP_ID, XLOG_HEAP_LOCK):
			return apply_heap_lock(change);
		case KIND(RM_BTREE_ID, XLOG_BTREE_INSERT_LEAF):
			return apply_btree_insert(change);
		default:
			return rmid == RM_HEAP2_ID && apply_heap_pruning(change, info);
	}
}

/* Apply the next entry, which is an end LSN, a record and padding.  "*lsn" is that of the entry before, and then its own. */
static bool
apply_entry(const RedoRequest *request, Cursor *entries, PageHeader page, XLogRecPtr *lsn)
{
	XLogRecPtr	previous = *lsn;
	XLogRecord	header;
	Change		change = {.page = page,.block = request->block,.second_block = InvalidBlockNumber};
	const uint8 *raw;
	uint8		info;

	if (!take(entries, lsn, sizeof(*lsn)) || *lsn <= previous)
		return false;
	raw = entries->at;
	if (!take(entries, &header, SizeOfXLogRecord) || header.xl_tot_len < SizeOfXLogRecord ||
		!skip(entries, header.xl_tot_len - SizeOfXLogRecord) || !skip(entries, -header.xl_tot_len % MAXIMUM_ALIGNOF) ||
		!find_page(request, raw, header.xl_tot_len, &change))
		return false;
	change.xid = header.xl_xid;
	info = header.xl_info & XLR_RMGR_INFO_MASK;
	if (change.makes_page || (request->fork == VISIBILITYMAP_FORKNUM && request->has_base && is_zero(page)))
		make_empty_page(page);
	if (!page_is_sound(page) || *lsn <= PageGetLSN((Page) page))
		return false;
	if (header.xl_rmid == RM_HEAP2_ID && is_about_visibility(&change, info))
		return apply_all_visible(&change, request->fork, info, *lsn);
	PageSetLSN((Page) page, *lsn);
	return request->fork == MAIN_FORKNUM && apply_change(&change, header.xl_rmid, info);
}

bool
inline_redo(const RedoRequest *request, const uint8_t *body, uint8_t *out)
{
	PGAlignedBlock scratch;
	void	   *page = (uintptr_t) out % MAXIMUM_ALIGNOF == 0 ? (void *) out : scratch.data;
	Cursor		entries = {body + (request->has_base ? BLCKSZ : 0), request->record_bytes};
	XLogRecPtr	lsn = InvalidXLogRecPtr;

	if ((request->fork != MAIN_FORKNUM && request->fork != VISIBILITYMAP_FORKNUM) || request->records == 0)
		return false;
	if (request->has_base)
		memcpy(page, body, BLCKSZ);
	else
		memset(page, 0, SizeOfPageHeaderData);	/* not sound, until a record makes the page */
	for (uint32 i = 0; i < request->records; i++)
		if (!apply_entry(request, &entries, page, &lsn))
			return false;
	if (page != out)
		memcpy(out, page, BLCKSZ);
	return true;
}
