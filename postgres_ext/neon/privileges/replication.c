/*
 * replication.c
 *		What REPLICATION allows a role that is no superuser.
 *
 * An owner has it for logical decoding.  Physical WAL and base backups hold the
 * verifiers of superusers, so roles that roles.c has marked get neither.  The
 * server has no hook for replication commands; they are refused at the first
 * message of their answer, which carries no data yet.
 *
 * No commit is possible without the walproposer, so its slot, one more slot and
 * one walsender for its successor are out of everybody's reach but superusers'.
 */
#include "privileges/privileges.h"

#include "miscadmin.h"
#include "replication/slot.h"
#include "replication/walsender.h"
#include "replication/walsender_private.h"
#include "storage/proc.h"
#include "utils/acl.h"
#include "utils/fmgrprotos.h"
#if NEON_REPACK
#include "commands/repack.h"
#endif

static const char *const output_plugins[] = {"pgoutput", "test_decoding", "wal2json", "decoderbufs"};

static bool logical_only = false;	/* the role that this walsender has authenticated */

static void
refuse_physical(void)
{
	ereport(ERROR,
			(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
			 errmsg("permission denied for physical replication"),
			 errdetail("Members of role \"%s\" may use logical replication only.", NEON_LOGICAL_ROLE)));
}

/* A client has authenticated for a replication connection. */
void
neon_check_walsender(const char *user)
{
	Oid			role = get_role_oid(user, true);

	if (superuser_arg(role))
		return;
	/* the server checks the attribute only later, and the role can get it, with the mark, in between */
	logical_only = true;
	if (!has_rolreplication(role))
		return;
	logical_only = neon_is_logical_only(role);
	if (logical_only && !am_db_walsender)
		refuse_physical();
	if (neon_no_walsender_is_free())
		ereport(FATAL,
				(errcode(ERRCODE_TOO_MANY_CONNECTIONS),
				 errmsg("the remaining replication connection is reserved for the compute"),
				 errhint("Increase \"max_wal_senders\".")));
}

/* This walsender is about to send a message of this type. */
void
neon_check_replication_message(char type)
{
	bool		decodes = MyReplicationSlot != NULL && SlotIsLogical(MyReplicationSlot);

	if (!logical_only || type == 'E' || type == 'N')
		return;
	/* 'W' is CopyBothResponse, with which every stream begins */
	if ((type == 'W' && !decodes) || (MyWalSnd != NULL && MyWalSnd->state == WALSNDSTATE_BACKUP))
		refuse_physical();
}

/* A slot is about to get its directory; it is not marked as in use yet. */
void
neon_check_new_slot(void)
{
	int			unused = 0;

	for (int i = 0; i < max_replication_slots; i++)
		unused += !ReplicationSlotCtl->replication_slots[i].in_use;
	/* REPACK CONCURRENTLY has slots of its own */
	if (unused < 2 && !AmRepackWorker() && !neon_acts_as_superuser())
		ereport(ERROR,
				(errcode(ERRCODE_CONFIGURATION_LIMIT_EXCEEDED),
				 errmsg("the remaining replication slot is reserved for the compute"),
				 errhint("Drop a slot or increase \"max_replication_slots\".")));
}

/*
 * A new slot is saved with the name of its plugin before the plugin is loaded.
 * Minor releases without the setting output_plugin_libraries load any path.
 */
void
neon_check_output_plugin(void)
{
	const char *plugin;

	if (MyReplicationSlot == NULL || MyReplicationSlot->data.confirmed_flush != InvalidXLogRecPtr)
		return;
	plugin = NameStr(MyReplicationSlot->data.plugin);
	for (size_t i = 0; i < lengthof(output_plugins); i++)
		if (strcmp(plugin, output_plugins[i]) == 0)
			return;
	if (plugin[0] != '\0' && !AmRepackWorker() && !neon_acts_as_superuser())
		ereport(ERROR,
				(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				 errmsg("permission denied to use output plugin \"%s\"", plugin),
				 errhint("Use pgoutput, test_decoding, wal2json or decoderbufs.")));
}

static void
check_slot_argument(FunctionCallInfo fcinfo)
{
	const char *slot = NameStr(*PG_GETARG_NAME(0));

	if (strncmp(slot, NEON_PROPOSER_SLOT, strlen(NEON_PROPOSER_SLOT)) == 0 && !superuser())
		ereport(ERROR,
				(errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				 errmsg("permission denied for replication slot \"%s\"", slot),
				 errdetail("The prefix \"%s\" is for slots of the compute itself.", NEON_PROPOSER_SLOT)));
}

static Datum
drop_slot(PG_FUNCTION_ARGS)
{
	check_slot_argument(fcinfo);
	return pg_drop_replication_slot(fcinfo);
}

static Datum
advance_slot(PG_FUNCTION_ARGS)
{
	check_slot_argument(fcinfo);
	return pg_replication_slot_advance(fcinfo);
}

void
neon_guard_slot_functions(void)
{
	neon_replace_function(pg_drop_replication_slot, drop_slot, "pg_drop_replication_slot");
	neon_replace_function(pg_replication_slot_advance, advance_slot, "pg_replication_slot_advance");
}
