/*
 * neon.h
 *		A stateless compute on an unmodified Postgres.
 *
 * The files of this directory connect the parts to the server.  Each folder uses only those
 * after it: sessions, prefetch, cache, memory, commit, privileges, patches, base.  Its header includes the
 * next one's, so a call in the other direction does not compile.
 */
#ifndef NEON_H
#define NEON_H

#include "sessions/sessions.h"

/* ---- utility.c: statements that would copy files behind the storage manager */
extern void neon_install_utility_hook(void);

/* ---- admin_database.c: the database postgres can be dropped and created, and yet always exists */
extern bool neon_run_admin_database_statement(const NeonUtility *call, const Node *statement);

/* ---- ddl_trace.c: the WAL says which strong locks a transaction has held */
extern void neon_define_ddl_lock_timeout(void);
extern void neon_trace_ddl(void);
extern void neon_run_traced(const NeonUtility *call, void (*run) (const NeonUtility *));

/* ---- statements.c: the counters of pg_stat_statements, without its view */
extern void neon_define_statements(void);

/* ---- idle_sessions.c: sessions in a pool do not block statements about their database */
extern void neon_watch_pooling(void);
extern void neon_note_discard(void);
extern void neon_close_idle_sessions(const Node *statement);

/* ---- worker.c: self-test, then files for all relations */
extern void neon_register_worker(void);
extern PGDLLEXPORT void neon_worker_main(Datum arg);

/* ---- standby.c: replicas, and the past */
extern void neon_guard_standby(void);
extern void neon_flush_standby(void);

/* ---- outdated_indexes.c: a read-only compute avoids the indexes of another collation version */
extern void neon_omit_outdated_indexes(void);

/* ---- hold.c: nothing acts on the data before compute_ctl has run its first SQL */
extern void neon_hold_logins(void);
extern void neon_hold_workers(void);
extern bool neon_is_held(void);
extern PGDLLEXPORT void neon_held_worker_main(Datum arg);

/* ---- tcp_gate.c: behind a proxy, a server that starts or stops closes new connections unanswered */
extern void neon_gate_tcp(void);

/* ---- endpoint_option.c: a word for the proxy that can reach the server */
extern void neon_accept_endpoint_option(void);

/* ---- channel_binding.c: SCRAM binds a login to the proxy's certificate */
extern void neon_bind_logins_to_proxy(void);

/* ---- traffic.c: the bytes sent to clients */
extern void neon_count_traffic(void);

/* ---- subscriber.c: a barrier and the last error, for the workers of a logical follower */
extern void neon_watch_subscriber(void);

/* ---- explain.c */
extern void neon_explain(const NeonUtility *call, const ExplainStmt *statement);

#endif							/* NEON_H */
