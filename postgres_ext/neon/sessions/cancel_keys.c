/*
 * cancel_keys.c
 *		A resumed session answers to the cancel key of its first backend, which is the only one that its client knows.
 *
 * The mapping is here because a cancel request may come through any proxy.
 */
#include "sessions/sessions.h"

#include <signal.h>

#include "miscadmin.h"
#include "port/pg_bswap.h"
#include "storage/ipc.h"
#include "storage/proc.h"

#define HEAD_BYTES		8		/* of a CancelRequest: its length and code */
#define KEY_MIN_BYTES	8		/* with the process ID */
#define KEY_MAX_BYTES	36

typedef struct CancelKey
{
	volatile pid_t pid;			/* 0: unused */
	int			length;
	char		key[KEY_MAX_BYTES];
} CancelKey;

static CancelKey *aliases;			/* one for each PGPROC of a backend */

static void
drop_alias(int code, Datum alias)
{
	((CancelKey *) DatumGetPointer(alias))->pid = 0;
}

void
neon_adopt_cancel_key(const char *key, int length)
{
	CancelKey	   *alias = &aliases[MyProc - ProcGlobal->allProcs];

	if (length < KEY_MIN_BYTES || length > KEY_MAX_BYTES)
		elog(ERROR, "a cancel key cannot have %d bytes", length);
	before_shmem_exit(drop_alias, PointerGetDatum(alias));
	alias->length = length;
	memcpy(alias->key, key, length);
	pg_write_barrier();
	alias->pid = MyProcPid;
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
		found |= pid != 0 && difference == 0 && kill(pid, SIGINT) == 0;
	}
	if (found)
		proc_exit(0);
}

/* Once MaxBackends is known. */
void
neon_set_up_cancel_keys(void)
{
	aliases = neon_map_shared(MaxBackends * sizeof(CancelKey));
}
