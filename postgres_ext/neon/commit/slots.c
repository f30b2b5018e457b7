/*
 * slots.c
 *		Replication slots outlive the compute: their states travel in the WAL.
 *
 * The server keeps a slot in a small file, which it renames into place whenever
 * the slot has changed.  Its reference to rename() leads here, and the new state
 * becomes a WAL record before it becomes the file.  As the server lets go of
 * nothing that a slot held back before the file is there, this holds for every
 * end of WAL that a later compute may start from: what the slot's last state in
 * the WAL needs has not been vacuumed.
 *
 * Logical decoding begins anew from a snapshot, which is a file, too.  It is in
 * the same record, behind the state: its position and its bytes.
 */
#include "commit/commit.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "access/xlog.h"
#include "access/xloginsert.h"
#include "miscadmin.h"
#include "postmaster/interrupt.h"
#include "replication/slot.h"
#include "storage/fd.h"

#define SLOTS		"pg_replslot/"
#define SNAPSHOTS	"pg_logical/snapshots"
#define LOST_FILE	"neon.lost_wal"

/* the server's file (its declaration is private to slot.c) */
typedef struct SlotFile
{
	uint32		magic;
	uint32		checksum;
	uint32		version;
	uint32		length;
	ReplicationSlotPersistentData slot;
} SlotFile;

/* the server's, too; what is in it does not matter here */
typedef struct SlotSnapshot
{
	XLogRecPtr	lsn;
	size_t		size;			/* 0: there is none */
	char	   *content;
} SlotSnapshot;

/* the last slot that this process made or dropped: nobody is told before a quorum has it */
static XLogRecPtr untold_lsn = InvalidXLogRecPtr;

static bool
read_state(const char *path, SlotFile *state)
{
	int			file = open(path, O_RDONLY | O_CLOEXEC);
	ssize_t		size;

	if (file < 0)
		return false;
	size = read(file, state, sizeof(SlotFile));
	close(file);
	return size == sizeof(SlotFile);
}

/* The position of the first snapshot that decoding from restart_lsn on comes to; 0 without one. */
static XLogRecPtr
find_snapshot(XLogRecPtr restart_lsn)
{
	XLogRecPtr	first = InvalidXLogRecPtr;
	DIR		   *directory = AllocateDir(SNAPSHOTS);
	struct dirent *entry;

	while ((entry = ReadDirExtended(directory, SNAPSHOTS, LOG)) != NULL)
	{
		uint32		high,
					low;
		XLogRecPtr	lsn;

		if (sscanf(entry->d_name, "%X-%X.snap", &high, &low) != 2 || strstr(entry->d_name, ".tmp") != NULL)
			continue;
		lsn = (XLogRecPtr) high << 32 | low;
		if (lsn >= restart_lsn && (first == InvalidXLogRecPtr || lsn < first))
			first = lsn;
	}
	if (directory != NULL)
		FreeDir(directory);
	return first;
}

/* Read the snapshot that the slot needs, if there is one.  False, with errno set, when that fails. */
static bool
read_snapshot(const ReplicationSlotPersistentData *slot, SlotSnapshot *snapshot)
{
	char		path[MAXPGPATH];
	struct stat status;
	int			file;
	bool		complete;

	memset(snapshot, 0, sizeof(SlotSnapshot));
	if (slot->database == InvalidOid || slot->restart_lsn == InvalidXLogRecPtr ||
		(snapshot->lsn = find_snapshot(slot->restart_lsn)) == InvalidXLogRecPtr)
		return true;
	snprintf(path, sizeof(path), SNAPSHOTS "/%X-%X.snap", LSN_FORMAT_ARGS(snapshot->lsn));
	if ((file = open(path, O_RDONLY | O_CLOEXEC)) < 0)
		return false;
	if (fstat(file, &status) == 0)
	{
		snapshot->content = palloc(status.st_size);
		snapshot->size = status.st_size;
	}
	errno = EIO;				/* when it is only cut off */
	complete = snapshot->size > 0 && read(file, snapshot->content, snapshot->size) == (ssize_t) snapshot->size;
	close(file);
	return complete;
}

/* Log the slot's state, or NULL when it is gone. */
static XLogRecPtr
log_state(const char *slot, const SlotFile *state, const SlotSnapshot *snapshot)
{
	char		path[MAXPGPATH];
	size_t		size = state ? sizeof(SlotFile) : 0;

	if (state && snapshot->size > 0)
		size += sizeof(snapshot->lsn) + snapshot->size;
	snprintf(path, sizeof(path), SLOTS "%s/state", slot);
	neon_begin_file_message(path, size);
	if (state)
		XLogRegisterData((char *) state, sizeof(SlotFile));
	if (state && snapshot->size > 0)
	{
		XLogRegisterData((char *) &snapshot->lsn, sizeof(snapshot->lsn));
		XLogRegisterData(snapshot->content, snapshot->size);
	}
	return neon_end_message();
}

/* The slot gets this state.  False, with errno set, when that cannot be told to the WAL. */
static bool
slot_changes(const char *slot, const char *new_path, const char *old_path)
{
	SlotFile	new_state,
				old_state;
	bool		is_new;
	XLogRecPtr	end;
	SlotSnapshot snapshot;

	if (!read_state(new_path, &new_state))
		return false;
	if (new_state.slot.persistency != RS_PERSISTENT)
		return true;
	is_new = !read_state(old_path, &old_state) || old_state.slot.persistency != RS_PERSISTENT;
	if (!is_new && memcmp(&old_state, &new_state, sizeof(SlotFile)) == 0)
		return true;
	if (!read_snapshot(&new_state.slot, &snapshot))
		return false;
	end = log_state(slot, &new_state, &snapshot);
	if (snapshot.content)
		pfree(snapshot.content);
	if (is_new)
		untold_lsn = end;
	return true;
}

static void
slot_goes(const char *slot, const char *path)
{
	SlotFile	state;

	if (read_state(path, &state) && state.slot.persistency == RS_PERSISTENT)
		untold_lsn = log_state(slot, NULL, NULL);
}

/*
 * Nothing may follow the checkpoint of a shutdown, and slots do not change while the server starts.
 * Postgres 18 keeps the request for that checkpoint private, but sets ExitOnAnyError before it.
 */
static bool
may_log(void)
{
	return XLogInsertAllowed() && !(AmCheckpointerProcess() && (ShutdownRequestPending || ExitOnAnyError));
}

/* What is named like a walproposer's slot is forgotten with the compute, so nobody else may make one. */
static void
check_reserved(const char *slot)
{
	if (!neon_is_walproposer())
		ereport(ERROR,
				(errcode(ERRCODE_RESERVED_NAME),
				 errmsg("replication slot name \"%s\" is reserved", slot),
				 errdetail("The prefix \"%s\" is for slots of the compute itself.", NEON_PROPOSER_SLOT)));
}

/* A read-only compute writes no WAL, so a slot would be lost with its next stop. */
static void
check_temporary(const char *directory)
{
	SlotFile	state;

	if (!read_state(psprintf("%s/state", directory), &state) || state.slot.persistency != RS_TEMPORARY)
		ereport(ERROR,
				(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				 errmsg("a read-only compute can have only temporary replication slots"),
				 errhint("Create the slot on the branch's read-write endpoint, or make it temporary.")));
}

static int
neon_rename(const char *from, const char *to)
{
	char		slot[NAMEDATALEN];
	char		path[MAXPGPATH];
	int			length = 0;

	/* slots are named with letters, digits and underscores; a directory "<slot>.tmp" is not yet, or no longer, a slot */
	if (strncmp(to, SLOTS, strlen(SLOTS)) != 0 || sscanf(to + strlen(SLOTS), "%63[a-z0-9_]%n", slot, &length) != 1)
		return rename(from, to);
	if (neon_is_standby)
	{
		if (to[strlen(SLOTS) + length] == '\0')
			check_temporary(from);
		else if (strcmp(to + strlen(SLOTS) + length, "/state") == 0)
			neon_check_output_plugin();
	}
	else if (may_log())
	{
		const char *rest = to + strlen(SLOTS) + length;

		if (strncmp(slot, NEON_PROPOSER_SLOT, strlen(NEON_PROPOSER_SLOT)) == 0)
		{
			if (strcmp(rest, "") == 0)
				check_reserved(slot);
			/* DROP_REPLICATION_SLOT: the server releases the slot when this fails, but not when it throws */
			if (strcmp(rest, ".tmp") == 0 && !neon_acts_as_superuser())
			{
				errno = EACCES;
				return -1;
			}
			return rename(from, to);
		}
		if (strcmp(rest, "") == 0)
			neon_check_new_slot();
		else if (strcmp(rest, "/state") == 0)
			neon_check_output_plugin();
		snprintf(path, sizeof(path), "%s/state", from);
		if (strcmp(rest, "/state") == 0 && !slot_changes(slot, from, to))
			return -1;
		if (strcmp(rest, "") == 0 && !slot_changes(slot, path, to))
			return -1;
		if (strcmp(rest, ".tmp") == 0)
			slot_goes(slot, path);
	}
	return rename(from, to);
}

/* Whoever made or dropped a slot is answered when that will survive the loss of the compute. */
void
neon_wait_for_slots(void)
{
	XLogRecPtr	lsn = untold_lsn;

	if (lsn == InvalidXLogRecPtr)
		return;
	untold_lsn = InvalidXLogRecPtr;
	XLogFlush(lsn);
	neon_wait_for_quorum(lsn);
}

/* Give up the slots whose WAL is lost: compute_ctl says from which segment on there is WAL for slots. */
void
neon_invalidate_slots(void)
{
	FILE	   *file = AllocateFile(LOST_FILE, PG_BINARY_R);
	XLogSegNo	first = 0;

	if (file == NULL)
		return;					/* none is lost */
	if (fscanf(file, UINT64_FORMAT, &first) != 1)
		ereport(WARNING, (errmsg("could not read file \"%s\"", LOST_FILE)));
	FreeFile(file);
	neon_invalidate_slots_before(first);
}

/*
 * The server saves slots with the checkpoint that ends its WAL, which is too late
 * for us: save them now.  Logical ones count as changed by what their readers
 * have confirmed, which this server saves only together with other changes.
 */
void
neon_save_slots(void)
{
#if NEON_SAVES_SLOTS
	CheckPointReplicationSlots(true);
#else
	LWLockAcquire(ReplicationSlotControlLock, LW_SHARED);
	for (int i = 0; i < max_replication_slots; i++)
	{
		ReplicationSlot *slot = &ReplicationSlotCtl->replication_slots[i];

		if (!slot->in_use || !SlotIsLogical(slot))
			continue;
		SpinLockAcquire(&slot->mutex);
		slot->just_dirtied = slot->dirty = true;
		SpinLockRelease(&slot->mutex);
	}
	LWLockRelease(ReplicationSlotControlLock);
	CheckPointReplicationSlots();
#endif
}

void
neon_keep_slots(void)
{
	neon_replace_import(rename, neon_rename, "rename");
}
