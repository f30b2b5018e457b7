/*
 * page_mask.c
 *		Compares two versions of a page as wal_consistency_checking does: without what redo need not reproduce.
 *
 * A page does not name its access method, so its special space has to tell.  Either page may hold any bytes.
 */
#include "cache/cache.h"

#include "access/brin_page.h"
#include "access/ginblock.h"
#include "access/gist.h"
#include "access/hash.h"
#include "access/nbtree.h"
#include "access/spgist_private.h"
#include "access/xlog_internal.h"

#define SEQUENCE_MAGIC	0x1717
#define BLOOM_PAGE_ID	0xFF83
#define IVFFLAT_PAGE_ID	0xFF84
#define HNSW_PAGE_ID	0xFF90
#define NO_MASK			(-1)

/* The server's masks follow line pointers unchecked.  An offset and a length have 15 bits each. */
typedef union MaskRoom
{
	PGAlignedBlock page;
	char		reach[(1 << 17)];
} MaskRoom;

static int
manager_of(const char *page, BlockNumber block)
{
	const PageHeaderData *header = (const PageHeaderData *) page;
	size_t		special = BLCKSZ - header->pd_special;
	uint16		id = *(const uint16 *) (page + BLCKSZ - sizeof(uint16));

	if (header->pd_lower < SizeOfPageHeaderData || header->pd_lower > header->pd_upper || header->pd_upper > header->pd_special ||
		header->pd_special > BLCKSZ || special != MAXALIGN(special))
		return NO_MASK;
	if (special == 0)
		return RM_HEAP_ID;
	switch (id)
	{
		case HASHO_PAGE_ID:
			return RM_HASH_ID;
		case GIST_PAGE_ID:
			return RM_GIST_ID;
		case SPGIST_PAGE_ID:	/* the metapage caches free pages without WAL */
			return block == SPGIST_METAPAGE_BLKNO ? NO_MASK : RM_SPGIST_ID;
		case BRIN_PAGETYPE_META:
		case BRIN_PAGETYPE_REVMAP:
		case BRIN_PAGETYPE_REGULAR:
			return RM_BRIN_ID;
		case BLOOM_PAGE_ID:
		case IVFFLAT_PAGE_ID:
		case HNSW_PAGE_ID:
			return RM_GENERIC_ID;
	}
	if (special == MAXALIGN(sizeof(BTPageOpaqueData)) && id <= MAX_BT_CYCLE_ID)
		return RM_BTREE_ID;
	/* WAL has a sequence's future value */
	if (special == sizeof(GinPageOpaqueData) && id < 2 * GIN_COMPRESSED && *(const uint32 *) (page + header->pd_special) != SEQUENCE_MAGIC)
		return RM_GIN_ID;
	return NO_MASK;
}

static void
mask(int manager, char *page, BlockNumber block)
{
	RmgrTable[manager].rm_mask(page, block);
	/* heap_mask() leaves this flag of a frozen tuple, although only the redo of a row lock clears it */
	for (int i = FirstOffsetNumber; manager == RM_HEAP_ID && i <= (int) PageGetMaxOffsetNumber(page); i++)
		if (ItemIdIsNormal(PageGetItemId(page, i)))
			((HeapTupleHeader) (page + ItemIdGetOffset(PageGetItemId(page, i))))->t_infomask &= ~HEAP_COMBOCID;
}

bool
neon_page_has_mask(const PGAlignedBlock *page, BlockNumber block)
{
	return manager_of(page->data, block) != NO_MASK;
}

/* The offset of the first byte that differs, or -1.  "ours" has a mask. */
int
neon_page_difference(const PGAlignedBlock *ours, const char *theirs, BlockNumber block)
{
	static MaskRoom one,
				other;
	int			manager = manager_of(ours->data, block);

	NeonEnsure(manager != NO_MASK);
	one.page = *ours;
	memcpy(other.page.data, theirs, BLCKSZ);
	if (manager_of(other.page.data, block) == manager)
	{
		mask(manager, one.page.data, block);
		mask(manager, other.page.data, block);
	}
	for (int at = 0; at < BLCKSZ; at++)
		if (one.page.data[at] != other.page.data[at])
			return at;
	return -1;
}
