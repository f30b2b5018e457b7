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
 * A proxy that stops lets the thread end each session between two transactions: copier_close_idle().
 *
 * Whoever wants to end a session calls shutdown() for both sockets, from any thread: it looks as if both sides had ended.
 */
#include <errno.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <time.h>
#include <unistd.h>

#include "relay.h"

#define MOST_EVENTS 256
#define NO_DRAIN (-1)
#define OPAQUE_QUIET_MS 2000	/* TLS that passes through hides its transactions, so only silence shows that it is idle */

static const char ready_and_idle[] = {'Z', 0, 0, 0, 5, 'I'};
static const char terminate[] = {'X', 0, 0, 0, 4};

/* As at a shutdown of Postgres.  The literal's own zero ends the fields. */
static const char goodbye[] = "E\0\0\0\x5f" "SFATAL\0VFATAL\0C57P01\0Mterminating connection because the proxy is stopping; connect again\0";

_Static_assert(sizeof(goodbye) == 1 + 0x5f, "the length of the message");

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
	int64_t		active_ms;		/* when a side last sent something */
	bool		is_answered;	/* that was the compute */
	bool		is_ready;		/* and it ended with ReadyForQuery outside a transaction */
	Session    *previous;		/* among those that are running, or ending */
	Session    *next;			/* there, or in another of the copier's lists */
};

typedef struct Sessions
{
	Session    *first;
	Session    *last;
} Sessions;

struct Copier
{
	int			epoll_fd;
	int			wake_fd;		/* there are new sessions, or it is time to stop */
	int			ended_fd;		/* there are ended sessions */
	int			linger_ms;
	atomic_int	quiet_ms;		/* after which an idle session is ended, or NO_DRAIN */
	Sessions	running;		/* the thread's alone, as all that is in the sessions that it has */
	Sessions	ending;			/* the earliest deadline first */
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
	copier->quiet_ms = NO_DRAIN;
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
append(Sessions *list, Session *session)
{
	session->previous = list->last;
	session->next = NULL;
	*(list->last ? &list->last->next : &list->first) = session;
	list->last = session;
}

static void
unlist(Sessions *list, Session *session)
{
	*(session->previous ? &session->previous->next : &list->first) = session->next;
	*(session->next ? &session->next->previous : &list->last) = session->previous;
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
	unlist(session->ending ? &copier->ending : &copier->running, session);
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
	unlist(&copier->running, session);
	append(&copier->ending, session);
}

/* A request that arrives from now on is not executed, and its client reads the goodbye instead of an answer. */
static void
end_if_idle(Copier *copier, Session *session)
{
	Channel    *client = session->sides[0].channel,
			   *compute = session->sides[1].channel;
	int			quiet_ms = copier->quiet_ms;

	if (quiet_ms == NO_DRAIN || session->ending || client->unsent.data != NULL || now_ms() < session->active_ms + quiet_ms)
		return;
	if (session->kept != NULL ? kept_is_idle(session->kept, compute) : session->is_ready)
	{
		/* Without memory for these, the sides see only the end of their connections. */
		(void) channel_write(client, goodbye, sizeof(goodbye));
		(void) channel_write(compute, terminate, sizeof(terminate));
		begin_to_end(copier, session);
	}
	else if (session->kept == NULL && client->tls == NULL && session->is_answered && now_ms() >= session->active_ms + OPAQUE_QUIET_MS)
		begin_to_end(copier, session);
}

static void
note_activity(Session *session, const Side *from, const char *data, size_t length)
{
	session->active_ms = now_ms();
	session->is_answered = from == &session->sides[1];
	session->is_ready = session->is_answered && length >= sizeof(ready_and_idle) &&
		memcmp(data + length - sizeof(ready_and_idle), ready_and_idle, sizeof(ready_and_idle)) == 0;
}

static void
receive(Copier *copier, Side *from, Side *to)
{
	Session    *session = from->session;
	bool		has_marks = session->kept != NULL && from == &session->sides[1];
	size_t		length = channel_read_batch(from->channel, copier->buffer);
	bool		has_gap;

	if (length > 0)
		note_activity(session, from, copier->buffer, length);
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
	end_if_idle(copier, session);
	go_on(copier, session);
}

static void
end_idle_sessions(Copier *copier)
{
	for (Session *session = copier->running.first, *next; session != NULL; session = next)
	{
		next = session->next;
		end_if_idle(copier, session);
		if (session->ending)
			go_on(copier, session);
	}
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

		append(&copier->running, added);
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
	if (copier->ending.first == NULL)
		return -1;
	left = copier->ending.first->deadline_ms - now_ms();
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
		bool		is_woken = false;

		if (count < 0 && errno != EINTR)
			return -1;
		for (int i = 0; i < count; i++)
		{
			if (events[i].data.ptr == NULL)
				is_woken = eventfd_read(copier->wake_fd, &told) == 0;
			else
				handle(copier, events[i].data.ptr, events[i].events);
		}
		if (is_woken && copier->quiet_ms != NO_DRAIN)
			end_idle_sessions(copier);
		while (copier->ending.first != NULL && copier->ending.first->deadline_ms <= now_ms())
			finish(copier, copier->ending.first);
	}
	return 0;
}

/* End the sessions that have been idle for so long.  To be repeated, because the thread sets no timer for that. */
void
copier_close_idle(Copier *copier, int quiet_ms)
{
	copier->quiet_ms = quiet_ms;
	notify(copier->wake_fd);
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
