/*
 * suspension.c
 *		Tells compute_ctl which state idle sessions would lose in a suspension, and keeps them idle once that is decided.
 *
 * A backend examines itself only when compute_ctl asks, so a statement pays nothing for this.  Invariant: if
 * the states show nothing after the seal was set, no session executes anything until the seal is lifted.
 */
#include "sessions/sessions.h"

#include "access/xact.h"
#include "commands/prepare.h"
#include "miscadmin.h"
#include "replication/walsender.h"
#include "storage/ipc.h"
#include "storage/proc.h"
#include "tcop/tcopprot.h"
#include "utils/guc.h"
#include "utils/wait_event.h"

#define SEAL		"neon.seal"
#define POLL_MS		10

typedef struct Slot
{
	const char *volatile state; /* a constant, which has the same address in all processes; NULL for none */
	volatile bool is_stale;		/* the backend has received something since it found that state */
	volatile bool is_asked;
	volatile bool is_reading;
} Slot;

static struct
{
	volatile bool is_sealed;
	Slot		slots[FLEXIBLE_ARRAY_MEMBER];	/* one for each PGPROC of a backend */
}		   *shared = NULL;

static Slot *own = NULL;

/* Statements of the protocol do not count: a driver prepares them again on each connection. */
static bool
has_prepared_in_sql(void)
{
	HTAB	   *statements = neon_find_table("Prepared Queries");
	HASH_SEQ_STATUS scan;
	PreparedStatement *statement;
	bool		found = false;

	if (statements != NULL)
		for (hash_seq_init(&scan, statements); (statement = hash_seq_search(&scan)) != NULL;)
			found |= statement->from_sql;
	return found;
}

/* The names are those of neon_services/protocols/keep_awake.py. */
static const char *
find_state(void)
{
	if (neon_is_http_session())	/* each request ends with DISCARD ALL */
		return NULL;
	switch (neon_find_lasting_obstacle())
	{
		case OBSTACLE_TEMPORARY_OBJECTS:
			return "temporary_objects";
		case OBSTACLE_LISTEN:
			return "listen";
		case OBSTACLE_HELD_CURSOR:
			return "held_cursor";
		case OBSTACLE_ADVISORY_LOCK:
			return "advisory_lock";
		case OBSTACLE_LIBRARY:
			return "library";
		case OBSTACLE_RANDOM_SEED:
			return "random_seed";
		case OBSTACLE_REPLICATION:
			return "replication";
		case OBSTACLE_TOO_LARGE:
		case OBSTACLE_TIME_LITERAL:
			return "prepared_statements";
	}
	if (neon_session_is_kept)
		return NULL;
	return neon_has_own_settings() ? "settings" : has_prepared_in_sql() ? "prepared_statements" : NULL;
}

static void
answer(void)
{
	sigjmp_buf *handler = PG_exception_stack;

	Assert(!IsTransactionOrTransactionBlock());
	PG_exception_stack = NULL;	/* an error is fatal: the client has not asked for it */
	HOLD_CANCEL_INTERRUPTS();
	own->state = find_state();
	RESUME_CANCEL_INTERRUPTS();
	PG_exception_stack = handler;
	own->is_asked = false;
	pg_write_barrier();
	own->is_stale = false;
}

static void
free_slot(int code, Datum unused)
{
	*own = (Slot) {0};
}

static bool
is_client(void)
{
	const char *name = MyProcPort->application_name;

	return !am_walsender && !(MyProcPort->raddr.addr.ss_family == AF_UNIX && name != NULL && strcmp(name, "compute_ctl") == 0);
}

/* Before each read from the client. */
void
neon_await_client(void)
{
	if (own == NULL)
	{
		if (MyProc == NULL || !IsNormalProcessingMode() || !is_client())
			return;
		Assert(MyProc - ProcGlobal->allProcs < MaxBackends);
		own = &shared->slots[MyProc - ProcGlobal->allProcs];
		own->is_stale = true;	/* a login trigger may have run */
		before_shmem_exit(free_slot, 0);
		neon_end_login();
	}
	if (own->is_asked && !neon_drains() && !IsTransactionOrTransactionBlock())
		answer();
	for (;;)
	{
		own->is_reading = true;
		pg_memory_barrier();
		if (!shared->is_sealed || neon_drains())
			return;
		own->is_reading = false;
		(void) WaitLatch(MyLatch, WL_LATCH_SET | WL_TIMEOUT | WL_EXIT_ON_PM_DEATH, POLL_MS, WAIT_EVENT_CLIENT_READ);
		ResetLatch(MyLatch);
		ProcessClientReadInterrupt(true);
	}
}

/* After each read. */
void
neon_note_read(bool has_received)
{
	if (own == NULL)
		return;
	if (has_received)
		own->is_stale = true;
	pg_write_barrier();
	own->is_reading = false;
}

/* The value of neon.session_states: a word for each session with state, and "unknown" for each that is now asked for it. */
static const char *
show_states(void)
{
	StringInfoData states;

	initStringInfo(&states);
	for (int i = 0; shared != NULL && i < MaxBackends; i++)
	{
		Slot	   *slot = &shared->slots[i];
		bool		is_unknown = slot->is_reading;
		const char *state;

		pg_read_barrier();
		if (slot->is_stale)
		{
			is_unknown = slot->is_asked = true;
			SetLatch(&ProcGlobal->allProcs[i].procLatch);
		}
		pg_read_barrier();
		if ((state = slot->state) != NULL)
			appendStringInfo(&states, "%s ", state);
		if (is_unknown)
			appendStringInfoString(&states, "unknown ");
	}
	return states.data;
}

/* compute_ctl's "SET neon.seal" and "RESET neon.seal". */
bool
neon_run_seal_statement(const Node *statement)
{
	const VariableSetStmt *set = (const VariableSetStmt *) statement;

	if (!IsA(statement, VariableSetStmt) || set->name == NULL || strcmp(set->name, SEAL) != 0 || !superuser() ||
		MyProcPort == NULL || is_client())
		return false;
	shared->is_sealed = set->kind != VAR_RESET;
	pg_memory_barrier();
	return true;
}

void
neon_define_session_states(void)
{
	static char *unused = NULL;

	DefineCustomStringVariable("neon.session_states", "State that idle sessions would lose in a suspension.", NULL, &unused, "",
							   PGC_INTERNAL, GUC_SUPERUSER_ONLY | GUC_NO_SHOW_ALL | GUC_DISALLOW_IN_FILE, NULL, NULL, show_states);
}

/* Once MaxBackends is known. */
void
neon_set_up_suspension(void)
{
	shared = neon_map_shared(sizeof(*shared) + MaxBackends * sizeof(Slot));
}
