/*
 * What the proxy does with a session once it has begun: bytes are copied between a client and a compute, by a thread of its own.
 *
 * Invariants: bytes keep their order.  Nothing more is read from a side while the other has yet to take what was read before.
 * When one side ends, what is under way in both directions is still delivered, for as long as the linger time at most; then the
 * session is listed as ended.  Channels stay the caller's, who may use them again after that, and not before.  (An end is seen when all
 * that came before it has been read: who takes nothing keeps his session, as without a proxy.)
 *
 * A kept session (kept.c) is listed as soon as its backend has left, with the client's channel intact.
 *
 * Whoever wants to end a session calls shutdown() for both sockets, from any thread: it looks as if both sides had ended.
 */
#include <errno.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <time.h>
#include <unistd.h>

#include "relay.h"

#define MOST_EVENTS 256

typedef struct Session Session;

typedef struct Side
{
	Session    *session;
	Channel    *channel;
	uint32_t	events;			/* what is waited for */
	bool		reads;
} Side;

struct Session
{
	Side		sides[2];		/* the client, and the compute */
	Kept	   *kept;			/* or NULL */
	uint64_t	id;
	bool		ending;			/* one side has ended, so neither is read any more */
	bool		over;
	int64_t		deadline_ms;	/* of an ending session */
	Session    *previous;		/* among those that are ending, the earliest deadline first */
	Session    *next;			/* there, or in another of the copier's lists */
};

struct Copier
{
	int			epoll_fd;
	int			wake_fd;		/* there are new sessions, or it is time to stop */
	int			ended_fd;		/* there are ended sessions */
	int			linger_ms;
	Session    *first_ending;	/* the thread's alone, as all that is in the sessions that it has */
	Session    *last_ending;
	Session    *over;			/* since the last exchange(): events that are being handled may still name them */
	int			sessions;
	pthread_mutex_t lock;		/* for the next three */
	Session    *added;
	Session    *ended;
	bool		stop;
	char		buffer[CHANNEL_BUFFER_BYTES];
};

static int64_t
now_ms(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return now.tv_sec * INT64_C(1000) + now.tv_nsec / 1000000;
}

/* NULL with errno. */
Copier *
copier_new(int linger_ms)
{
	Copier	   *copier = calloc(1, sizeof(Copier));
	struct epoll_event event = {.events = EPOLLIN, .data.ptr = NULL};

	if (copier == NULL)
		return NULL;
	copier->linger_ms = linger_ms;
	copier->epoll_fd = epoll_create1(EPOLL_CLOEXEC);
	copier->wake_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
	copier->ended_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
	pthread_mutex_init(&copier->lock, NULL);
	if (copier->epoll_fd < 0 || copier->wake_fd < 0 || copier->ended_fd < 0 ||
		epoll_ctl(copier->epoll_fd, EPOLL_CTL_ADD, copier->wake_fd, &event) != 0)
	{
		int			reason = errno;

		copier_free(copier);
		errno = reason;
		return NULL;
	}
	return copier;
}

/* Readable when copier_next_ended() has something to say. */
int
copier_ended_fd(const Copier *copier)
{
	return copier->ended_fd;
}

static void
notify(int fd)
{
	/* it fails only when the counter is full, and then the other thread has been told */
	while (eventfd_write(fd, 1) != 0 && errno == EINTR)
		;
}

/* Copy between these channels until copier_next_ended() names the session.  -1 with errno. */
int
copier_add(Copier *copier, uint64_t id, Channel *client, Channel *compute, Kept *kept)
{
	Session    *session = calloc(1, sizeof(Session));

	if (session == NULL)
		return -1;
	session->id = id;
	session->sides[0] = (Side) {.session = session, .channel = client};
	session->sides[1] = (Side) {.session = session, .channel = compute};
	session->kept = kept;
	pthread_mutex_lock(&copier->lock);
	session->next = copier->added;
	copier->added = session;
	pthread_mutex_unlock(&copier->lock);
	notify(copier->wake_fd);
	return 0;
}

/* Forget one session that has ended; false when there is none. */
int
copier_next_ended(Copier *copier, uint64_t *id)
{
	Session    *session;
	eventfd_t	told;

	pthread_mutex_lock(&copier->lock);
	session = copier->ended;
	if (session != NULL)
		copier->ended = session->next;
	else
		(void) eventfd_read(copier->ended_fd, &told);	/* with the lock, so that no news is lost */
	pthread_mutex_unlock(&copier->lock);
	if (session == NULL)
		return 0;
	*id = session->id;
	free(session);
	return 1;
}

static void
finish(Copier *copier, Session *session)
{
	for (int i = 0; i < 2; i++)
	{
		Side	   *side = &session->sides[i];

		if (side->events != 0)
			epoll_ctl(copier->epoll_fd, EPOLL_CTL_DEL, side->channel->fd, NULL);
	}
	if (session->ending)
	{
		*(session->previous ? &session->previous->next : &copier->first_ending) = session->next;
		*(session->next ? &session->next->previous : &copier->last_ending) = session->previous;
	}
	session->over = true;
	session->next = copier->over;
	copier->over = session;
}

/* A descriptor that nothing is waited for must leave the set: epoll reports a broken connection again and again. */
static bool
wait_for(Copier *copier, Side *side, uint32_t events)
{
	struct epoll_event event = {.events = events, .data.ptr = side};
	int			change = events == 0 ? EPOLL_CTL_DEL : side->events == 0 ? EPOLL_CTL_ADD : EPOLL_CTL_MOD;

	if (events == side->events)
		return true;
	if (epoll_ctl(copier->epoll_fd, change, side->channel->fd, &event) != 0)
		return false;
	side->events = events;
	return true;
}

static uint32_t
event_to_read(const Side *side)
{
	return side->channel->read_waits ? EPOLLOUT : EPOLLIN;
}

/* Wait for what the session's state allows next, which may be nothing any more. */
static void
go_on(Copier *copier, Session *session)
{
	Side	   *client = &session->sides[0],
			   *compute = &session->sides[1];
	uint32_t	to_client = client->channel->unsent.data ? EPOLLOUT : 0,
				to_compute = compute->channel->unsent.data ? EPOLLOUT : 0;
	bool		is_over = session->ending && !to_client && !to_compute;

	client->reads = !session->ending && !to_compute;
	compute->reads = !session->ending && !to_client;
	if (session->kept != NULL && !session->ending)
	{
		is_over = kept_has_left(session->kept, compute->channel);
		if (kept_is_leaving(session->kept)) /* its compute waits to stop, so the echo must not wait for a slow client */
			client->reads = false, compute->reads = true, to_compute = 0;
	}
	if (is_over || !wait_for(copier, client, to_client | (client->reads ? event_to_read(client) : 0)) ||
		!wait_for(copier, compute, to_compute | (compute->reads ? event_to_read(compute) : 0)))
		finish(copier, session);
}

static void
begin_to_end(Copier *copier, Session *session)
{
	session->ending = true;
	session->deadline_ms = now_ms() + copier->linger_ms;
	session->previous = copier->last_ending;
	*(copier->last_ending ? &copier->last_ending->next : &copier->first_ending) = session;
	copier->last_ending = session;
}

static void
receive(Copier *copier, Side *from, Side *to)
{
	Session    *session = from->session;
	bool		has_marks = session->kept != NULL && from == &session->sides[1];
	size_t		length = channel_read_batch(from->channel, copier->buffer);
	bool		has_gap;

	if (has_marks)
		length = kept_filter(session->kept, copier->buffer, length);
	else if (session->kept != NULL)
		kept_note_client(session->kept, copier->buffer, length);
	has_gap = !channel_write(to->channel, copier->buffer, length);
	if (has_gap && session->kept != NULL)
		session->kept->is_corrupt = true;
	if (has_gap || (from->channel->at_end && !has_marks))
		begin_to_end(copier, session);
}

static void
handle(Copier *copier, Side *side, uint32_t events)
{
	Session    *session = side->session;
	Side	   *other = &session->sides[side == &session->sides[0]];

	if (session->over)
		return;
	if ((side->events & EPOLLOUT) && (events & (EPOLLOUT | EPOLLERR | EPOLLHUP)))
		(void) channel_flush(side->channel);
	if (side->reads && !session->ending && (events & (event_to_read(side) | EPOLLERR | EPOLLHUP)))
		receive(copier, side, other);
	go_on(copier, session);
}

/* Take new sessions over and list those that are over; whether to go on. */
static bool
exchange(Copier *copier)
{
	Session    *added,
			   *over = copier->over;
	int			ended = 0;
	bool		stop;

	copier->over = NULL;
	pthread_mutex_lock(&copier->lock);
	added = copier->added;
	copier->added = NULL;
	while (over != NULL)
	{
		Session    *next = over->next;

		over->next = copier->ended;
		copier->ended = over;
		over = next;
		ended++;
	}
	stop = copier->stop;
	pthread_mutex_unlock(&copier->lock);
	if (ended > 0)
		notify(copier->ended_fd);
	copier->sessions -= ended;
	while (added != NULL)
	{
		Session    *next = added->next;

		added->next = NULL;
		copier->sessions++;
		/* The login may have left input in OpenSSL's buffers. */
		for (int i = 1; i >= 0 && !added->ending; i--)
			receive(copier, &added->sides[i], &added->sides[!i]);
		go_on(copier, added);
		added = next;
	}
	return !stop || copier->sessions > 0;
}

/* How long nothing is to be done if nothing happens; -1: for ever. */
static int
idle_ms(const Copier *copier)
{
	int64_t		left;

	if (copier->over != NULL)
		return 0;
	if (copier->first_ending == NULL)
		return -1;
	left = copier->first_ending->deadline_ms - now_ms();
	return left > 0 ? (int) left : 0;
}

/* The thread's work: returns after copier_stop(), when all sessions have ended.  -1 with errno. */
int
copier_run(Copier *copier)
{
	struct epoll_event events[MOST_EVENTS];
	eventfd_t	told;

	while (exchange(copier))
	{
		int			count = epoll_wait(copier->epoll_fd, events, MOST_EVENTS, idle_ms(copier));

		if (count < 0 && errno != EINTR)
			return -1;
		for (int i = 0; i < count; i++)
		{
			if (events[i].data.ptr == NULL)
				(void) eventfd_read(copier->wake_fd, &told);
			else
				handle(copier, events[i].data.ptr, events[i].events);
		}
		while (copier->first_ending != NULL && copier->first_ending->deadline_ms <= now_ms())
			finish(copier, copier->first_ending);
	}
	return 0;
}

/* No session may be added any more. */
void
copier_stop(Copier *copier)
{
	pthread_mutex_lock(&copier->lock);
	copier->stop = true;
	pthread_mutex_unlock(&copier->lock);
	notify(copier->wake_fd);
}

/* After the thread has returned, if there was one. */
void
copier_free(Copier *copier)
{
	uint64_t	id;

	while (copier_next_ended(copier, &id))
		;
	for (int i = 0; i < 3; i++)
	{
		int			fd = i == 0 ? copier->epoll_fd : i == 1 ? copier->wake_fd : copier->ended_fd;

		if (fd >= 0)
			close(fd);
	}
	pthread_mutex_destroy(&copier->lock);
	free(copier);
}
