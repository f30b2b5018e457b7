/*
 * A bounded cache that threads share, least recently used first out.  An entry never changes once it is in the cache, and lives
 * as long as a thread holds it.
 */
#ifndef NEON_CACHE_H
#define NEON_CACHE_H

#include "history.h"

typedef struct Cache Cache;

typedef struct CacheEntry
{
	Key			key;
	uint64_t	owner;			/* the number of a file or a timeline */
	struct CacheEntry *next;	/* of the same bucket */
	struct CacheEntry *newer;
	struct CacheEntry *older;
	uint64_t	first_lsn;		/* a reconstructed value is right from here ... */
	uint64_t	last_lsn;		/* ... to here */
	uint32_t	holders;
	uint32_t	size;
	_Alignas(8) uint8_t data[];
} CacheEntry;

typedef struct CacheStatistics
{
	uint64_t	bytes;
	uint64_t	hits;
	uint64_t	misses;
} CacheStatistics;

extern Cache *cache_new(uint64_t capacity_bytes);
extern void cache_free(Cache *cache);
extern void cache_add_statistics(Cache *cache, CacheStatistics *sum);

/* The caller holds what these two return, until cache_release(). */
extern CacheEntry *cache_get(Cache *cache, uint64_t owner, Key key);
extern CacheEntry *cache_entry_new(uint64_t owner, Key key, uint32_t size);
extern void cache_put(Cache *cache, CacheEntry *entry);
extern void cache_release(CacheEntry *entry);

#endif
