/*
 * Collects the history of a key from the layers of a timeline and its ancestors, as simulation/page_search.py does.
 *
 * Python fills these structures and owns their memory: see read/published_view.py.  All calls are made inside an epoch.
 */
#ifndef NEON_SEARCH_H
#define NEON_SEARCH_H

#include "layer_file.h"
#include "memory_index.h"

#define LEVELS_MAX 256			/* a timeline and its ancestors, of a snapshot that a thread takes itself */

/* What threads know of one layer for as long as it exists. */
typedef struct LayerSlot
{
	const LayerFile *file;		/* published; NULL while it is not open for threads */
	uint64_t	visited;		/* since Python last cleared it */
	uint64_t	records;		/* WAL records that threads have collected here */
} LayerSlot;

#define HAS_DELTA 1
#define HAS_IMAGE 2

/* One layer, or a subtree with the bounds of all its layers.  Neighbouring entries are ordered by their first key. */
typedef struct LayerEntry
{
	uint64_t	start_hi;
	uint64_t	start_lo;
	uint64_t	end_hi;
	uint64_t	end_lo;
	uint64_t	lsn_start;
	uint64_t	newest_start;	/* the highest lsn_start */
	uint64_t	lsn_end;
	uint64_t	kinds;
	uint64_t	count;			/* of the subtree's entries; 0 for a layer */
	void	   *address;		/* of those, or of the layer's slot */
} LayerEntry;

/* The layers of a timeline at one moment.  It never changes, but the open layer grows. */
typedef struct View
{
	const struct Timeline *ancestor;
	uint64_t	ancestor_lsn;
	uint64_t	cutoff_lsn;
	uint64_t	leased_count;
	const uint64_t *leased_lsns;	/* readable though below the cutoff */
	uint64_t	memory_count;
	MemoryIndex *const *memory; /* newest first */
	uint64_t	entry_count;
	const LayerEntry *entries;	/* the root of the tree of layer files */
	uint64_t   *records;		/* the sum of what threads add to the slots' */
	uint64_t	era;			/* how many major upgrades came before its own WAL */
} View;

typedef struct Timeline
{
	uint64_t	number;			/* which no other timeline has had in this process */
	const View *view;			/* published; NULL when the timeline has stopped */
	uint64_t	last_record_lsn;	/* published after the view that has its rows */
	Cache	   *blocks;
	Cache	   *values;
	struct RedoPool *redo;		/* NULL: no helpers */
	uint64_t	era;
	struct RedoPool *const *older_redo; /* for each era before */
} Timeline;

/* The views of a timeline and its ancestors as they all were at one moment. */
typedef struct Snapshot
{
	const View *const *views;
	uint64_t	levels;
	uint64_t	has_more;		/* ancestors, which are too many or have not reached their branch point yet */
	uint64_t	needs_more;		/* a search has come that far */
} Snapshot;

extern bool snapshot_take(Snapshot *snapshot, const Timeline *timeline, const View *views[LEVELS_MAX]);
extern bool snapshot_keeps(const Snapshot *snapshot, uint64_t lsn);
extern Found snapshot_search(Snapshot *snapshot, FileReader *files, Key key, bool inherited, uint64_t floor, uint64_t lsn,
							 History *history);

#endif
