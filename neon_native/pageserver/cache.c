#include "cache.h"

#include <pthread.h>
#include <string.h>

#define SHARDS 8				/* each has its own lock, and an equal part of the capacity */
#define BYTES_PER_BUCKET 4096

typedef struct Shard
{
	pthread_mutex_t lock;
	CacheEntry **buckets;
	CacheEntry *newest;
	CacheEntry *oldest;
	CacheStatistics statistics;
} Shard;

struct Cache
{
	uint64_t	shard_bytes;
	uint64_t	shard_buckets;
	Shard		shards[SHARDS];
};

Cache *
cache_new(uint64_t capacity_bytes)
{
	uint64_t	buckets = capacity_bytes / SHARDS / BYTES_PER_BUCKET + 1;
	Cache	   *cache = calloc(1, sizeof(Cache) + SHARDS * buckets * sizeof(CacheEntry *));

	if (cache == NULL)
		return NULL;
	cache->shard_bytes = capacity_bytes / SHARDS;
	cache->shard_buckets = buckets;
	for (int i = 0; i < SHARDS; i++)
	{
		pthread_mutex_init(&cache->shards[i].lock, NULL);
		cache->shards[i].buckets = (CacheEntry **) (cache + 1) + i * buckets;
	}
	return cache;
}

void
cache_free(Cache *cache)
{
	for (int i = 0; i < SHARDS; i++)
	{
		for (CacheEntry *entry = cache->shards[i].newest, *older; entry != NULL; entry = older)
		{
			older = entry->older;
			cache_release(entry);
		}
		pthread_mutex_destroy(&cache->shards[i].lock);
	}
	free(cache);
}

void
cache_add_statistics(Cache *cache, CacheStatistics *sum)
{
	for (Shard *shard = cache->shards; shard < cache->shards + SHARDS; shard++)
	{
		pthread_mutex_lock(&shard->lock);
		sum->bytes += shard->statistics.bytes;
		sum->hits += shard->statistics.hits;
		sum->misses += shard->statistics.misses;
		pthread_mutex_unlock(&shard->lock);
	}
}

static uint64_t
hash_of(uint64_t owner, Key key)
{
	return hash_key(key ^ make_key(owner * UINT64_C(0xD6E8FEB86659FD93), 0));
}

static Shard *
lock_shard(Cache *cache, uint64_t owner, Key key)
{
	Shard	   *shard = &cache->shards[hash_of(owner, key) % SHARDS];

	pthread_mutex_lock(&shard->lock);
	return shard;
}

/* The pointer to the entry, or the NULL at the end of its bucket. */
static CacheEntry **
link_to(const Cache *cache, Shard *shard, uint64_t owner, Key key)
{
	CacheEntry **link = &shard->buckets[hash_of(owner, key) / SHARDS % cache->shard_buckets];

	while (*link != NULL && ((*link)->key != key || (*link)->owner != owner))
		link = &(*link)->next;
	return link;
}

static void
unlist(Shard *shard, CacheEntry *entry)
{
	*(entry->newer ? &entry->newer->older : &shard->newest) = entry->older;
	*(entry->older ? &entry->older->newer : &shard->oldest) = entry->newer;
}

/* Make it the newest entry, and hold it once more. */
static void
list_and_hold(Shard *shard, CacheEntry *entry)
{
	uint32_t	holders;

	entry->newer = NULL;
	entry->older = shard->newest;
	*(shard->newest ? &shard->newest->newer : &shard->oldest) = entry;
	shard->newest = entry;
	holders = __atomic_add_fetch(&entry->holders, 1, __ATOMIC_RELAXED);
	INVARIANT(holders > 1);		/* the cache or the caller had it: it was not freed */
}

static void
drop(Shard *shard, CacheEntry **link)
{
	CacheEntry *entry = *link;

	ASSERT(shard->statistics.bytes >= sizeof(CacheEntry) + entry->size);
	*link = entry->next;
	unlist(shard, entry);
	shard->statistics.bytes -= sizeof(CacheEntry) + entry->size;
	cache_release(entry);
}

CacheEntry *
cache_get(Cache *cache, uint64_t owner, Key key)
{
	Shard	   *shard = lock_shard(cache, owner, key);
	CacheEntry *entry = *link_to(cache, shard, owner, key);

	if (entry == NULL)
		shard->statistics.misses++;
	else
	{
		shard->statistics.hits++;
		unlist(shard, entry);
		list_and_hold(shard, entry);
	}
	pthread_mutex_unlock(&shard->lock);
	return entry;
}

CacheEntry *
cache_entry_new(uint64_t owner, Key key, uint32_t size)
{
	CacheEntry *entry = malloc(sizeof(CacheEntry) + size);

	if (entry != NULL)
		*entry = (CacheEntry) {.key = key,.owner = owner,.holders = 1,.size = size};
	return entry;
}

/* Add a new entry, in place of one with the same key.  The caller still holds it. */
void
cache_put(Cache *cache, CacheEntry *entry)
{
	uint64_t	bytes = sizeof(CacheEntry) + entry->size;
	Shard	   *shard;
	CacheEntry **link;

	ASSERT(entry->holders == 1);	/* no other thread has it yet */
	if (bytes > cache->shard_bytes)
		return;
	shard = lock_shard(cache, entry->owner, entry->key);
	link = link_to(cache, shard, entry->owner, entry->key);
	if (*link != NULL)
		drop(shard, link);
	entry->next = *link;
	*link = entry;
	list_and_hold(shard, entry);
	shard->statistics.bytes += bytes;
	while (shard->statistics.bytes > cache->shard_bytes)
		drop(shard, link_to(cache, shard, shard->oldest->owner, shard->oldest->key));
	pthread_mutex_unlock(&shard->lock);
}

void
cache_release(CacheEntry *entry)
{
	if (entry != NULL && __atomic_sub_fetch(&entry->holders, 1, __ATOMIC_ACQ_REL) == 0)
		free(entry);
}
