/*
 * sessions.h
 *		Sessions that outlive their backend: the proxy holds the connection, and these files describe the session to it.
 *
 * docs/internals/sessions.md has the protocol.  A snapshot is a log of records, each a byte for its kind and then
 * fields.  Any client can send one, so restoring it does only what the client's role could do in SQL.
 */
#ifndef NEON_SESSIONS_H
#define NEON_SESSIONS_H

#include "prefetch/prefetch.h"

#include "libpq/pqformat.h"
#include "utils/hsearch.h"

#include "../../../neon_native/proxy/marks.h"

#define NEON_HTTP_APPLICATION "sql-over-http"	/* as the proxy logs in for it */

enum
{
	RECORD_ORIGIN = 'o',
	RECORD_SETTINGS = 's',		/* all of them */
	RECORD_LIBRARY = 'l',
	RECORD_UNLOGGED = 'u',
	RECORD_STATEMENT = 'p',
	RECORD_DEALLOCATION = 'd',
	RECORD_SEQUENCE = 'q'
};

/* ---- connection.c: marks, and the drain */
enum
{
	DRAIN_KEEPS_ALL = 1,
	DRAIN_LOSES_UNLOGGED
};

extern void neon_keep_sessions(void);
extern bool neon_is_http_session(void);
extern bool neon_drains(void);
extern bool neon_run_drain_statement(const Node *statement);

/* ---- suspension.c: what keeps an endpoint awake */
extern void neon_define_session_states(void);
extern void neon_set_up_suspension(void);
extern void neon_await_client(void);
extern void neon_note_read(bool has_received);
extern bool neon_run_seal_statement(const Node *statement);

/* ---- cancel_keys.c */
extern void neon_forward_signals(void);
extern void neon_set_up_cancel_keys(void);
extern void neon_adopt_cancel_key(const char *key, int length, int64 idle_ms);
extern void neon_note_answer(void);
extern void neon_forward_cancel(const char *packet, ssize_t length);

/* ---- snapshot.c */
extern void neon_note_session_statement(const Node *statement);
extern uint8 neon_describe_session(StringInfo out, bool leaves, uint8 *flags);
extern bool neon_restore_session(StringInfo snapshot, int64 idle_ms);

/* ---- obstacles.c: state that no snapshot has */
extern void neon_watch_obstacles(void);
extern void neon_set_up_obstacles(void);
extern void neon_begin_obstacles(void);
extern void neon_note_obstacles(const Node *statement);
extern uint8 neon_find_lasting_obstacle(void);
extern uint8 neon_find_obstacle(bool leaves);
extern void neon_put_unlogged(StringInfo out, bool all);
extern void neon_restore_unlogged(StringInfo in);

/* ---- logins.c */
extern const char *neon_login_secret;	/* what the server has checked the password with */
extern char *(*neon_find_verifier) (const char *role);	/* set if passwords do not come from pg_authid */
extern uint8 neon_find_login_obstacle(bool leaves);
extern void neon_await_request(void);
extern void neon_check_request(void);

/* ---- libraries.c */
extern bool neon_has_stateful_library;
extern void neon_note_symbol(const char *name, void *address);
extern void neon_end_login(void);
extern void neon_put_libraries(StringInfo out, bool all);
extern void neon_restore_library(StringInfo in);

/* ---- variables.c: settings and the role */
extern bool neon_settings_may_differ;
extern bool neon_library_may_set;
extern bool neon_has_random_seed;
extern void neon_watch_settings(void);
extern bool neon_has_own_settings(void);
extern uint64 neon_digest_login_settings(void);
extern void neon_put_settings(StringInfo out, bool all);
extern void neon_restore_settings(StringInfo in);
extern void neon_check_settings(void);

/* ---- statements.c: prepared statements */
extern void neon_begin_statements(void);
extern void neon_note_parse(void);
extern void neon_note_bind(void);
extern void neon_note_prepare(const char *name);
extern void neon_note_ready(void);
extern bool neon_has_stale_literal(void);
extern bool neon_statements_fit(void);
extern bool neon_put_statements(StringInfo out, bool all);
extern void neon_restore_statement(StringInfo in);
extern void neon_restore_deallocation(StringInfo in);
extern bool neon_restore_unnamed(void);

/* ---- sequences.c: currval() and lastval() */
extern void neon_watch_sequences(void);
extern void neon_forget_sequences(void);
extern void neon_put_sequences(StringInfo out);
extern void neon_restore_sequence(StringInfo in);

/* ---- records.c */
extern bool neon_session_is_kept;
extern void neon_put_text(StringInfo out, const char *text);
extern const char *neon_get_text(StringInfo in);
extern void neon_put_record(StringInfo out, char kind, const StringInfoData *fields);
extern void neon_put_text_record(StringInfo out, char kind, const char *text);
extern void neon_refuse_resume(const char *reason, const char *explanation);
extern HTAB *neon_find_table(const char *name);
extern HTAB *neon_local_locks(void);
extern struct RelationData *neon_cached_relation(Oid oid);

#endif							/* NEON_SESSIONS_H */
