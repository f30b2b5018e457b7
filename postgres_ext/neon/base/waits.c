/*
 * waits.c
 *		Wait events.  They have names from Postgres 17 on, and are all "Extension" before.
 */
#include "base/base.h"

#include "miscadmin.h"
#include "utils/wait_event.h"

uint32		neon_wait_events[NEON_WAITS];

static const char *const names[NEON_WAITS] = {
	[NEON_WAIT_BACKPRESSURE] = "NeonBackpressure",
	[NEON_WAIT_CACHE_ROOM] = "NeonCacheRoom",
	[NEON_WAIT_CACHE_WORKER_MAIN] = "NeonCacheWorkerMain",
	[NEON_WAIT_FILLER_MAIN] = "NeonFillerMain",
	[NEON_WAIT_HOLD] = "NeonHold",
	[NEON_WAIT_HORIZON] = "NeonHorizon",
	[NEON_WAIT_PAGESERVER_CONNECT] = "NeonPageserverConnect",
	[NEON_WAIT_PAGESERVER_READ] = "NeonPageserverRead",
	[NEON_WAIT_PAGESERVER_RETRY] = "NeonPageserverRetry",
	[NEON_WAIT_QUORUM] = "NeonQuorum",
};

/* The postmaster does it for all: registration takes a lock and can fail, which some waits cannot allow. */
void
neon_register_wait_events(void)
{
	for (int wait = 0; wait < NEON_WAITS; wait++)
		neon_wait_events[wait] = WaitEventExtensionNew(names[wait]);
}

/* The caller checks for interrupts, if it may. */
void
neon_wait_on_latch(long timeout_ms, NeonWait wait)
{
	(void) WaitLatch(MyLatch, WL_LATCH_SET | WL_TIMEOUT | WL_EXIT_ON_PM_DEATH, timeout_ms, neon_wait_events[wait]);
	ResetLatch(MyLatch);
}

/* Leaves the latch alone.  The caller may be inside one of the server's own wait events, which then continues. */
void
neon_sleep(long time_ms, NeonWait wait)
{
	uint32		outer = *my_wait_event_info;

	pgstat_report_wait_start(neon_wait_events[wait]);
	pg_usleep(time_ms * 1000);
	pgstat_report_wait_start(outer);
}
