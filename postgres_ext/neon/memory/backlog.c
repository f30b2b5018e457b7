/*
 * backlog.c
 *		The output of a query that the memory guard has cancelled, while its client does not read.
 *
 * No cancel request interrupts a message, and the server sends an error before it frees the query's memory.  So a victim's
 * output waits here.  If it is too large for that, the send fails, which ends the session.
 */
#include "memory/memory.h"

#include <sys/socket.h>

#include "libpq/libpq-be.h"
#include "miscadmin.h"
#include "storage/latch.h"
#include "utils/wait_event.h"

static char backlog[1 << 20];	/* it takes no memory until it is used */
static size_t backlog_sent = 0;
static size_t backlog_bytes = 0;

/* False, with errno, while some of it is left. */
static bool
offer_backlog(void)
{
	while (backlog_sent < backlog_bytes)
	{
		ssize_t		sent = send(MyProcPort->sock, backlog + backlog_sent, backlog_bytes - backlog_sent, 0);

		if (sent < 0)
			return false;
		backlog_sent += sent;
	}
	backlog_sent = backlog_bytes = 0;
	return true;
}

/* As send() to the client.  If that would block, "must_not_wait" decides whether the bytes are kept instead. */
ssize_t
neon_send_behind_backlog(const void *data, size_t size, int flags, bool (*must_not_wait) (void))
{
	ssize_t		sent = offer_backlog() ? send(MyProcPort->sock, data, size, flags) : -1;

	if (sent >= 0 || errno != EAGAIN || !must_not_wait())
		return sent;
	if (size > sizeof(backlog) - backlog_bytes)
	{
		backlog_sent = backlog_bytes = 0;
		(void) shutdown(MyProcPort->sock, SHUT_RDWR);	/* its stream has a gap now */
		errno = ENOMEM;
		return -1;
	}
	memcpy(backlog + backlog_bytes, data, size);
	backlog_bytes += size;
	return size;
}

/* Before a read from the client, which may be waiting for this output. */
void
neon_send_backlog(void)
{
	bool		was_woken = false;

	while (!offer_backlog() && (errno == EAGAIN || errno == EINTR) && !ProcDiePending)
		if (WaitLatchOrSocket(MyLatch, WL_LATCH_SET | WL_SOCKET_WRITEABLE | WL_EXIT_ON_PM_DEATH, MyProcPort->sock, -1,
							  WAIT_EVENT_CLIENT_WRITE) & WL_LATCH_SET)
		{
			ResetLatch(MyLatch);
			was_woken = true;
		}
	if (was_woken)				/* the server's own wait must see it */
		SetLatch(MyLatch);
}
