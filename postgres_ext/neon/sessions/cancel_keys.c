/*
 * cancel_keys.c
 *		A resumed session answers to the cancel key and process ID of its first backend, which are the ones that its client knows.
 *
 * The mapping is here because a cancel request may come through any proxy.
 */
#include "sessions/sessions.h"

#include <signal.h>

#include "catalog/pg_authid.h"
#include "miscadmin.h"
#include "port/pg_bswap.h"
#include "storage/ipc.h"
#include "storage/proc.h"
#include "storage/procarray.h"
#include "storage/spin.h"
#include "utils/acl.h"
#include "utils/backend_status.h"
#include "utils/fmgrprotos.h"
#include "utils/timestamp.h"

#define HEAD_BYTES		8		/* of a CancelRequest: its length and code */
#define KEY_MIN_BYTES	8		/* with the process ID */
#define KEY_MAX_BYTES	36
#define PATIENCE_MS		1000

typedef struct CancelKey
{
	volatile pid_t pid;			/* 0: unused */
	int			length;
	char		key[KEY_MAX_BYTES];
	volatile PgBackendStatus *volatile unanswered;	/* the backend's, until its first answer after the resume */
} CancelKey;

static CancelKey *aliases;		/* one for each PGPROC of a backend */
static CancelKey *own = NULL;

/* A call of pg_terminate_backend() that has found no backend.  Its session may be about to resume. */
typedef struct Termination
{
	uint32		pid;			/* in network order, as in a key */
	Oid			caller;
	TimestampTz at;
} Termination;

static struct
{
	slock_t		lock;
	int			next;
	Termination latest[FLEXIBLE_ARRAY_MEMBER];	/* MaxBackends */
}		   *terminations;

static void
drop_alias(int code, Datum alias)
{
	((CancelKey *) DatumGetPointer(alias))->pid = 0;
}

/* The rules of pg_signal_backend(). */
static bool
may_terminate(Oid caller)
{
	Oid			role = GetAuthenticatedUserId();

	return superuser_arg(caller) ||
		(!superuser_arg(role) && (has_privs_of_role(caller, role) || has_privs_of_role(caller, ROLE_PG_SIGNAL_BACKEND)));
}

static void
refuse_if_terminated(const char *key, int64 idle_ms)
{
	TimestampTz now = GetCurrentTimestamp();

	for (int i = 0; i < MaxBackends; i++)
	{
		Termination each;

		SpinLockAcquire(&terminations->lock);
		each = terminations->latest[i];
		SpinLockRelease(&terminations->lock);
		if (memcmp(key, &each.pid, sizeof(each.pid)) == 0 && (now - each.at) / 1000 - PATIENCE_MS <= idle_ms && may_terminate(each.caller))
			neon_refuse_resume("state", "it was terminated by administrator command");
	}
}

void
neon_adopt_cancel_key(const char *key, int length, int64 idle_ms)
{
	if (length < KEY_MIN_BYTES || length > KEY_MAX_BYTES)
		elog(ERROR, "a cancel key cannot have %d bytes", length);
	own = &aliases[MyProc - ProcGlobal->allProcs];
	before_shmem_exit(drop_alias, PointerGetDatum(own));
	own->length = length;
	memcpy(own->key, key, length);
	own->unanswered = MyBEEntry;
	pg_write_barrier();
	own->pid = MyProcPid;
	refuse_if_terminated(key, idle_ms);
}

void
neon_note_answer(void)
{
	if (own != NULL && own->unanswered != NULL)
		own->unanswered = NULL;
}

/* The proxy releases a cancel request together with the statement that has waited for the resume.  An idle backend would ignore it. */
static bool
cancel(const CancelKey *alias, pid_t pid)
{
	volatile PgBackendStatus *status;

	for (int ms = 0; ms < PATIENCE_MS && (status = alias->unanswered) != NULL && status->st_state != STATE_RUNNING; ms++)
		pg_usleep(1000);
	return alias->pid == pid && kill(pid, SIGINT) == 0;
}

/* For the first bytes of a connection.  If they cancel a resumed session, this process has done its work, and exits. */
void
neon_forward_cancel(const char *packet, ssize_t length)
{
	uint32		head[2] = {pg_hton32(length), pg_hton32(CANCEL_REQUEST_CODE)};
	bool		found = false;

	if (length < HEAD_BYTES + KEY_MIN_BYTES || length > HEAD_BYTES + KEY_MAX_BYTES || memcmp(packet, head, HEAD_BYTES) != 0)
		return;
	for (int i = 0; i < MaxBackends; i++)
	{
		pid_t		pid = aliases[i].pid;
		int			difference;

		pg_read_barrier();
		difference = aliases[i].length ^ (length - HEAD_BYTES);
		for (int at = HEAD_BYTES; at < length; at++)	/* in constant time */
			difference |= aliases[i].key[at - HEAD_BYTES] ^ packet[at];
		found |= pid != 0 && difference == 0 && cancel(&aliases[i], pid);
	}
	if (found)
		proc_exit(0);
}

/* A process of this server keeps its own ID, and an ID that several sessions once had means none of them. */
static Datum
present_pid(int32 pid)
{
	uint32		of_login = pg_hton32(pid);
	int32		present = pid;
	int			matches = 0;

	if (BackendPidGetProc(pid) != NULL)
		return Int32GetDatum(pid);
	for (int i = 0; i < MaxBackends; i++)
	{
		pid_t		candidate = aliases[i].pid;

		pg_read_barrier();
		if (candidate != 0 && memcmp(aliases[i].key, &of_login, sizeof(of_login)) == 0)
			present = candidate, matches++;
	}
	return Int32GetDatum(matches == 1 ? present : pid);
}

static Datum
neon_cancel_backend(PG_FUNCTION_ARGS)
{
	return DirectFunctionCall1(pg_cancel_backend, present_pid(PG_GETARG_INT32(0)));
}

static Datum
neon_terminate_backend(PG_FUNCTION_ARGS)
{
	int32		pid = PG_GETARG_INT32(0);
	Termination termination = {pg_hton32(pid), GetUserId(), GetCurrentTimestamp()};

	/* First, so that either the resume sees this, or this call sees the resumed session. */
	if (pid > 0 && BackendPidGetProc(pid) == NULL)
	{
		SpinLockAcquire(&terminations->lock);
		terminations->latest[terminations->next] = termination;
		terminations->next = (terminations->next + 1) % MaxBackends;
		SpinLockRelease(&terminations->lock);
	}
	return DirectFunctionCall2(pg_terminate_backend, present_pid(pid), PG_GETARG_DATUM(1));
}

/* The server's functions still check the caller's rights. */
void
neon_forward_signals(void)
{
	neon_replace_function(pg_cancel_backend, neon_cancel_backend, "pg_cancel_backend");
	neon_replace_function(pg_terminate_backend, neon_terminate_backend, "pg_terminate_backend");
}

/* Once MaxBackends is known. */
void
neon_set_up_cancel_keys(void)
{
	aliases = neon_map_shared(MaxBackends * sizeof(CancelKey));
	terminations = neon_map_shared(sizeof(*terminations) + MaxBackends * sizeof(Termination));
	SpinLockInit(&terminations->lock);
}
