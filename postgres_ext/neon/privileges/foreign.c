/*
 * foreign.c
 *		A connection that the server makes for a user has none of the server's rights.
 *
 * postgres_fdw connects as the system user of the compute.  That user can read
 * files, which libpq's options can name, and logs in as the superuser through the
 * Unix socket without a password.  postgres_fdw notices the latter only when it is
 * connected, and the options of the connection can have loaded a library by then.
 */
#include "privileges/privileges.h"

#include <fcntl.h>
#include <signal.h>
#include <sys/socket.h>
#include <unistd.h>

#include "commands/defrem.h"
#include "miscadmin.h"
#include "storage/proc.h"
#include "storage/procarray.h"

static const char *const file_options[] = {
	"passfile", "service", "servicefile", "sslcert", "sslcrl", "sslcrldir", "sslkey", "sslkeylogfile", "sslrootcert",
	"oauth_ca_file"
};

static ClientAuthentication_hook_type previous_client_authentication = NULL;

static bool
names_file(DefElem *option)
{
	if (option->arg == NULL || (strcmp(option->defname, "sslrootcert") == 0 && strcmp(defGetString(option), "system") == 0))
		return false;
	for (size_t i = 0; i < lengthof(file_options); i++)
		if (strcmp(option->defname, file_options[i]) == 0)
			return true;
	return false;
}

void
neon_check_foreign_options(const Node *statement)
{
	List	   *options = NIL;
	ListCell   *cell;

	if (IsA(statement, CreateForeignServerStmt))
		options = ((const CreateForeignServerStmt *) statement)->options;
	else if (IsA(statement, AlterForeignServerStmt))
		options = ((const AlterForeignServerStmt *) statement)->options;
	else if (IsA(statement, CreateUserMappingStmt))
		options = ((const CreateUserMappingStmt *) statement)->options;
	else if (IsA(statement, AlterUserMappingStmt))
		options = ((const AlterUserMappingStmt *) statement)->options;
	foreach(cell, options)
		if (names_file(lfirst_node(DefElem, cell)) && !superuser())
			ereport(ERROR,
					(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
					 errmsg("permission denied to set option \"%s\"", lfirst_node(DefElem, cell)->defname),
					 errdetail("Only a superuser may name a file of the server.")));
}

/* The parent of a process, and whether it is one of some Postgres; false if it cannot be seen. */
static bool
inspect_process(pid_t pid, int *parent, bool *is_postgres)
{
	char		status[256];
	int			file = open(psprintf("/proc/%d/stat", (int) pid), O_RDONLY | O_CLOEXEC);
	ssize_t		length;

	if (file < 0)
		return false;
	length = read(file, status, sizeof(status) - 1);
	close(file);
	status[Max(length, 0)] = '\0';
	*is_postgres = strstr(status, " (postgres) ") != NULL;
	return strrchr(status, ')') != NULL && sscanf(strrchr(status, ')'), ") %*c %d", parent) == 1;
}

/* May the process at the other end of the socket log in as what its system user stands for? */
static bool
may_skip_password(const Port *port)
{
	struct ucred peer;
	socklen_t	size = sizeof(peer);
	int			parent;
	bool		is_postgres;
	PGPROC	   *backend;

	if (getsockopt(port->sock, SOL_SOCKET, SO_PEERCRED, &peer, &size) != 0)
		return false;
	if (peer.uid != geteuid() || peer.pid == 0)
		return true;
	/* one that has ended may have been a backend, and its startup options are here all the same */
	if (!inspect_process(peer.pid, &parent, &is_postgres))
		return kill(peer.pid, 0) == 0;
	/* of another server that shares our system user, the role is unknown: postgres_fdw will refuse the rest */
	if (parent != PostmasterPid)
		return !is_postgres || port->cmdline_options == NULL;
	backend = BackendPidGetProc(peer.pid);
	return backend != NULL && OidIsValid(backend->roleId) && superuser_arg(backend->roleId);
}

static void
check_local_login(Port *port, int status)
{
	if (status == STATUS_OK && port->raddr.addr.ss_family == AF_UNIX &&
		(port->hba->auth_method == uaPeer || port->hba->auth_method == uaTrust) && !may_skip_password(port))
		ereport(FATAL,
				(errcode(ERRCODE_INVALID_AUTHORIZATION_SPECIFICATION),
				 errmsg("password is required"),
				 errdetail("Only a superuser's session may connect as the system user of the server.")));
	if (previous_client_authentication)
		previous_client_authentication(port, status);
}

void
neon_guard_local_logins(void)
{
	previous_client_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = check_local_login;
}
