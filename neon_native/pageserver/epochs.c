#include "epochs.h"

#include <pthread.h>
#include <stddef.h>

#include "invariant.h"

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static EpochMember *members;
static uint64_t epoch = 1;

void
epoch_join(EpochMember *member)
{
	member->entered = 0;
	pthread_mutex_lock(&lock);
	member->next = members;
	members = member;
	pthread_mutex_unlock(&lock);
}

void
epoch_resign(EpochMember *member)
{
	EpochMember **link = &members;

	INVARIANT(member->entered == 0);
	pthread_mutex_lock(&lock);
	while (*link != member)
		link = &(*link)->next;
	*link = member->next;
	pthread_mutex_unlock(&lock);
}

void
epoch_enter(EpochMember *member)
{
	INVARIANT(member->entered == 0);	/* a newer epoch would let Python free what this thread still has */
	__atomic_store_n(&member->entered, PUBLISHED(epoch), __ATOMIC_SEQ_CST);
}

void
epoch_leave(EpochMember *member)
{
	INVARIANT(member->entered != 0);
	__atomic_store_n(&member->entered, 0, __ATOMIC_RELEASE);
}

/* Replace a value.  The old one may be freed once epoch_oldest() has reached the result. */
uint64_t
epoch_publish(uint64_t *place, uint64_t value)
{
	__atomic_store_n(place, value, __ATOMIC_SEQ_CST);
	return __atomic_add_fetch(&epoch, 1, __ATOMIC_SEQ_CST);
}

uint64_t
epoch_oldest(void)
{
	uint64_t	oldest = PUBLISHED(epoch);

	pthread_mutex_lock(&lock);
	for (EpochMember *member = members; member != NULL; member = member->next)
	{
		uint64_t	entered = PUBLISHED(member->entered);

		if (entered != 0 && entered < oldest)
			oldest = entered;
	}
	pthread_mutex_unlock(&lock);
	return oldest;
}
