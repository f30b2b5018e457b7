/*
 * A hash table names the newest row of each key, and each row names the next older one.  Rows are numbered from 1; 0 is none.
 *
 * Invariant: an index that could not get memory for a row fails every search from then on.
 */
#include "memory_index.h"

#include <pthread.h>

#define FIRST_SLOTS 256
#define ROWS_AHEAD 8
#define ROWS_MAX (UINT32_C(1) << 30)

/* With part of the hash in the slot, probing and growing do not touch the columns. */
typedef struct Slot
{
	uint32_t	hash;
	uint32_t	newest;
} Slot;

struct MemoryIndex
{
	pthread_rwlock_t lock;
	uint64_t	start_lsn;
	MemoryColumns columns;
	Slot	   *slots;
	uint32_t   *older;
	uint32_t	slot_count;		/* a power of two */
	uint32_t	keys;
	uint32_t	rows;
	uint32_t	row_capacity;
	bool		incomplete;
};

MemoryIndex *
memory_index_new(uint64_t start_lsn)
{
	MemoryIndex *index = calloc(1, sizeof(MemoryIndex));
	pthread_rwlockattr_t attributes;

	if (index == NULL)
		return NULL;
	index->start_lsn = start_lsn;
	/* the writer is the event loop, which readers must not starve */
	pthread_rwlockattr_init(&attributes);
	pthread_rwlockattr_setkind_np(&attributes, PTHREAD_RWLOCK_PREFER_WRITER_NONRECURSIVE_NP);
	pthread_rwlock_init(&index->lock, &attributes);
	pthread_rwlockattr_destroy(&attributes);
	return index;
}

void
memory_index_free(MemoryIndex *index)
{
	pthread_rwlock_destroy(&index->lock);
	free(index->slots);
	free(index->older);
	free(index);
}

uint64_t
memory_index_start(const MemoryIndex *index)
{
	return index->start_lsn;
}

static Key
key_of(const MemoryIndex *index, uint32_t row)
{
	return make_key(index->columns.key_hi[row - 1], index->columns.key_lo[row - 1]);
}

/* The slot of the key, or the empty one that it would get. */
static Slot *
slot_of(const MemoryIndex *index, Key key, uint32_t hash)
{
	for (uint32_t at = hash;; at++)
	{
		Slot	   *slot = &index->slots[at & (index->slot_count - 1)];

		if (slot->newest == 0 || (slot->hash == hash && key_of(index, slot->newest) == key))
			return slot;
	}
}

static bool
grow_slots(MemoryIndex *index)
{
	uint32_t	count = index->slot_count ? 2 * index->slot_count : FIRST_SLOTS;
	Slot	   *slots = calloc(count, sizeof(Slot));

	if (slots == NULL)
		return false;
	for (uint32_t i = 0; i < index->slot_count; i++)
		if (index->slots[i].newest != 0)
		{
			uint32_t	at = index->slots[i].hash;

			while (slots[at & (count - 1)].newest != 0)
				at++;
			slots[at & (count - 1)] = index->slots[i];
		}
	free(index->slots);
	index->slots = slots;
	index->slot_count = count;
	return true;
}

/* Random keys miss the processor's cache: first at their slot, then at the row that it names.  GCC drops a call that only prefetches. */
static inline __attribute__((always_inline)) void
prefetch_after(const MemoryIndex *index, uint32_t row, uint64_t rows)
{
	uint32_t	mask = index->slot_count - 1,
				newest;

	if (row + 2 * ROWS_AHEAD > rows)
		return;
	__builtin_prefetch(&index->slots[hash_key(key_of(index, row + 2 * ROWS_AHEAD)) & mask]);
	newest = index->slots[hash_key(key_of(index, row + ROWS_AHEAD)) & mask].newest;
	if (newest != 0)
	{
		__builtin_prefetch(&index->columns.key_hi[newest - 1]);
		__builtin_prefetch(&index->columns.key_lo[newest - 1]);
		__builtin_prefetch(&index->columns.lsn[newest - 1]);
	}
}

static bool
add_rows(MemoryIndex *index, uint64_t rows)
{
	const uint64_t *lsn = index->columns.lsn;

	if (rows > ROWS_MAX)
		return false;
	if (rows > index->row_capacity)
	{
		uint32_t   *older = realloc(index->older, 2 * rows * sizeof(uint32_t));

		if (older == NULL)
			return false;
		index->older = older;
		index->row_capacity = (uint32_t) (2 * rows);
	}
	while (index->rows < rows)
	{
		uint32_t	row = ++index->rows;
		Key			key = key_of(index, row);
		uint32_t	hash = (uint32_t) hash_key(key);
		Slot	   *slot;
		uint32_t   *link;

		INVARIANT(lsn[row - 1] >= index->start_lsn);	/* or a search would pass the row by */
		if (index->keys >= index->slot_count / 2 && !grow_slots(index))
			return false;
		prefetch_after(index, row, rows);
		slot = slot_of(index, key, hash);
		slot->hash = hash;
		index->keys += slot->newest == 0;
		/* a batch need not be in LSN order; of rows with one LSN, the later one is the newer */
		for (link = &slot->newest; *link != 0 && lsn[*link - 1] > lsn[row - 1];)
			link = &index->older[*link - 1];
		index->older[row - 1] = *link;
		*link = row;
	}
	return true;
}

/* The layer has this many rows now, in these arrays. */
void
memory_index_extend(MemoryIndex *index, const MemoryColumns *columns, uint64_t rows)
{
	pthread_rwlock_wrlock(&index->lock);
	INVARIANT(rows >= index->rows);
	index->columns = *columns;
	index->incomplete = index->incomplete || !add_rows(index, rows);
	pthread_rwlock_unlock(&index->lock);
}

/* Add the key's rows with floor <= lsn < ceiling to the history, down to a base. */
Found
memory_index_collect(MemoryIndex *index, Key key, uint64_t floor, uint64_t ceiling, History *history)
{
	const MemoryColumns *columns = &index->columns;
	Found		found;
	uint32_t	row = 0;

	pthread_rwlock_rdlock(&index->lock);
	found = index->incomplete ? FOUND_FAILURE : FOUND_NO_BASE;
	if (!index->incomplete && index->rows > 0)
		row = slot_of(index, key, (uint32_t) hash_key(key))->newest;
	for (; row != 0 && found == FOUND_NO_BASE && columns->lsn[row - 1] >= floor; row = index->older[row - 1])
		if (columns->lsn[row - 1] < ceiling)
		{
			uint64_t	position = columns->position[row - 1];
			Row			value = {NULL, columns->segments[position >> 32] + (uint32_t) position, columns->lsn[row - 1],
			columns->length[row - 1], columns->kind[row - 1]};

			found = history_add(history, value);
		}
	pthread_rwlock_unlock(&index->lock);
	return found;
}
