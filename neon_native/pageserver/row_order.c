/*
 * Order and deduplicate the rows of a layer.
 *
 * Most keys have many rows, and those arrive in LSN order.  So only the distinct
 * keys are compared; the rows are hashed and counted.
 */
#include "rows.h"

#include <stdlib.h>

typedef struct Distinct
{
	uint64_t	high;
	uint64_t	low;
	int64_t		number;
} Distinct;

#define COMPARE(a, b) (((a) > (b)) - ((a) < (b)))

/* Open addressing.  It grows with the distinct pairs, which mostly fit the CPU's cache when the rows do not. */
typedef struct Pairs
{
	const uint64_t *high;
	const uint64_t *low;
	int64_t    *first;
	size_t		found;
	size_t		slots;
	uint32_t   *table;			/* a pair's number plus one */
} Pairs;

/* The slot of this row's pair, or the empty one where it belongs. */
static inline uint32_t *
slot_of_row(const Pairs *pairs, size_t row)
{
	uint64_t	high = pairs->high[row],
				low = pairs->low[row],
				hash = low * UINT64_C(0x9E3779B97F4A7C15) ^ high * UINT64_C(0xC2B2AE3D27D4EB4F);

	for (size_t at = (size_t) (((hash ^ hash >> 29) * UINT64_C(0xBF58476D1CE4E5B9)) >> 31);; at++)
	{
		uint32_t   *slot = &pairs->table[at & (pairs->slots - 1)];

		if (*slot == 0 || (pairs->low[pairs->first[*slot - 1]] == low && pairs->high[pairs->first[*slot - 1]] == high))
			return slot;
	}
}

static bool
grow(Pairs *pairs)
{
	free(pairs->table);
	pairs->slots = pairs->slots ? 4 * pairs->slots : 1024;
	if ((pairs->table = calloc(pairs->slots, sizeof(uint32_t))) == NULL)
		return false;
	for (size_t n = 0; n < pairs->found; n++)
		*slot_of_row(pairs, (size_t) pairs->first[n]) = (uint32_t) n + 1;
	return true;
}

/*
 * Number the distinct pairs in the order in which they first occur; first[n] is
 * the first row of pair n.  Returns how many there are, or -1 without memory.
 */
int64_t
neon_number_pairs(const uint64_t *high, const uint64_t *low, size_t count, int64_t *number, int64_t *first)
{
	Pairs		pairs = {.high = high,.low = low,.first = first};

	if (count >= UINT32_MAX)
		return -1;
	for (size_t row = 0; row < count; row++)
	{
		uint32_t   *slot;

		if (row > 0 && low[row] == low[row - 1] && high[row] == high[row - 1])
		{
			number[row] = number[row - 1];
			continue;
		}
		if (2 * pairs.found >= pairs.slots && !grow(&pairs))
			return -1;
		slot = slot_of_row(&pairs, row);
		if (*slot == 0)
		{
			first[pairs.found++] = (int64_t) row;
			*slot = (uint32_t) pairs.found;
		}
		number[row] = *slot - 1;
	}
	free(pairs.table);
	return (int64_t) pairs.found;
}

static int
compare_keys(const void *left, const void *right)
{
	const Distinct *a = left,
			   *b = right;

	return a->high != b->high ? COMPARE(a->high, b->high) : COMPARE(a->low, b->low);
}

static int
compare_lsns(const void *left, const void *right, void *column)
{
	const uint64_t *lsn = column;
	int64_t		a = *(const int64_t *) left,
				b = *(const int64_t *) right;

	return lsn[a] != lsn[b] ? COMPARE(lsn[a], lsn[b]) : COMPARE(a, b);
}

static void
sort_by_lsn(int64_t *rows, size_t count, const uint64_t *lsn)
{
	for (size_t i = 1; i < count; i++)
		if (lsn[rows[i]] < lsn[rows[i - 1]])
		{
			qsort_r(rows, count, sizeof(int64_t), compare_lsns, (void *) lsn);
			return;
		}
}

/* The row numbers by key, then LSN, then number.  False without memory. */
bool
neon_order_rows(const uint64_t *high, const uint64_t *low, const uint64_t *lsn, size_t count, int64_t *order)
{
	int64_t    *number = malloc((count + 1) * sizeof(int64_t));
	int64_t		found = number ? neon_number_pairs(high, low, count, number, order) : -1;
	Distinct   *keys = found >= 0 ? malloc((size_t) (found + 1) * sizeof(Distinct)) : NULL;
	size_t	   *next = keys ? calloc((size_t) found + 1, sizeof(size_t)) : NULL;	/* where a key's next row goes */
	bool		has_memory = next != NULL;

	if (has_memory)
	{
		size_t		start = 0;

		for (int64_t n = 0; n < found; n++)
			keys[n] = (Distinct) {high[order[n]], low[order[n]], n};
		qsort(keys, (size_t) found, sizeof(Distinct), compare_keys);
		for (size_t row = 0; row < count; row++)
			next[number[row]]++;
		for (int64_t n = 0; n < found; n++)
		{
			size_t		rows = next[keys[n].number];

			next[keys[n].number] = start;
			start += rows;
		}
		for (size_t row = 0; row < count; row++)
			order[next[number[row]]++] = (int64_t) row;
		start = 0;
		for (int64_t n = 0; n < found; start = next[keys[n++].number])
			sort_by_lsn(order + start, next[keys[n].number] - start, lsn);
	}
	free(number);
	free(keys);
	free(next);
	return has_memory;
}
