/*
 * tcp_gate.c
 *		Behind a proxy, a server that starts or stops closes new TCP connections unanswered.
 *
 * Postgres accepts them, completes TLS, and only then says that it is starting
 * up or shutting down.  A proxy that passes TLS through cannot read that, so its
 * client would get the error.  When the connection ends before the first byte,
 * the proxy asks the control plane again, and the client waits for the start.
 *
 * The server has no hook before the startup packet, so this is a fork handler.
 */
#include "neon.h"

#include <fcntl.h>
#include <pthread.h>
#include <sys/socket.h>
#include <unistd.h>

#include "miscadmin.h"
#include "utils/pidfile.h"

/* The postmaster has few descriptors, and a new connection gets the lowest free one. */
#define DESCRIPTORS_MAX 256

/* As the postmaster has last written it.  In doubt, Postgres decides. */
static bool
is_ready(void)
{
	char		content[4 * MAXPGPATH];
	const char *line = content;
	int			file = open("postmaster.pid", O_RDONLY | O_CLOEXEC);
	ssize_t		length;

	if (file < 0)
		return true;
	length = read(file, content, sizeof(content) - 1);
	close(file);
	content[Max(length, 0)] = '\0';
	for (int number = 1; number < LOCK_FILE_LINE_PM_STATUS; number++)
	{
		if ((line = strchr(line, '\n')) == NULL)
			return true;
		line++;
	}
	return strncmp(line, PM_STATUS_READY, strlen(PM_STATUS_READY)) == 0;
}

/* The backend then reads the end of the stream, and exits without a message. */
static void
close_new_connection(void)
{
	int			saved_errno = errno;

	if (getppid() == PostmasterPid && (neon_is_held() || !is_ready()))
	{
		for (int descriptor = STDERR_FILENO + 1; descriptor < DESCRIPTORS_MAX; descriptor++)
		{
			struct sockaddr_storage peer;
			socklen_t	length = sizeof(peer);

			if (getpeername(descriptor, (struct sockaddr *) &peer, &length) == 0 &&
				(peer.ss_family == AF_INET || peer.ss_family == AF_INET6))
				(void) shutdown(descriptor, SHUT_RDWR);
		}
	}
	errno = saved_errno;
}

void
neon_gate_tcp(void)
{
	if (getenv("NEON_BEHIND_PROXY") != NULL && (errno = pthread_atfork(NULL, NULL, close_new_connection)) != 0)
		ereport(FATAL, (errmsg("could not register a fork handler: %m")));
}
