/*
 * logins.c
 *		Whether a session's login would still succeed, and could give it the same role and settings.
 *
 * The next login decides that in any case.  A backend that leaves checks it too, because the endpoint
 * may then stay suspended, and a pool must learn of a dead session before it sends a request.  A backend
 * of SQL over HTTP checks it before each request, which the proxy takes for a login.
 */
#include "sessions/sessions.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "access/xact.h"
#include "catalog/pg_authid.h"
#include "catalog/pg_database.h"
#include "catalog/pg_db_role_setting.h"
#include "common/hashfn.h"
#include "libpq/crypt.h"
#include "libpq/libpq-be.h"
#include "miscadmin.h"
#include "utils/acl.h"
#include "utils/fmgroids.h"
#include "utils/rel.h"
#include "utils/syscache.h"

const char *neon_login_secret = NULL;
char	   *(*neon_find_verifier) (const char *role) = NULL;

static bool awaits_request = true;

static uint64
digest_row(Relation catalog, Oid database, Oid role)
{
	ScanKeyData keys[2];
	SysScanDesc scan;
	HeapTuple	row;
	uint64		digest = 0;
	bool		is_null = true;
	Datum		settings = 0;

	ScanKeyInit(&keys[0], Anum_pg_db_role_setting_setdatabase, BTEqualStrategyNumber, F_OIDEQ, database);
	ScanKeyInit(&keys[1], Anum_pg_db_role_setting_setrole, BTEqualStrategyNumber, F_OIDEQ, role);
	scan = systable_beginscan(catalog, DbRoleSettingDatidRolidIndexId, true, NULL, lengthof(keys), keys);
	if ((row = systable_getnext(scan)) != NULL)
		settings = heap_getattr(row, Anum_pg_db_role_setting_setconfig, RelationGetDescr(catalog), &is_null);
	if (!is_null)
	{
		struct varlena *array = PG_DETOAST_DATUM(settings);

		digest = hash_bytes_extended((unsigned char *) array, VARSIZE(array), (uint64) database << 32 | role);
	}
	systable_endscan(scan);
	return digest;
}

/* Of what ALTER ROLE and ALTER DATABASE have stored for this login. */
static uint64
digest_defaults(void)
{
	Relation	catalog = table_open(DbRoleSettingRelationId, AccessShareLock);
	uint64		digest = 0;

	for (int i = 0; i < 4; i++)
		digest += digest_row(catalog, i & 1 ? MyDatabaseId : InvalidOid, i & 2 ? GetAuthenticatedUserId() : InvalidOid);
	table_close(catalog, AccessShareLock);
	return digest;
}

/* The server also gives no password after VALID UNTIL. */
static bool
has_same_password(void)
{
	const char *detail;
	const char *secret = neon_find_verifier ? neon_find_verifier(MyProcPort->user_name) : get_role_password(MyProcPort->user_name, &detail);

	return secret != NULL && strcmp(secret, neon_login_secret) == 0;
}

static bool
may_log_in(void)
{
	Oid			user = GetAuthenticatedUserId();
	HeapTuple	role_row = SearchSysCacheCopy1(AUTHOID, ObjectIdGetDatum(user));
	HeapTuple	database_row = SearchSysCacheCopy1(DATABASEOID, ObjectIdGetDatum(MyDatabaseId));
	Form_pg_authid role;
	Form_pg_database database;

	if (role_row == NULL || database_row == NULL || (neon_login_secret != NULL && !has_same_password()))
		return false;
	role = (Form_pg_authid) GETSTRUCT(role_row);
	database = (Form_pg_database) GETSTRUCT(database_row);
	if (!role->rolcanlogin || !database->datallowconn)
		return false;
	return role->rolsuper ||
		(role->rolconnlimit != 0 && database->datconnlimit != 0 && pg_database_aclcheck(MyDatabaseId, user, ACL_CONNECT) == ACLCHECK_OK);
}

/* In a transaction of its own, so that the abort cleans up after any error of a setting's check. */
static bool
may_restore_settings(void)
{
	MemoryContext context = CurrentMemoryContext;
	uint32		held = InterruptHoldoffCount,
				held_cancels = QueryCancelHoldoffCount;
	volatile bool may = true;

	StartTransactionCommand();
	PG_TRY();
	{
		neon_check_settings();
		CommitTransactionCommand();
	}
	PG_CATCH();
	{
		ErrorData  *error;

		InterruptHoldoffCount = held;	/* an error resets these */
		QueryCancelHoldoffCount = held_cancels;
		MemoryContextSwitchTo(context);
		error = CopyErrorData();
		FlushErrorState();
		AbortCurrentTransaction();
		ereport(LOG_SERVER_ONLY, (errmsg("a kept session cannot resume: %s", error->message)));
		may = false;
	}
	PG_END_TRY();
	MemoryContextSwitchTo(context);
	return may;
}

/* Between transactions.  The first call notes the defaults, so it must precede the first statement. */
static uint8
find_changed_login(bool checks)
{
	static uint64 defaults;
	static bool is_known = false;
	MemoryContext context = CurrentMemoryContext;
	uint8		obstacle = NO_OBSTACLE;

	if (is_known && !checks)
		return NO_OBSTACLE;
	StartTransactionCommand();
	if (!is_known)
		defaults = digest_defaults();
	is_known = true;
	if (checks)
		obstacle = !may_log_in() ? OBSTACLE_LOGIN : digest_defaults() != defaults ? OBSTACLE_OTHER_DEFAULTS : NO_OBSTACLE;
	CommitTransactionCommand();
	MemoryContextSwitchTo(context);
	return obstacle;
}

uint8
neon_find_login_obstacle(bool leaves)
{
	uint8		obstacle = find_changed_login(leaves);

	return leaves && obstacle == NO_OBSTACLE && !may_restore_settings() ? OBSTACLE_STATE : obstacle;
}

/* After DISCARD ALL, with which the proxy puts a session into its pool. */
void
neon_await_request(void)
{
	awaits_request = true;
}

/* Bytes have come for a backend of SQL over HTTP.  After the error of an idle timeout, the proxy repeats them with a new login. */
void
neon_check_request(void)
{
	sigjmp_buf *handler = PG_exception_stack;

	if (!awaits_request || !IsNormalProcessingMode() || IsTransactionOrTransactionBlock())
		return;
	awaits_request = false;
	PG_exception_stack = NULL;	/* an error is fatal */
	HOLD_CANCEL_INTERRUPTS();
	if (find_changed_login(true) != NO_OBSTACLE)
		ereport(FATAL,
				(errcode(ERRCODE_IDLE_SESSION_TIMEOUT),
				 errmsg("terminating pooled connection because its role or database has changed")));
	RESUME_CANCEL_INTERRUPTS();
	PG_exception_stack = handler;
}
