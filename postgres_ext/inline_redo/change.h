/*
 * One record, as far as it is about the page that is being rebuilt.  Each function that applies one returns false to refuse it,
 * and may have changed the page by then.
 */
#ifndef NEON_CHANGE_H
#define NEON_CHANGE_H

#include "page_items.h"

#include "access/heapam_xlog.h"

#include "cursor.h"

typedef struct Change
{
	PageHeader	page;
	BlockNumber block;
	uint8		block_id;		/* of the page in the record */
	BlockNumber first_block;	/* the one with id 0 */
	BlockNumber second_block;	/* the one with id 1, or InvalidBlockNumber */
	bool		makes_page;		/* the page is new and empty */
	TransactionId xid;
	Cursor		main;
	Cursor		data;			/* of the page's block */
} Change;

#pragma GCC visibility push(hidden)

extern bool apply_heap_insert(Change *change);
extern bool apply_heap_multi_insert(Change *change);
extern bool apply_heap_update(Change *change, bool hot);
extern bool apply_heap_delete(Change *change);
extern bool apply_heap_lock(Change *change);
extern bool is_pruning(uint8 operation);
extern bool apply_heap_pruning(Change *change, uint8 operation);

#pragma GCC visibility pop

#endif
