/*
 * Epoch-based reclamation: threads read memory that Python owns, and Python keeps what it has replaced until no thread can have it.
 *
 * A thread follows published pointers only between epoch_enter() and epoch_leave().  See layers/published.py.
 */
#ifndef NEON_EPOCHS_H
#define NEON_EPOCHS_H

#include <stdint.h>

#define PUBLISHED(place) __atomic_load_n(&(place), __ATOMIC_SEQ_CST)

typedef struct EpochMember
{
	struct EpochMember *next;
	uint64_t	entered;		/* the epoch; 0 while outside */
} EpochMember;

extern void epoch_join(EpochMember *member);
extern void epoch_resign(EpochMember *member);
extern void epoch_enter(EpochMember *member);
extern void epoch_leave(EpochMember *member);

extern uint64_t epoch_publish(uint64_t *place, uint64_t value);
extern uint64_t epoch_oldest(void);

#endif
