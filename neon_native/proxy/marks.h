/*
 * The messages from a backend to the proxy that keeps its session; see docs/internals/sessions.md.  No client sees them.
 *
 * A mark follows each ReadyForQuery outside a transaction.  After the tag and the length it has a byte of flags, a byte with the
 * obstacle, the number of the client's bytes that the backend has executed (64 bits), and changes of the snapshot.
 *
 * Proxies and computes of different releases work together: change nothing here without another name for the startup parameter,
 * except to append an obstacle.
 */
#ifndef NEON_MARKS_H
#define NEON_MARKS_H

#define SECRET_TAG '^'			/* during a login: what Postgres has checked the password with */
#define CLEAR_TAG '_'			/* during a login: the last message in TLS; the proxy answers with this one byte, in the clear */
#define MARK_TAG '~'
#define MARK_HEAD_BYTES 15

#define MARK_REPLACES 1			/* the snapshot begins anew */
#define MARK_LEAVES 2			/* the backend executes nothing more; the rest of its stream is an echo of the rest of its input */

#define MARK_NOT_IDLE UINT64_MAX	/* in place of the number: the backend has read more already */
#define SNAPSHOT_MAX_BYTES (8 << 20)

/* Why a session cannot resume. */
enum
{
	NO_OBSTACLE,
	OBSTACLE_IN_FLIGHT,
	OBSTACLE_TOO_LARGE,
	OBSTACLE_TEMPORARY_OBJECTS,
	OBSTACLE_LISTEN,
	OBSTACLE_HELD_CURSOR,
	OBSTACLE_ADVISORY_LOCK,
	OBSTACLE_LIBRARY,
	OBSTACLE_RANDOM_SEED,
	OBSTACLE_REPLICATION,
	OBSTACLE_ASYNCHRONOUS_COMMIT,
	OBSTACLE_TIME_LITERAL,
	OBSTACLE_UNLOGGED_TABLES,
	OBSTACLE_LOGIN,
	OBSTACLE_OTHER_DEFAULTS,
	OBSTACLE_STATE
};

#endif
