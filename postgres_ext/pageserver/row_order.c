/*
 * Order and deduplicate the rows of a layer.
 *
 * Most keys have many rows, and those arrive in LSN order.  So only the distinct
 * keys are compared; the rows are hashed and counted.
 */
#include "waldec.h"

#include <stdlib.h>

typedef struct Distinct
{
	uint64_t	high;
	uint64_t	low;
	int64_t		number;
} Distinct;

#define COMPARE(a, b) (((a) > (b)) - ((a) < (b)))

/*
 * Number the distinct pairs in the order in which they first occur; first[n] is
 * the first row of pair n.  Returns how many there are, or -1 without memory.
 */
int64_t
neon_number_pairs(const uint64_t *high, const uint64_t *low, size_t count, int64_t *number, int64_t *first)
{
	size_t		slots = 16;
	uint32_t   *table;			/* a pair's number plus one */
	int64_t		found = 0;

	while (slots < 2 * count)
		slots *= 2;
	if (count >= UINT32_MAX || (table = calloc(slots, sizeof(uint32_t))) == NULL)
		return -1;
	for (size_t row = 0; row < count; row++)
	{
		uint64_t	hash = low[row] * UINT64_C(0x9E3779B97F4A7C15) ^ high[row] * UINT64_C(0xC2B2AE3D27D4EB4F);
		size_t		slot = (size_t) (((hash ^ hash >> 29) * UINT64_C(0xBF58476D1CE4E5B9)) >> 31) & (slots - 1);

		while (table[slot] != 0 && (low[first[table[slot] - 1]] != low[row] || high[first[table[slot] - 1]] != high[row]))
			slot = (slot + 1) & (slots - 1);
		if (table[slot] == 0)
		{
			first[found++] = (int64_t) row;
			table[slot] = (uint32_t) found;
		}
		number[row] = table[slot] - 1;
	}
	free(table);
	return found;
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
