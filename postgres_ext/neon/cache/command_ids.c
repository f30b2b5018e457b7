/*
 * command_ids.c
 *		Whether WAL has everything that the server still needs of a page.
 *
 * WAL carries no command ids, speculative insertion tokens or B-tree vacuum cycle
 * ids, and some index builds log their pages only at the end.  A page that has such
 * state stays in the cache, with one exception that lets a bulk load be larger than
 * the cache: when all tuples of running transactions have one command id, that is
 * saved in a small file, and put back when the page is fetched again.
 */
#include "cache/cache.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "access/htup_details.h"
#include "access/multixact.h"
#include "access/nbtree.h"
#include "access/transam.h"
#include "access/xlog.h"
#include "common/file_perm.h"
#include "storage/proc.h"
#include "storage/procarray.h"
#include "utils/snapmgr.h"

#define DIRECTORY	"neon.cids"	/* a sparse file for each entry of the map, with a CommandId for each block */
#define KNOWN_XIDS	64

typedef enum Progress
{
	ENDED, RUNNING, NO_XID		/* the last: these bytes are no transaction of this cluster */
} Progress;

/* For one chunk: a transaction that has ended meanwhile may still count as running. */
static struct
{
	TransactionId xid;
	Progress	progress;
}			known[KNOWN_XIDS];
static MultiXactId oldest_live_multi;

void
neon_forget_transactions(void)
{
	memset(known, 0, sizeof(known));
	if (RecoveryInProgress())
		return;
	/* TransactionIdIsInProgress() compares with these, and this process takes no snapshots that would set them */
	TransactionXmin = RecentXmin = GetOldestActiveTransactionId();
	/* It also skips the caller's place in the process array.  This process has none, so that would be a session's. */
	MyProc->pgxactoff = -1;
	oldest_live_multi = GetOldestMultiXactId();
}

static Progress
progress_of(TransactionId xid)
{
	int			at = xid % KNOWN_XIDS;

	if (!TransactionIdIsNormal(xid))
		return ENDED;
	if (known[at].xid != xid)
	{
		known[at].xid = xid;
		known[at].progress = !TransactionIdPrecedes(xid, ReadNextTransactionId()) ? NO_XID :
			TransactionIdIsInProgress(xid) ? RUNNING : ENDED;
	}
	return known[at].progress;
}

static Progress
progress_of_deleter(HeapTupleHeader tuple)
{
	MultiXactId multi = HeapTupleHeaderGetRawXmax(tuple),
				oldest,
				next;

	if ((tuple->t_infomask & (HEAP_XMAX_INVALID | HEAP_XMAX_COMMITTED)) || HEAP_XMAX_IS_LOCKED_ONLY(tuple->t_infomask))
		return ENDED;
	if (!(tuple->t_infomask & HEAP_XMAX_IS_MULTI))
		return progress_of(HeapTupleHeaderGetRawXmax(tuple));
	ReadMultiXactIdRange(&oldest, &next);
	if (!MultiXactIdIsValid(multi) || MultiXactIdPrecedes(multi, oldest) || !MultiXactIdPrecedes(multi, next))
		return NO_XID;
	return MultiXactIdPrecedes(multi, oldest_live_multi) ? ENDED : RUNNING;	/* only a session can read its members */
}

/* NULL when the item cannot be a heap tuple: other access methods may have pages without a special space, too. */
static HeapTupleHeader
tuple_of(Page page, ItemId item)
{
	HeapTupleHeader tuple = (HeapTupleHeader) (page + ItemIdGetOffset(item));

	if (ItemIdGetOffset(item) < ((PageHeader) page)->pd_upper || ItemIdGetOffset(item) % MAXIMUM_ALIGNOF != 0 ||
		ItemIdGetLength(item) < SizeofHeapTupleHeader || ItemIdGetOffset(item) + ItemIdGetLength(item) > BLCKSZ ||
		tuple->t_hoff < SizeofHeapTupleHeader || tuple->t_hoff > ItemIdGetLength(item))
		return NULL;
	return tuple;
}

static bool
has_one_command_id(Page page, CommandId *cid)
{
	bool		found = false;

	for (OffsetNumber number = FirstOffsetNumber; number <= PageGetMaxOffsetNumber(page); number++)
	{
		ItemId		item = PageGetItemId(page, number);
		HeapTupleHeader tuple;
		Progress	progress;

		if (!ItemIdIsNormal(item))
			continue;
		if ((tuple = tuple_of(page, item)) == NULL)
			return false;
		/* either hint says that it has ended; COPY FREEZE sets both, and its tuples are visible to every command */
		progress = tuple->t_infomask & HEAP_XMIN_FROZEN ? ENDED : progress_of(HeapTupleHeaderGetRawXmin(tuple));
		progress = Max(progress, progress_of_deleter(tuple));
		if (progress == ENDED)
			continue;
		if (progress == NO_XID || (tuple->t_infomask & HEAP_COMBOCID) || HeapTupleHeaderIsSpeculative(tuple) ||
			(found && *cid != HeapTupleHeaderGetRawCommandId(tuple)))
			return false;
		*cid = HeapTupleHeaderGetRawCommandId(tuple);
		found = true;
	}
	return true;
}

/*
 * May the pageserver's version replace this page, if the pageserver has all its
 * WAL?  *cid is then what neon_save_command_ids() must keep of it.  is_new: the
 * relation was created since the start, so only a page with a later LSN is in WAL.
 */
bool
neon_page_is_logged(char *page, bool is_new, CommandId *cid)
{
	PageHeader	header = (PageHeader) page;

	*cid = FirstCommandId;
	if (header->pd_lower > header->pd_upper || header->pd_upper > header->pd_special || header->pd_special > BLCKSZ ||
		(is_new && PageGetLSN(page) <= neon_map->base_lsn))
		return false;
	if (RecoveryInProgress())
		return true;
	if (header->pd_special == BLCKSZ)
		return has_one_command_id(page, cid);
	if (PageGetSpecialSize(page) == MAXALIGN(sizeof(BTPageOpaqueData)))
	{
		/* other kinds of index have their page id there, which is above all cycle ids */
		BTCycleId	cycle = ((BTPageOpaque) (page + header->pd_special))->btpo_cycleid;

		return cycle == 0 || cycle > MAX_BT_CYCLE_ID;
	}
	return true;
}

static const char *
path_of(const NeonMapEntry *entry)
{
	static char path[64];

	snprintf(path, sizeof(path), DIRECTORY "/%zu", (size_t) ((const char *) entry - (const char *) neon_map));
	return path;
}

/* Keep the command ids of the chosen blocks of a chunk, before they leave the cache.  False when the disk has no room. */
bool
neon_save_command_ids(const NeonMapEntry *entry, BlockNumber first, const bool *chosen, const CommandId *cids)
{
	CommandId	saved[NEON_CHUNK_BLOCKS] = {0};
	off_t		at = (off_t) first * sizeof(CommandId);
	bool		any = false;
	int			fd;
	bool		ok;

	for (int i = 0; i < NEON_CHUNK_BLOCKS; i++)
		any |= chosen[i] && cids[i] != FirstCommandId;
	if (any && mkdir(DIRECTORY, pg_dir_create_mode) != 0 && errno != EEXIST)
		return false;
	fd = open(path_of(entry), O_RDWR | O_CLOEXEC | (any ? O_CREAT : 0), pg_file_create_mode);
	if (fd < 0)
		return !any && errno == ENOENT;
	pg_atomic_write_u32(&neon_map->has_command_ids, 1);
	ok = pread(fd, saved, sizeof(saved), at) >= 0;
	for (int i = 0; i < NEON_CHUNK_BLOCKS; i++)
		if (chosen[i])
			saved[i] = cids[i];
	ok = ok && pwrite(fd, saved, sizeof(saved), at) == sizeof(saved);
	close(fd);
	return ok;
}

/* Complete a page that the pageserver has sent.  Tuples of transactions that have ended need no command id, and get it, too. */
void
neon_restore_command_id(const NeonMapEntry *entry, BlockNumber block, char *page)
{
	CommandId	cid = FirstCommandId;
	int			fd;
	bool		ok;

	if (likely(!pg_atomic_read_u32(&neon_map->has_command_ids)) || entry->fork != MAIN_FORKNUM ||
		((PageHeader) page)->pd_special != BLCKSZ)
		return;
	fd = open(path_of(entry), O_RDONLY | O_CLOEXEC);
	ok = fd < 0 ? errno == ENOENT : pread(fd, &cid, sizeof(cid), (off_t) block * sizeof(cid)) >= 0;
	if (fd >= 0)
		close(fd);
	/* an ERROR would leave the ring one response behind the connection */
	if (!ok)
		ereport(FATAL, (errcode_for_file_access(), errmsg("could not read file \"%s\": %m", path_of(entry))));
	for (OffsetNumber number = FirstOffsetNumber; cid != FirstCommandId && number <= PageGetMaxOffsetNumber(page); number++)
	{
		ItemId		item = PageGetItemId(page, number);
		HeapTupleHeader tuple = ItemIdIsNormal(item) ? tuple_of(page, item) : NULL;

		if (tuple != NULL && !(tuple->t_infomask & HEAP_MOVED))
			HeapTupleHeaderSetCmin(tuple, cid);
	}
}

/* The relation is dropped.  entry may be NULL. */
void
neon_drop_command_ids(const NeonMapEntry *entry)
{
	if (entry != NULL && pg_atomic_read_u32(&neon_map->has_command_ids))
		(void) unlink(path_of(entry));	/* it need not exist, and one that stays does no harm */
}
