/*
 * connection.c
 *		Watches what a backend reads and writes, marks its idle moments for the proxy, and leaves at one in a drain.
 *
 * Invariants: a mark counts only bytes that are executed, and after one with
 * MARK_LEAVES the backend executes nothing.  An idle backend ends without a
 * message only when the server ends it, so pg_terminate_backend() ends the session.
 */
#include "sessions/sessions.h"

#include <dlfcn.h>
#include <signal.h>
#include <sys/socket.h>

#include "access/xact.h"
#include "libpq/crypt.h"
#include "libpq/libpq.h"
#include "miscadmin.h"
#include "postmaster/postmaster.h"
#include "replication/walsender.h"
#include "storage/ipc.h"
#include "storage/pmsignal.h"
#include "storage/proc.h"
#include "tcop/tcopprot.h"
#include "utils/memutils.h"
#include "utils/timestamp.h"

#define PARAMETER	"neon_proxy.session"	/* "new", "new-clear" or "resume"; to an earlier library it is a custom setting */
#define DRAIN		"neon.drain"
#define HEAD_BYTES	5
#define QUIET_TAGS	"13tTnAN"	/* the answers to Parse, Close and Describe, and what the server sends unasked */
#define BRIEF_MS	5000		/* an older cursor, lock or temporary table is unlikely to end during a drain */

static enum
{
	NOT_KEPT,
	AWAITS_SNAPSHOT,
	BEGINS,						/* at the next ReadyForQuery */
	SERVES,
	LEAVES
}			phase = NOT_KEPT;

static bool is_resumed = false;
static uint64 received = 0;		/* since it serves */
static uint64 marked = 0;
static uint64 message_end = 0;	/* of the last message whose head is received */
static bool is_quiet = false;	/* nothing was executed since the last idle ReadyForQuery */
static TimestampTz holds_since = 0; /* a cursor, lock or temporary table, in all marks since then */
static volatile sig_atomic_t was_terminated = false;	/* by another process than the postmaster */
static volatile sig_atomic_t server_stops = false;

static ClientAuthentication_hook_type previous_client_authentication = NULL;
static const PQcommMethods *inner_methods;
static PQcommMethods marking_methods;
static struct sigaction on_terminate;
static struct sigaction on_quit;
static int	(*ssl_read) (void *, void *, int);

bool
neon_drains(void)
{
	return pg_atomic_read_u32(&neon_shared->drains) != 0;
}

/* A session that may soon let go of its obstacle stays, like one in a transaction, until the drain's grace is over. */
static bool
must_leave(void)
{
	return neon_drains() && (holds_since == 0 || TimestampDifferenceExceeds(holds_since, GetCurrentTimestamp(), BRIEF_MS));
}

/* Without a handler the server makes an error fatal.  It would be one that the client has not asked for. */
static void
put_mark(uint64 executed, uint8 flags)
{
	static MemoryContext scratch = NULL;
	MemoryContext outer;
	sigjmp_buf *handler = PG_exception_stack;
	StringInfoData mark;
	uint8		obstacle;

	if (scratch == NULL)
		scratch = AllocSetContextCreate(TopMemoryContext, "neon session", ALLOCSET_DEFAULT_SIZES);
	outer = MemoryContextSwitchTo(scratch);
	PG_exception_stack = NULL;
	HOLD_CANCEL_INTERRUPTS();
	initStringInfo(&mark);
	pq_sendint16(&mark, 0);
	pq_sendint64(&mark, executed);
	obstacle = neon_describe_session(&mark, flags & MARK_LEAVES, &flags);
	mark.data[0] = flags;
	mark.data[1] = obstacle;
	(void) inner_methods->putmessage(MARK_TAG, mark.data, mark.len);
	marked = executed;
	if (obstacle != OBSTACLE_HELD_CURSOR && obstacle != OBSTACLE_ADVISORY_LOCK && obstacle != OBSTACLE_TEMPORARY_OBJECTS)
		holds_since = 0;
	else if (holds_since == 0)
		holds_since = GetCurrentTimestamp();
	RESUME_CANCEL_INTERRUPTS();
	PG_exception_stack = handler;
	MemoryContextSwitchTo(outer);
	MemoryContextReset(scratch);
}

static bool
echo(char *data, ssize_t length)
{
	for (ssize_t written; length > 0; data += written, length -= written)
		if ((written = secure_write(MyProcPort, data, length)) <= 0)
			return false;
	return true;
}

/* The proxy closes the connection when it has all its bytes back.  Closing first could reset it, and discard the mark. */
static void
leave(void)
{
	StringInfoData input;

	PG_exception_stack = NULL;
	HOLD_CANCEL_INTERRUPTS();
	CHECK_FOR_INTERRUPTS();		/* pg_terminate_backend() comes first */
	phase = LEAVES;
	AbortOutOfAnyTransaction(); /* it has only prepared statements, which outlast it */
	initStringInfo(&input);
	enlargeStringInfo(&input, 16384);
	if (!pq_is_reading_msg())
		pq_startmsgread();
	while (pq_buffer_has_data())
		appendStringInfoChar(&input, pq_getbyte());
	put_mark(received - input.len, MARK_LEAVES);
	whereToSendOutput = DestNone;
	if (pq_flush() == 0)
		while (echo(input.data, input.len) && (input.len = secure_read(MyProcPort, input.data, input.maxlen)) > 0)
			;
	proc_exit(0);
}

static void
read_message(StringInfo message, int tag)
{
	pq_startmsgread();
	if (pq_getbyte() != tag || pq_getmessage(message, 2 * SNAPSHOT_MAX_BYTES) != 0)
		ereport(FATAL, (errcode(ERRCODE_PROTOCOL_VIOLATION), errmsg("invalid message while a session resumes")));
}

/* The proxy sends an empty Parse, CopyData with the snapshot, a Close of that statement, and Sync.  This is within the first. */
static void
resume(void)
{
	StringInfoData message;
	int64		idle_ms;
	int			key_length;
	sigjmp_buf *handler = PG_exception_stack;

	PG_exception_stack = NULL;
	HOLD_CANCEL_INTERRUPTS();	/* statement_timeout is for the client's statements */
	if (!IsTransactionState() || IsTransactionBlock())
		elog(ERROR, "a session cannot resume in a transaction");
	initStringInfo(&message);
	read_message(&message, 'd');
	idle_ms = pq_getmsgint64(&message);
	key_length = pq_getmsgint(&message, 2);
	neon_adopt_cancel_key(pq_getmsgbytes(&message, key_length), key_length, idle_ms);
	if (neon_restore_session(&message, idle_ms))
		read_message(&message, 'C');
	QueryCancelPending = false;
	RESUME_CANCEL_INTERRUPTS();
	PG_exception_stack = handler;
	phase = BEGINS;
	is_resumed = true;
}

static void
note_idle(void)
{
	bool		begins = phase == BEGINS;

	phase = SERVES;
	is_quiet = true;
	if (begins && is_resumed)	/* the proxy reads this answer itself, and gets the first mark before the next read */
		return;
	put_mark(pq_buffer_has_data() ? MARK_NOT_IDLE : received, 0);
	if (must_leave() || (neon_always_resume && !begins && neon_find_obstacle(true) == NO_OBSTACLE))
		leave();
}

static int
put_message(char type, const char *message, size_t length)
{
	bool		is_idle = phase == SERVES && is_quiet && marked == received;

	/* The server's farewell at a crash or a fast shutdown: the session outlives it. */
	if (is_idle && (type == 'E' || type == 'N') && !was_terminated && (server_stops || !PostmasterIsAlive()))
		return 0;
	is_quiet &= strchr(QUIET_TAGS, type) != NULL;
	marked = MARK_NOT_IDLE;
	if (phase == SERVES)
		neon_note_answer();
	/* The proxy then names and counts the work that a planned stop has cut off. */
	if (type == 'E' && phase == SERVES && server_stops && !was_terminated && memmem(message, length, "\0C57P01", 8) != NULL)
		return 0;
	if (type == 'Z')
		neon_note_ready();
	if (type == '1')
		neon_note_parse();
	if (type == '1' && phase == AWAITS_SNAPSHOT)
		resume();
	if (type == '2')
		neon_note_bind();
	if (inner_methods->putmessage(type, message, length) != 0)
		return EOF;
	if (type == 'Z' && message[0] == 'I' && (phase == BEGINS || phase == SERVES))
		note_idle();
	return 0;
}

bool
neon_is_http_session(void)
{
	return !am_walsender && MyProcPort->application_name != NULL && strcmp(MyProcPort->application_name, NEON_HTTP_APPLICATION) == 0;
}

/* Sessions that no proxy keeps must not hold up the others. */
static void
end_unkept(void)
{
	if (MyProcPort->raddr.addr.ss_family == AF_UNIX)
		proc_exit(0);
	ereport(FATAL,				/* by the code of an idle timeout, the proxy knows that it may repeat a request */
			(errcode(neon_is_http_session() ? ERRCODE_IDLE_SESSION_TIMEOUT : ERRCODE_ADMIN_SHUTDOWN),
			 errmsg("terminating connection due to administrator command")));
}

static const char *
requested_phase(Port *port, bool remove)
{
	for (int i = 0; !am_walsender && i + 1 < list_length(port->guc_options); i += 2)
	{
		const char *value = list_nth(port->guc_options, i + 1);

		if (strcmp(list_nth(port->guc_options, i), PARAMETER) != 0)
			continue;
		if (remove)
			port->guc_options = list_delete_nth_cell(list_delete_nth_cell(port->guc_options, i), i);
		return value;
	}
	return NULL;
}

/* The server has executed all complete messages that it has read. */
static void
before_read(void)
{
	static bool has_looked = false;
	const char *detail;

	neon_await_client();
	if (phase == SERVES && is_quiet && received == message_end && !TransactionIdIsValid(GetTopTransactionIdIfAny()))
	{
		if (must_leave())
			leave();
		/* As after asyncpg's prepare(), or the rest of a failed COPY.  The mark must not flush answers before the client asks. */
		if (marked != received && !pq_is_send_pending())
		{
			put_mark(received, 0);
			(void) pq_flush();
		}
	}
	else if (phase == NOT_KEPT && IsNormalProcessingMode() && neon_drains() && !am_walsender && !IsTransactionOrTransactionBlock())
		end_unkept();
	else if (ClientAuthInProgress && !has_looked && MyProcPort->hba != NULL)
	{
		/* Now, because a client that draws the exchange out must not learn of a password that was set meanwhile. */
		has_looked = true;
		if ((MyProcPort->hba->auth_method == uaMD5 || MyProcPort->hba->auth_method == uaSCRAM) &&
			(requested_phase(MyProcPort, false) || neon_is_http_session()) &&
			(neon_login_secret = get_role_password(MyProcPort->user_name, &detail)) != NULL)
			neon_login_secret = MemoryContextStrdup(TopMemoryContext, neon_login_secret);
	}
}

static ssize_t
after_read(const unsigned char *data, ssize_t length)
{
	static uint32 declared;		/* the last four bytes of the head that is being received */
	uint64		end = received + length;

	neon_note_read(length > 0);
	if (MyProc == NULL)
		neon_forward_cancel((const char *) data, length);
	else if (length > 0 && neon_is_http_session())
		neon_check_request();
	if (phase != SERVES || length <= 0)
		return length;
	for (uint64 at = Max(received, message_end); at < end; at = Max(at + 1, message_end))
	{
		declared = declared << 8 | data[at - received];
		if (at - message_end == HEAD_BYTES - 1)
			message_end += 1 + (uint64) Max(declared, HEAD_BYTES - 1);
	}
	received = end;
	return length;
}

static ssize_t
neon_recv(int fd, void *buffer, size_t size, int flags)
{
	if (MyProcPort == NULL || fd != MyProcPort->sock)
		return recv(fd, buffer, size, flags);
	neon_send_backlog();
	if (MyProcPort->ssl_in_use)
		return recv(fd, buffer, size, flags);
	before_read();
	return after_read(buffer, recv(fd, buffer, size, flags));
}

static int
neon_ssl_read(void *ssl, void *buffer, int size)
{
	before_read();
	errno = 0;					/* as the server has left it, to tell the end of the stream from an error */
	return after_read(buffer, ssl_read(ssl, buffer, size));
}

static void
note_sender(int number, siginfo_t *sender, void *context)
{
	const struct sigaction *servers = number == SIGTERM ? &on_terminate : &on_quit;

	*(sender->si_pid == PostmasterPid ? &server_stops : &was_terminated) = true;
	if (servers->sa_flags & SA_SIGINFO)
		servers->sa_sigaction(number, sender, context);
	else
		servers->sa_handler(number);
}

/*
 * On a private network TLS served only the client's channel binding.  The proxy
 * reads ahead in TLS, so nothing may follow until it has answered.
 */
static void
end_tls(Port *port)
{
	char		answer;

	if (pq_putmessage(CLEAR_TAG, "", 0) != 0 || pq_flush() != 0)
		proc_exit(0);
	port->ssl_in_use = false;
	if (secure_read(port, &answer, 1) != 1 || answer != CLEAR_TAG)
		proc_exit(0);
}

static void
begin_session(Port *port, int status)
{
	const char *requested = requested_phase(port, true);
	struct sigaction noting = {.sa_sigaction = note_sender,.sa_flags = SA_SIGINFO | SA_RESTART};

	if (previous_client_authentication)
		previous_client_authentication(port, status);
	if (status != STATUS_OK || requested == NULL || neon_login_secret == NULL)
		return;
	if (port->ssl_in_use && strcmp(requested, "new-clear") == 0)
		end_tls(port);
	phase = strcmp(requested, "resume") == 0 ? AWAITS_SNAPSHOT : BEGINS;
	neon_session_is_kept = true;
	neon_begin_statements();
	neon_begin_obstacles();
	if (sigaction(SIGTERM, NULL, &on_terminate) != 0 || sigaction(SIGQUIT, NULL, &on_quit) != 0 ||
		sigaction(SIGTERM, &noting, NULL) != 0 || sigaction(SIGQUIT, &noting, NULL) != 0)
		elog(FATAL, "could not install a signal handler: %m");
	/* The client has just proven that it can compute this. */
	(void) pq_putmessage(SECRET_TAG, neon_login_secret, strlen(neon_login_secret));
	inner_methods = PqCommMethods;
	marking_methods = *inner_methods;
	marking_methods.putmessage = put_message;
	PqCommMethods = &marking_methods;
}

/*
 * compute_ctl's "RESET neon.drain" begins a smart shutdown in which each backend leaves at its next idle moment.
 * With "SET neon.drain" it also says that the unlogged tables will be empty afterwards.
 */
bool
neon_run_drain_statement(const Node *statement)
{
	const VariableSetStmt *set = (const VariableSetStmt *) statement;

	if (!IsA(statement, VariableSetStmt) || set->name == NULL || strcmp(set->name, DRAIN) != 0 || !superuser())
		return false;
	if (kill(PostmasterPid, SIGTERM) != 0)
		elog(ERROR, "could not signal the postmaster: %m");
	pg_atomic_write_u32(&neon_shared->drains, set->kind == VAR_RESET ? DRAIN_KEEPS_ALL : DRAIN_LOSES_UNLOGGED);
	for (int i = 0; i < MaxBackends; i++)
		SetLatch(&ProcGlobal->allProcs[i].procLatch);
	return true;
}

/* Before neon_count_traffic(), so that marks do not count as sent to the client. */
void
neon_keep_sessions(void)
{
	neon_replace_import(recv, neon_recv, "recv");
	if (dlsym(RTLD_DEFAULT, "be_tls_read") != NULL) /* a build with TLS */
	{
		ssl_read = dlsym(RTLD_DEFAULT, "SSL_read");
		neon_replace_import(ssl_read, neon_ssl_read, "SSL_read");
	}
	neon_forward_signals();
	neon_watch_settings();
	neon_watch_sequences();
	neon_watch_obstacles();
	previous_client_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = begin_session;
}
