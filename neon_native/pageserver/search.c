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
	for (snapshot->levels = 0; level != NULL; snapshot->levels++)
	{
		const View *view = PUBLISHED(level->view);

		if (view == NULL || snapshot->levels == LEVELS_MAX)
			return false;
		views[snapshot->levels] = view;
		level = view->ancestor;
		if (level != NULL && PUBLISHED(level->last_record_lsn) < view->ancestor_lsn)
			return false;
	}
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
		view++;
	if (lsn >= (*view)->cutoff_lsn)
		return true;
	for (uint64_t i = 0; i < (*view)->leased_count; i++)
		if ((*view)->leased_lsns[i] == lsn)
			return true;
	return false;
}

/* The newest layer of a list that begins below the ceiling. */
static const LayerEntry *
newest_below(const View *view, uint64_t list, uint64_t ceiling)
{
	uint64_t	low = view->starts[list];

	for (uint64_t high = view->starts[list + 1]; low < high;)
	{
		uint64_t	middle = low + (high - low) / 2;

		if (view->entries[middle].lsn_start < ceiling)
			low = middle + 1;
		else
			high = middle;
	}
	return low > view->starts[list] ? &view->entries[low - 1] : NULL;
}

static Found
visit(FileReader *files, LayerSlot *slot, Key key, uint64_t floor, uint64_t ceiling, History *history)
{
	const LayerFile *file = PUBLISHED(slot->file);
	uint32_t	before = history->count;
	Found		found;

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
		__atomic_add_fetch(&slot->records, history->count - before, __ATOMIC_RELAXED);
	return found;
}

/* Search the layer files of one view, as _Interval.choose() in layer_map.py picks them, and lower the ceiling. */
static Found
search_files(FileReader *files, const View *view, Key key, uint64_t floor, uint64_t *ceiling, History *history)
{
	uint64_t	interval = keys_up_to(view->edges, (uint32_t) view->edge_count, key);
	Found		found = FOUND_NO_BASE;

	while (found == FOUND_NO_BASE && *ceiling > floor)
	{
		const LayerEntry *delta = newest_below(view, 2 * interval, *ceiling),
				   *image = newest_below(view, 2 * interval + 1, *ceiling);
		uint64_t	above_image = image ? image->lsn_start + 1 : 0,
					lowest;

		if (image != NULL && (delta == NULL || above_image >= MIN(delta->lsn_end, *ceiling)))
		{
			if (image->lsn_start < floor)
			{
				*ceiling = floor;
				break;
			}
			found = visit(files, image->slot, key, image->lsn_start, *ceiling, history);
			/* what an image of the range does not have does not exist */
			return found != FOUND_NO_BASE ? found : history_add(history, (Row) {.lsn = image->lsn_start,.kind = KIND_TOMBSTONE});
		}
		if (delta == NULL)
			break;
		lowest = MAX(floor, MAX(delta->lsn_start, above_image));
		INVARIANT(lowest < *ceiling);
		if (delta->lsn_end > floor)
			found = visit(files, delta->slot, key, lowest, *ceiling, history);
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
