#include "search.h"

#include "epochs.h"

#define MIN(a, b) ((a) < (b) ? (a) : (b))
#define MAX(a, b) ((a) > (b) ? (a) : (b))

/* False when a timeline has stopped, an ancestor has not reached the branch point, or a view changed meanwhile. */
bool
snapshot_take(Snapshot *snapshot, const Timeline *timeline, const View *views[LEVELS_MAX])
{
	const Timeline *level = timeline;

	snapshot->views = views;
	for (snapshot->levels = 0; level != NULL && snapshot->levels < LEVELS_MAX; snapshot->levels++)
	{
		const View *view = PUBLISHED(level->view);

		if (view == NULL)
			return false;
		views[snapshot->levels] = view;
		level = view->ancestor;
		if (level != NULL && PUBLISHED(level->last_record_lsn) < view->ancestor_lsn)
			return false;
	}
	snapshot->has_more = level != NULL;
	/* once a branch is detached, its former ancestor drops the layers that the branch's old view relies on */
	level = timeline;
	for (uint32_t i = 0; i + 1 < snapshot->levels; level = snapshot->views[i++]->ancestor)
		if (PUBLISHED(level->view) != snapshot->views[i])
			return false;
	return true;
}

/* Whether garbage collection has left the history at this LSN. */
bool
snapshot_keeps(const Snapshot *snapshot, uint64_t lsn)
{
	const View *const *view = snapshot->views;

	while ((*view)->ancestor != NULL && lsn < (*view)->ancestor_lsn)
		if (++view == snapshot->views + snapshot->levels)
			return false;
	if (lsn >= (*view)->cutoff_lsn)
		return true;
	for (uint64_t i = 0; i < (*view)->leased_count; i++)
		if ((*view)->leased_lsns[i] == lsn)
			return true;
	return false;
}

/* The newest layer of a kind that covers the key and begins below the ceiling, or "best" if that is newer. */
static const LayerEntry *
newest_below(const LayerEntry *entries, uint64_t count, uint64_t kind, Key key, uint64_t ceiling, const LayerEntry *best)
{
	/* backwards: a growing table leaves many old layers that begin before its newest ones, and those are then skipped at once */
	for (const LayerEntry *entry = entries + count; entry != entries;)
	{
		entry--;
		if (key < make_key(entry->start_hi, entry->start_lo) || key >= make_key(entry->end_hi, entry->end_lo))
			continue;
		if (!(entry->kinds & kind) || entry->lsn_start >= ceiling || (best != NULL && entry->newest_start < best->lsn_start))
			continue;
		if (entry->count > 0)
			best = newest_below(entry->address, entry->count, kind, key, ceiling, best);
		else if (best == NULL || entry->lsn_start > best->lsn_start || entry->lsn_end > best->lsn_end)
			best = entry;
	}
	return best;
}

static Found
visit(FileReader *files, const View *view, const LayerEntry *layer, Key key, uint64_t floor, uint64_t ceiling, History *history)
{
	LayerSlot  *slot = layer->address;
	const LayerFile *file = PUBLISHED(slot->file);
	uint32_t	before = history->count;
	Found		found;

	if (history->extent == LAYERS_ONLY)
		return history_add(history, (Row) {.place = (uintptr_t) slot,.lsn = floor,.kind = layer->kinds == HAS_IMAGE ? KIND_IMAGE : KIND_WAL});
	if (file == NULL)
	{
		file_reader_lacks(files, (uintptr_t) slot, DIRECTORY, 0);
		return FOUND_FAILURE;
	}
	INVARIANT(file->slot == (uintptr_t) slot);
	found = layer_file_collect(files, file, key, floor, ceiling, history);
	if (__atomic_load_n(&slot->visited, __ATOMIC_RELAXED) == 0)
		__atomic_store_n(&slot->visited, 1, __ATOMIC_RELAXED);
	before += found == FOUND_BASE;
	/* the count brings compaction forward, which would not spare a read its requests to the bucket */
	if (history->count > before && !history->whole && file->descriptor != NO_DESCRIPTOR)
	{
		__atomic_add_fetch(&slot->records, history->count - before, __ATOMIC_RELAXED);
		__atomic_add_fetch(view->records, history->count - before, __ATOMIC_RELAXED);
	}
	return found;
}

/* Search the layer files of one view, as Interval.choose() in key_intervals.py picks them, and lower the ceiling. */
static Found
search_files(FileReader *files, const View *view, Key key, uint64_t floor, uint64_t *ceiling, History *history)
{
	/* the ceiling never falls to the image, so that stays the newest one */
	const LayerEntry *image = history->extent == ALL_DELTAS ? NULL :
		newest_below(view->entries, view->entry_count, HAS_IMAGE, key, *ceiling, NULL);
	Found		found = FOUND_NO_BASE;

	while (found == FOUND_NO_BASE && *ceiling > floor)
	{
		const LayerEntry *delta = newest_below(view->entries, view->entry_count, HAS_DELTA, key, *ceiling, NULL);
		uint64_t	above_image = image ? image->lsn_start + 1 : 0,
					lowest;

		if (image != NULL && (delta == NULL || above_image >= MIN(delta->lsn_end, *ceiling)))
		{
			if (image->lsn_start < floor)
			{
				*ceiling = floor;
				break;
			}
			found = visit(files, view, image, key, image->lsn_start, *ceiling, history);
			/* what an image of the range does not have does not exist */
			return found != FOUND_NO_BASE ? found : history_add(history, (Row) {.lsn = image->lsn_start,.kind = KIND_TOMBSTONE});
		}
		if (delta == NULL)
			break;
		lowest = MAX(floor, MAX(delta->lsn_start, above_image));
		INVARIANT(lowest < *ceiling);
		if (delta->lsn_end > floor)
			found = visit(files, view, delta, key, lowest, *ceiling, history);
		*ceiling = lowest;
	}
	return found;
}

/* Collect the rows of a key with floor <= their LSN <= lsn, from the newest one down to a base; of ancestors if it is "inherited". */
Found
snapshot_search(Snapshot *snapshot, FileReader *files, Key key, bool inherited, uint64_t floor, uint64_t lsn, History *history)
{
	uint64_t	ceiling = lsn + 1,
				levels = inherited ? snapshot->levels : 1;
	Found		found = FOUND_NO_BASE;

	history->count = 0;
	history->bytes = 0;
	history->era = snapshot->views[0]->era;
	history->later_rows = 0;
	for (uint32_t level = 0; level < levels && found == FOUND_NO_BASE && ceiling > floor; level++)
	{
		const View *view = snapshot->views[level];
		uint32_t	before = history->count;
		uint64_t	last_lsn = ceiling - 1;

		for (uint64_t i = 0; i < view->memory_count && found == FOUND_NO_BASE; i++)
			if (memory_index_start(view->memory[i]) < ceiling)
			{
				found = memory_index_collect(view->memory[i], key, floor, ceiling, history);
				ceiling = memory_index_start(view->memory[i]);
			}
		if (found == FOUND_NO_BASE)
			found = search_files(files, view, key, floor, &ceiling, history);
		if (view->era != history->era && history->count > before && history->rows[before].kind != KIND_IMAGE)
		{
			history->era = view->era;
			history->era_last_lsn = last_lsn;
			history->later_rows = before;
		}
		ceiling = MIN(ceiling, view->ancestor_lsn + 1);
	}
	if (found == FOUND_NO_BASE && ceiling > floor && inherited && snapshot->has_more)
	{
		snapshot->needs_more = true;
		return FOUND_FAILURE;
	}
	INVARIANT(history->count == 0 || (history->rows[0].lsn <= lsn && history->rows[history->count - 1].lsn >= floor));
	return found;
}
