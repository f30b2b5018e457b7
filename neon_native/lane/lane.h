/*
 * Lanes: the messages that a commit waits for, handled while the event loop waits, without a step of Python.
 *
 * A lane is one connection for which C code handles the messages that need nothing but the state in the lane's structure.  All
 * other messages it leaves to Python, byte for byte.  Invariant: Python and lanes never run at the same time.  Before the wait
 * Python copies its state into the structure and sets `granted`; after the wait it collects the results of each lane that is
 * listed by lane_loop_touched(), before any other Python code runs.
 *
 * All structures of this file are mirrored in Python with ctypes, which tests/unit/test_c_declarations.py has the compiler check.
 * lane_layout() lets Python refuse a library of another version.
 */
#ifndef NEON_LANE_H
#define NEON_LANE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "invariant.h"
#include "network_order.h"

typedef struct Lane Lane;
typedef struct LaneLoop LaneLoop;

typedef enum LaneResult
{
	LANE_TOOK = 0,				/* nothing is left but a message that is not here in full */
	LANE_LEAVES = 1				/* the next message is Python's, or the connection has ended */
} LaneResult;

struct Lane
{
	LaneResult	(*readable) (Lane *lane);	/* bytes are there to be received */
	void		(*due) (Lane *lane, int64_t now_ns);	/* due_ns has come; it may be set anew.  Called without a grant, too */
	LaneLoop   *loop;			/* NULL: not attached */
	uint8_t    *buffer;			/* what was received and not taken */
	uint64_t	size;
	uint64_t	filled;
	int64_t		due_ns;			/* CLOCK_MONOTONIC; 0: never */
	uint64_t	received;		/* bytes, since Python collected the results */
	uint64_t	sent;
	int32_t		fd;
	uint32_t	granted;		/* Python has copied its state here: the lane may run */
	uint32_t	touched;		/* the state has changed since, or something is due: the loop lists the lane */
	uint32_t	needs_python;	/* the wait must end, for there is something that only Python can do */
	uint32_t	leftover;		/* Python must handle the bytes in the buffer before it receives any more */
	uint32_t	syncs;			/* "readable" waits for a disk, and may run on another thread beside other such lanes */
};

typedef struct LaneEvent
{
	int32_t		fd;
	uint32_t	events;			/* as epoll's */
} LaneEvent;

/* the event loop's side, loop.c */
extern LaneLoop *lane_loop_new(int epoll_fd);
extern void lane_loop_free(LaneLoop *loop);
extern int	lane_loop_watch(LaneLoop *loop, int fd, uint32_t events);
extern int	lane_loop_attach(LaneLoop *loop, Lane *lane);
extern void lane_loop_detach(LaneLoop *loop, Lane *lane);
extern int	lane_loop_wait(LaneLoop *loop, int64_t timeout_ns, LaneEvent *found, int most);
extern int	lane_loop_touched(LaneLoop *loop, Lane **touched, int most);

/* for lanes */
extern int64_t lane_now_ns(void);
extern void lane_touch(Lane *lane);
extern bool lane_sends_directly(const Lane *lane);
extern bool lane_receive(Lane *lane);
extern void lane_drop(Lane *lane, size_t taken);
extern size_t lane_send(Lane *lane, const void *head, size_t head_bytes, const void *data, size_t data_bytes,
						const void *more, size_t more_bytes);

extern const uint32_t *lane_layout(void);

/* Of two times the first; 0 is never. */
static inline int64_t
lane_earlier(int64_t one_ns, int64_t other_ns)
{
	return one_ns == 0 || (other_ns != 0 && other_ns < one_ns) ? other_ns : one_ns;
}

#endif
