/*
 * Asks a pageserver on loopback for uniformly random pages of one relation, and prints the answers a second.
 *
 * page_load PORT TENANT TIMELINE DATABASE RELATION BLOCKS REQUEST_LSN SINCE_LSN CLIENTS DEPTH SECONDS
 */
#include <arpa/inet.h>
#include <endian.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define REQUEST 47
#define ANSWER (REQUEST + 8192)
#define MOST 128

static struct __attribute__((packed)) Request
{
	char		type;
	uint32_t	length;
	uint8_t		tag;
	uint64_t	id, lsn, since;
	uint32_t	spc, db, rel;
	uint8_t		fork;
	uint32_t	block;
} requests[MOST];
static unsigned char buffer[MOST * ANSWER];

static void
check(int good, const char *what)
{
	if (good)
		return;
	fprintf(stderr, "page_load: %s\n", what);
	exit(1);
}

static double
now_s(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return (double) now.tv_sec + (double) now.tv_nsec / 1e9;
}

static void
exchange(int server, const char *message, size_t bytes, const char *end, size_t end_bytes)
{
	size_t		filled = 0;

	check(write(server, message, bytes) == (ssize_t) bytes, "cannot send");
	while (filled < end_bytes || memcmp(buffer + filled - end_bytes, end, end_bytes) != 0)
	{
		ssize_t		got = read(server, buffer + filled, sizeof(buffer) - filled);

		check(got > 0 && buffer[0] != 'E', "the pageserver refused");
		filled += (size_t) got;
	}
}

static int
open_stream(char **argv)
{
	struct sockaddr_in address = {AF_INET, htons((uint16_t) atoi(argv[1])), {htonl(INADDR_LOOPBACK)}, {0}};
	int			server = socket(AF_INET, SOCK_STREAM, 0),
				yes = 1;
	char		query[128] = "Q";

	check(connect(server, (struct sockaddr *) &address, sizeof(address)) == 0, "cannot connect");
	setsockopt(server, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof(yes));
	exchange(server, "\0\0\0\24\0\3\0\0user\0bench\0", 20, "Z\0\0\0\5I", 6);
	query[4] = (char) (5 + snprintf(query + 5, sizeof(query) - 5, "pagestream_v3 %.32s %.32s", argv[2], argv[3]));
	exchange(server, query, 1 + (size_t) query[4], "W\0\0\0\7\0\0\0", 8);
	return server;
}

static void
ask(int server, size_t count, long blocks)
{
	for (size_t i = 0; i < count; i++)
		requests[i].block = htonl((uint32_t) (random() % blocks));
	check(count == 0 || write(server, requests, count * REQUEST) == (ssize_t) (count * REQUEST), "cannot send");
}

int
main(int argc, char **argv)
{
	struct pollfd servers[MOST];
	size_t		received[MOST] = {0},
				pages = 0;
	int			clients = argc == 12 ? atoi(argv[9]) : 0;
	double		begun;

	check(clients > 0 && clients <= MOST && atoi(argv[10]) <= MOST, "wrong arguments");
	srandom((unsigned) getpid());
	for (int i = 0; i < MOST; i++)
		requests[i] = (struct Request) {'d', htonl(REQUEST - 1), 2, 0, htobe64(strtoull(argv[7], NULL, 10)),
		htobe64(strtoull(argv[8], NULL, 10)), htonl(1663), htonl((uint32_t) atol(argv[4])), htonl((uint32_t) atol(argv[5])), 0, 0};
	for (int i = 0; i < clients; i++)
		servers[i] = (struct pollfd) {open_stream(argv), POLLIN, 0};
	begun = now_s();
	for (int i = 0; i < clients; i++)
		ask(servers[i].fd, (size_t) atoi(argv[10]), atol(argv[6]));
	while (pages == 0 || now_s() < begun + atof(argv[11]))
	{
		check(poll(servers, (nfds_t) clients, 60000) > 0, "no answer");
		for (int i = 0; i < clients; i++)
			if (servers[i].revents != 0)
			{
				ssize_t		got = read(servers[i].fd, buffer, sizeof(buffer));
				size_t		answers;

				check(got > 0, "the pageserver ended the connection");
				for (size_t tag = (ANSWER + 5 - received[i]) % ANSWER; tag < (size_t) got; tag += ANSWER)
					check(buffer[tag] == 102, "an answer is not a page");
				answers = (received[i] + (size_t) got) / ANSWER;
				received[i] = (received[i] + (size_t) got) % ANSWER;
				pages += answers;
				ask(servers[i].fd, answers, atol(argv[6]));
			}
	}
	printf("%zu %f\n", pages, now_s() - begun);
	return 0;
}
