/*
 * Sessions with random ends, for the thread that copies them: what arrives is what was sent, in order; and all of it when the
 * sender ended properly, however slowly the other side reads.
 *
 * Usage: relay_fuzz SEED SESSIONS.  Prints the number of sessions; aborts with the seed's session at the first mistake.
 */
#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "relay.h"

#define AT_ONCE 50
#define LINGER_MS 3000
#define NOISE_BYTES 999983
#define MOST_BYTES 100000
#define CHECK(condition) \
	do { if (!(condition)) { fprintf(stderr, "session %lu: not so: %s\n", (unsigned long) session->id, #condition); abort(); } } while (0)

typedef struct Outer			/* a client or a compute */
{
	int			fd;				/* -1: closed */
	int			inner;			/* what the copier has of it */
	Channel    *channel;
	uint64_t	to_send;
	uint64_t	sent;
	uint64_t	received;
	bool		saw_end;
} Outer;

typedef struct Session
{
	uint64_t	id;				/* 0: none */
	Outer		outer[2];
	int			leaves;			/* who ends the session when he has sent everything */
	bool		cut_off;		/* by the proxy, at some moment */
	bool		stubborn;		/* the other one reads nothing, and leaves, too */
	bool		ended;			/* as the copier says */
} Session;

static uint64_t state;
static unsigned char noise[NOISE_BYTES + MOST_BYTES];

static uint64_t
roll(uint64_t below)
{
	state ^= state << 13;
	state ^= state >> 7;
	state ^= state << 17;
	return state % below;
}

/* What a side sends from this position on, which is good for MOST_BYTES. */
static const unsigned char *
sent_at(const Session *session, int from, uint64_t at)
{
	return noise + (session->id * 7919 + (uint64_t) from * 104729 + at) % NOISE_BYTES;
}

static void
begin(Copier *copier, Session *session, uint64_t id)
{
	*session = (Session) {.id = id, .leaves = (int) roll(2), .cut_off = roll(10) == 0, .stubborn = id % 100 == 7};
	for (int i = 0; i < 2; i++)
	{
		int			pair[2];

		CHECK(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, pair) == 0);
		session->outer[i] = (Outer) {.fd = pair[0], .inner = pair[1], .to_send = roll(2) ? roll(300) : roll(2000000)};
		session->outer[i].channel = channel_new(pair[1]);
	}
	CHECK(copier_add(copier, id, session->outer[0].channel, session->outer[1].channel, NULL) == 0);
}

static void
act(Session *session, int who)
{
	static unsigned char data[MOST_BYTES];
	Outer	   *outer = &session->outer[who];
	bool		leaver = who == session->leaves;
	ssize_t		done;

	if (outer->fd < 0)
		return;
	if (outer->sent < outer->to_send)
	{
		uint64_t	length = 1 + roll(MOST_BYTES);

		if (length > outer->to_send - outer->sent)
			length = outer->to_send - outer->sent;
		done = send(outer->fd, sent_at(session, who, outer->sent), length, MSG_NOSIGNAL);
		if (done > 0)
			outer->sent += (uint64_t) done;
		else if (session->stubborn)
			outer->to_send = outer->sent;	/* nobody will make room for more */
	}
	if (session->cut_off && !session->ended && roll(20) == 0)
	{
		shutdown(session->outer[0].inner, SHUT_RDWR);
		shutdown(session->outer[1].inner, SHUT_RDWR);
	}
	if (!outer->saw_end && !(session->stubborn && !leaver))
	{
		done = recv(outer->fd, data, 1 + roll(sizeof(data)), 0);
		if (done > 0)
		{
			CHECK(memcmp(data, sent_at(session, !who, outer->received), (size_t) done) == 0);
			outer->received += (uint64_t) done;
		}
		else if (done == 0 || errno != EAGAIN)
			outer->saw_end = true;
	}
	if (leaver ? outer->sent == outer->to_send : session->stubborn && session->outer[!who].fd < 0)
	{
		close(outer->fd);
		outer->fd = -1;
	}
}

/* Whether there is nothing left of it. */
static bool
end(Session *session)
{
	Outer	   *stays = &session->outer[!session->leaves],
			   *left = &session->outer[session->leaves];

	if (!session->ended || (!stays->saw_end && !session->stubborn))
		return false;
	if (!session->cut_off && !session->stubborn)
		CHECK(stays->received == left->to_send);
	for (int i = 0; i < 2; i++)
		if (session->outer[i].fd >= 0)
			close(session->outer[i].fd);
	session->id = 0;
	return true;
}

static void *
run(void *copier)
{
	assert(copier_run(copier) == 0);
	return NULL;
}

int
main(int argc, char **argv)
{
	static Session sessions[AT_ONCE];
	uint64_t	wanted = argc == 3 ? strtoull(argv[2], NULL, 10) : 0,
				begun = 0,
				over = 0,
				id;
	Copier	   *copier = copier_new(LINGER_MS);
	pthread_t	thread;

	if (wanted == 0 || copier == NULL)
		return 2;
	state = strtoull(argv[1], NULL, 10) * 2 + 1;
	for (size_t i = 0; i < sizeof(noise); i++)
		noise[i] = i < NOISE_BYTES ? (unsigned char) roll(256) : noise[i - NOISE_BYTES];
	assert(pthread_create(&thread, NULL, run, copier) == 0);
	while (over < wanted)
	{
		Session    *session = &sessions[roll(AT_ONCE)];
		struct pollfd news = {.fd = copier_ended_fd(copier), .events = POLLIN};

		if (session->id == 0 && begun < wanted)
			begin(copier, session, ++begun);
		if (session->id != 0)
		{
			act(session, (int) roll(2));
			over += end(session);
		}
		if (poll(&news, 1, 0) > 0)
			while (copier_next_ended(copier, &id))
				for (int i = 0; i < AT_ONCE; i++)
					if (sessions[i].id == id)
					{
						sessions[i].ended = true;
						channel_free(sessions[i].outer[0].channel);
						channel_free(sessions[i].outer[1].channel);
						close(sessions[i].outer[0].inner);
						close(sessions[i].outer[1].inner);
					}
	}
	copier_stop(copier);
	pthread_join(thread, NULL);
	copier_free(copier);
	printf("%lu sessions\n", (unsigned long) over);
	return 0;
}
