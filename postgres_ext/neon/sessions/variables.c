/*
 * variables.c
 *		The settings and the role of a session.
 *
 * They come from the server's own table, because pg_settings omits the role and
 * custom settings such as app.tenant, on which row security depends.
 */
#include "sessions/sessions.h"

#include "common/hashfn.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/guc_tables.h"
#include "utils/memutils.h"

typedef struct config_generic Setting;

bool		neon_settings_may_differ = true;	/* from the last record */
bool		neon_library_may_set = false;	/* C code needs no statement for that: see pg_trgm's set_limit() */
bool		neon_has_random_seed = false;

static GucRealAssignHook server_assign_seed;

static void
visit_settings(void (*visit) (Setting *, void *), void *arg)
{
#if NEON_HASHED_SETTINGS
	/* get_guc_variables() would sort them at each call */
	static HTAB *table = NULL;
	HASH_SEQ_STATUS scan;
	struct
	{
		const char *name;
		Setting    *setting;
	}		   *entry;

	if (table == NULL && (table = neon_find_table("GUC hash table")) == NULL)
		elog(FATAL, "could not find the server's table of settings");
	hash_seq_init(&scan, table);
	while ((entry = hash_seq_search(&scan)) != NULL)
		visit(entry->setting, arg);
#else
	Setting   **all = get_guc_variables();

	for (int i = 0, count = GetNumConfigOptions(); i < count; i++)
		visit(all[i], arg);
#endif
}

static const char *
value_of(const Setting *setting)
{
	const char *value;

	if (setting->vartype == PGC_REAL)	/* the server shows six digits */
		return psprintf("%.17g", *NeonTypedSetting(setting, real)->variable);
	value = GetConfigOption(setting->name, false, false);
	return value == NULL ? "" : value;
}

static void
digest_if_of_login(Setting *setting, void *digest)
{
	if (setting->source >= PGC_S_GLOBAL && setting->source <= PGC_S_DATABASE_USER)
	{
		char	   *text = psprintf("%s=%s", setting->name, value_of(setting));

		*(uint64 *) digest += hash_bytes_extended((unsigned char *) text, strlen(text), 0);
	}
}

/* Of what ALTER ROLE and ALTER DATABASE have given this backend.  Call it before the first statement. */
uint64
neon_digest_login_settings(void)
{
	uint64		digest = 0;

	visit_settings(digest_if_of_login, &digest);
	return digest;
}

/* The roles, the seed, and those of a transaction. */
static bool
is_special(const Setting *setting)
{
	return (setting->flags & GUC_NO_RESET_ALL) != 0;
}

static void
put_if_own(Setting *setting, void *out)
{
	bool		is_set = setting->source == PGC_S_SESSION;

	/* After SET LOCAL a custom setting is empty and no longer unknown, which current_setting() tells apart. */
	if (!is_set && !(setting->flags & GUC_CUSTOM_PLACEHOLDER))
		return;
	if (is_special(setting))
		return;
	neon_put_text(out, setting->name);
	pq_sendbyte(out, is_set);
	if (is_set)
		neon_put_text(out, value_of(setting));
}

void
neon_put_settings(StringInfo out, bool all)
{
	static StringInfoData last;
	StringInfoData fields;

	if (!all && !neon_settings_may_differ && !neon_library_may_set)
		return;
	neon_settings_may_differ = false;
	initStringInfo(&fields);
	/* by OID: a name can pass to another role */
	pq_sendint32(&fields, GetSessionUserId());
	pq_sendint32(&fields, GetCurrentRoleId());
	visit_settings(put_if_own, &fields);
	if (!all && fields.len == last.len && memcmp(fields.data, last.data, last.len) == 0)
		return;
	neon_put_record(out, RECORD_SETTINGS, &fields);
	if (last.data != NULL)
		pfree(last.data);
	last.data = memcpy(MemoryContextAlloc(TopMemoryContext, fields.len), fields.data, fields.len);
	last.len = fields.len;
}

/* As SET would.  Without "changes" it makes only the checks. */
static bool
try_to_set(const char *name, const char *value, bool changes, int elevel)
{
	return set_config_option(name, value, superuser() ? PGC_SUSET : PGC_USERSET, PGC_S_SESSION, GUC_ACTION_SET, changes, elevel, false) != 0;
}

static bool
set(const char *name, const char *value, int elevel)
{
	return try_to_set(name, value, true, elevel);
}

/* An extension's script can leave a superuser's setting in the owner's session, usually with the value that it had anyway. */
static bool
has_value(const char *name, const char *value)
{
	const Setting *setting = neon_find_setting(name);

	return !(setting->flags & GUC_SUPERUSER_ONLY) && strcmp(value_of(setting), value) == 0;
}

/* The right to a setting may be the login role's or the current role's, so both try. */
void
neon_restore_settings(StringInfo in)
{
	Oid			session_user = pq_getmsgint(in, 4);
	Oid			role = pq_getmsgint(in, 4);
	List	   *refused = NIL;

	ResetAllOptions();			/* those of a login trigger */
	while (in->cursor < in->len)
	{
		const char *name = neon_get_text(in);
		const char *value = pq_getmsgbyte(in) ? neon_get_text(in) : NULL;

		if (!set(name, value, DEBUG1) && value != NULL && !has_value(name, value))
			refused = lappend(lappend(refused, (void *) name), (void *) value);
	}
	if (GetUserNameFromId(session_user, true) == NULL || (OidIsValid(role) && GetUserNameFromId(role, true) == NULL))
		elog(ERROR, "its role was dropped");
	if (session_user != GetSessionUserId())
		(void) set("session_authorization", GetUserNameFromId(session_user, false), ERROR);
	if (role != GetCurrentRoleId())
		(void) set("role", OidIsValid(role) ? GetUserNameFromId(role, false) : "none", ERROR);
	for (int i = 0; i < list_length(refused); i += 2)
		(void) set(list_nth(refused, i), list_nth(refused, i + 1), ERROR);
}

/* Whether this role may, without changing anything. */
static bool
could_set(Oid role, const char *name, const char *value, int elevel)
{
	Oid			before;
	int			context;
	bool		could;

	GetUserIdAndSecContext(&before, &context);
	SetUserIdAndSecContext(role, context);	/* after an error, the abort undoes this */
	could = try_to_set(name, value, false, elevel);
	SetUserIdAndSecContext(before, context);
	return could;
}

/* Only the server's own settings: a library may make its settings again when the next backend loads it. */
static void
check_if_own(Setting *setting, void *unused)
{
	const char *name = setting->name;
	const char *initial = NULL;

	if (setting->source != PGC_S_SESSION || is_special(setting) || strchr(name, '.') != NULL)
		return;
	if (could_set(GetAuthenticatedUserId(), name, value_of(setting), DEBUG1))
		return;
	if (!(setting->flags & GUC_SUPERUSER_ONLY))
		initial = GetConfigOptionResetString(name);
	if (initial == NULL || !has_value(name, initial))
		(void) could_set(GetUserId(), name, value_of(setting), ERROR);
}

/* Raises the error that neon_restore_settings() would raise now. */
void
neon_check_settings(void)
{
	Oid			login = GetAuthenticatedUserId();

	if (GetSessionUserId() != login)
		(void) could_set(login, "session_authorization", GetUserNameFromId(GetSessionUserId(), false), ERROR);
	if (OidIsValid(GetCurrentRoleId()))
		(void) could_set(login, "role", GetUserNameFromId(GetCurrentRoleId(), false), ERROR);
	visit_settings(check_if_own, NULL);
}

static bool
differs_from_login(const Setting *setting)
{
#define DIFFERS(typed) (*(typed)->variable != (typed)->reset_val)
	const struct config_string *text = NeonTypedSetting(setting, string);

	switch (setting->vartype)
	{
		case PGC_BOOL:
			return DIFFERS(NeonTypedSetting(setting, bool));
		case PGC_INT:
			return DIFFERS(NeonTypedSetting(setting, int));
		case PGC_REAL:
			return DIFFERS(NeonTypedSetting(setting, real));
		case PGC_ENUM:
			return DIFFERS(NeonTypedSetting(setting, enum));
		default:
			return strcmp(*text->variable ? *text->variable : "", text->reset_val ? text->reset_val : "") != 0;
	}
}

static void
note_if_own(Setting *setting, void *found)
{
	/* Drivers set these on each connection, for the formats that they parse.  The last ones end with their transaction. */
	static const char *const of_drivers[] = {
		"application_name", "bytea_output", "client_encoding", "client_min_messages", "extra_float_digits", "IntervalStyle",
		"transaction_deferrable", "transaction_isolation", "transaction_read_only"
	};

	if (setting->source != PGC_S_SESSION)
		return;
	for (size_t i = 0; i < lengthof(of_drivers); i++)
		if (strcmp(setting->name, of_drivers[i]) == 0)
			return;
	*(bool *) found |= differs_from_login(setting);
}

/* Whether a new connection would have another role or setting. */
bool
neon_has_own_settings(void)
{
	bool		found = false;

	visit_settings(note_if_own, &found);
	return found;
}

static Datum
neon_set_config(PG_FUNCTION_ARGS)
{
	if (neon_session_is_kept && !PG_ARGISNULL(0))
		neon_settings_may_differ = true;
	return set_config_by_name(fcinfo);
}

static Datum
neon_setseed(PG_FUNCTION_ARGS)
{
	neon_has_random_seed = true;
	return setseed(fcinfo);
}

/* For SET, set_config() and the SET clause of a function.  The server's check hook says whether the value takes effect. */
static void
assign_seed(double value, void *takes_effect)
{
	neon_has_random_seed |= *(int *) takes_effect != 0;
	server_assign_seed(value, takes_effect);
}

void
neon_watch_settings(void)
{
	struct config_real *seed = NeonTypedSetting(neon_find_setting("seed"), real);

	server_assign_seed = seed->assign_hook;
	seed->assign_hook = assign_seed;
	neon_replace_function(set_config_by_name, neon_set_config, "set_config_by_name");
	neon_replace_function(setseed, neon_setseed, "setseed");
}
