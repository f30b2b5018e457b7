/*
 * privileges.h
 *		What a project's owner may do, and what keeps an owner from becoming a superuser.
 */
#ifndef NEON_PRIVILEGES_H
#define NEON_PRIVILEGES_H

#include "patches/patches.h"

#include "tcop/utility.h"

/* A call of ProcessUtility(), which utility.c has intercepted. */
typedef struct NeonUtility
{
	ProcessUtility_hook_type run;
	PlannedStmt *plan;
	const char *query;
	bool		read_only_tree;
	ProcessUtilityContext context;
	ParamListInfo params;
	QueryEnvironment *environment;
	DestReceiver *dest;
	QueryCompletion *completion;
} NeonUtility;

/* Let the server run the statement of the call, or another one in its place. */
static inline void
neon_run_utility(const NeonUtility *call, Node *statement)
{
	PlannedStmt *plan = call->plan;

	if (statement != plan->utilityStmt)
	{
		plan = memcpy(palloc(sizeof(PlannedStmt)), plan, sizeof(PlannedStmt));
		plan->utilityStmt = statement;
	}
	call->run(plan, call->query, call->read_only_tree, call->context, call->params, call->environment, call->dest, call->completion);
}

/* ---- essentials.c: the database and the role that compute_ctl needs */
#define NEON_ADMIN_DATABASE "postgres"

extern void neon_keep_essentials(const Node *statement);

/* ---- catalogs.c: what the server keeps is not the users' data */
struct LockStmt;
extern void neon_guard_catalogs(void);
extern void neon_check_locks(const struct LockStmt *statement);
extern void neon_check_schema_name(const Node *statement);

/* ---- roles.c: a project's owner manages roles, but none that reaches the host */
#define NEON_LOGICAL_ROLE	"neon_logical_replication"	/* as compute_ctl knows it */
#define NEON_SAFE_PATH		"pg_catalog, pg_temp"	/* a search path in which no user can put anything first */

typedef struct NeonIdentity
{
	Oid			user;
	int			context;		/* SECURITY_... flags */
} NeonIdentity;

extern bool neon_is_owner(Oid role);
extern bool neon_outranks(Oid role, Oid author);
extern bool neon_acts_as_owner(void);
extern bool neon_acts_as_superuser(void);
extern bool neon_is_logical_only(Oid role);
extern NeonIdentity neon_elevate(void);
extern void neon_end_elevation(NeonIdentity before);
extern bool neon_run_role_statement(const NeonUtility *call, Node *statement);

/* ---- replication.c, publications.c: an owner replicates logically */
#define NEON_PROPOSER_SLOT	"wal_proposer_" /* each walproposer has a slot of its own, of no use to the next */

extern void neon_guard_slot_functions(void);
extern void neon_check_walsender(const char *user);
extern void neon_check_replication_message(char type);
extern void neon_check_new_slot(void);
extern void neon_check_output_plugin(void);
extern bool neon_run_publication_statement(const NeonUtility *call, Node *statement);

/* ---- extensions.c, scripts.c: an owner installs the extensions of a list */
extern void neon_allow_extensions(void);
extern bool neon_run_extension_statement(const NeonUtility *call, Node *statement);
extern void neon_guard_scripts(void);
extern List *neon_end_script_guard(void);
extern Oid	neon_script_installer(void);
extern void neon_refuse_in_script(const char *what, const char *reason);

/* ---- event_triggers.c: an owner's event trigger never runs as a superuser */
extern Oid	neon_statement_user;	/* who runs the innermost utility statement; InvalidOid outside one */
extern void neon_guard_event_triggers(void);
extern bool neon_is_event_trigger_function(Oid function);
extern bool neon_run_event_trigger_statement(const NeonUtility *call, Node *statement);

/* ---- cron.c: a job runs as the role that has scheduled it */
extern bool neon_cron_writes;	/* one of pg_cron's functions that write cron.job is running */
extern void *neon_wrap_cron(const char *name, void *function);

/* ---- partman.c: a worker that runs the owner's code is no superuser */
extern void neon_guard_partman(const char *name, void *address);

/* ---- foreign.c: a connection made for a user has none of the server's rights */
extern void neon_check_foreign_options(const Node *statement);
extern void neon_guard_local_logins(void);

/* ---- personal_logins.c: roles that connect only while the control plane lists them */
#define NEON_PERSONAL_PREFIX	"neon_person_"	/* as protocols/personal_logins.py has it */

extern bool neon_is_personal_login(const char *role);
extern void neon_guard_personal_logins(void);

/* ---- secrets.c: superusers' passwords stay out of the statistics */
extern void neon_hide_secrets(void);

/* ---- logged_secrets.c: the passwords in failed statements and in pg_cron's jobs stay out of the log */
extern const char *neon_find_credentials(const char *text);
extern size_t neon_length_without_password(const char *text);
extern void neon_hide_logged_secrets(void);

#endif							/* NEON_PRIVILEGES_H */
