/*
 * standby.c
 *		A read-only compute: a replica, or the database as it was at one LSN.
 *
 * Both are stock hot standbys.  Neither may be promoted: it has no walproposer, and the
 * storage knows no second Postgres timeline.  A replica can hand its files to a new primary
 * instead (compute/node/standby_node.py).
 *
 * The past has the passwords of its time, which may have been replaced for a reason.  So
 * compute_ctl gives it today's in a file.  Its pg_hba.conf says "trust" for TCP, and the
 * exchange that the server would make is made here, with those.
 */
#include "neon.h"

#include <unistd.h>

#include "access/xlog.h"
#include "libpq/sasl.h"
#include "libpq/scram.h"
#include "storage/buf_internals.h"
#include "storage/fd.h"
#include "storage/ipc.h"
#include "utils/fmgrprotos.h"
#include "utils/memutils.h"
#include "utils/resowner.h"

#define VERIFIERS_FILE	"neon.verifiers"	/* pairs of a role's name and its verifier, each ended by a zero */
#define FLUSH_FILE		"neon.flush"

static ClientAuthentication_hook_type previous_client_authentication = NULL;

/* NULL when the role may not log in today. */
static char *
verifier_of(const char *role)
{
	FILE	   *file = AllocateFile(VERIFIERS_FILE, PG_BINARY_R);
	char	   *name = NULL,
			   *verifier = NULL,
			   *found = NULL;
	size_t		name_size = 0,
				verifier_size = 0;

	if (file == NULL)
		ereport(FATAL, (errcode_for_file_access(), errmsg("could not open file \"%s\": %m", VERIFIERS_FILE)));
	while (found == NULL && getdelim(&name, &name_size, '\0', file) > 0 && getdelim(&verifier, &verifier_size, '\0', file) > 0)
		if (strcmp(name, role) == 0)
			found = pstrdup(verifier);
	free(name);
	free(verifier);
	FreeFile(file);
	return found;
}

static void
ask_todays_password(Port *port, int status)
{
	if (status == STATUS_OK && port->raddr.addr.ss_family != AF_UNIX && port->hba->auth_method == uaTrust)
	{
		const char *detail = NULL;
		char	   *verifier = verifier_of(port->user_name);

		status = neon_check_sasl(&pg_be_scram_mech, port, verifier, &detail);
		if (status == STATUS_EOF)
			proc_exit(0);
		if (status != STATUS_OK)
			ereport(FATAL,
					(errcode(ERRCODE_INVALID_PASSWORD),
					 errmsg("password authentication failed for user \"%s\"", port->user_name),
					 errhint("The past is read with the role's present password.")));
		if (neon_is_http_session())
		{
			neon_login_secret = MemoryContextStrdup(TopMemoryContext, verifier);
			neon_find_verifier = verifier_of;
		}
	}
	if (previous_client_authentication)
		previous_client_authentication(port, status);
}

static Datum
refuse_promotion(PG_FUNCTION_ARGS)
{
	ereport(ERROR,
			(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
			 errmsg("a read-only compute cannot be promoted"),
			 errhint("Connect to the branch's read-write endpoint, or create a branch.")));
	PG_RETURN_BOOL(false);
}

/*
 * A standby's shutdown writes no buffer unless it has replayed a new checkpoint.  compute_ctl asks for
 * that by a file, when replay has reached the end of the WAL, and learns of success by its removal.
 */
void
neon_flush_standby(void)
{
	if (access(FLUSH_FILE, F_OK) != 0)
		return;
	CreateAuxProcessResourceOwner();
	for (int i = 0; i < NBuffers; i++)
	{
		BufferDesc *buffer = GetBufferDescriptor(i);
		uint64		state = LockBufHdr(buffer);
		Oid			database = NeonBufferDbOid(buffer->tag);

		neon_unlock_buffer_header(buffer, state);
		if (state & BM_DIRTY)
			FlushDatabaseBuffers(database);
	}
	if (unlink(FLUSH_FILE) != 0)
		ereport(LOG, (errcode_for_file_access(), errmsg("could not remove file \"%s\": %m", FLUSH_FILE)));
}

void
neon_guard_standby(void)
{
	neon_is_standby = access(STANDBY_SIGNAL_FILE, F_OK) == 0;
	if (neon_is_standby)
		neon_replace_function(pg_promote, refuse_promotion, "pg_promote");
	if (access(VERIFIERS_FILE, F_OK) == 0)
	{
		previous_client_authentication = ClientAuthentication_hook;
		ClientAuthentication_hook = ask_todays_password;
	}
}
