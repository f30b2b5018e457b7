/*
 * transient_files.c
 *		The transient state of absent pages, in one small file for each chunk that has any.
 *
 * Invariant: while a transaction runs that needs the state of an absent block, the chunk's file
 * has it, as of the block's last eviction.  Each eviction replaces or removes it before the block
 * becomes absent.  Only the cache worker writes, and it renames whole files into place, so
 * readers take no lock and a full disk loses nothing.
 *
 * A file whose round is settled has expired: it counts as missing, whether or not it is removed yet.
 */
#include "cache/cache.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/file_perm.h"
#include "storage/fd.h"

#define DIRECTORY	"neon.transient"
#define NEW_FILE	DIRECTORY "/new"
#define PATH_SIZE	64
#define PACKED_HEAD	offsetof(NeonPacked, data)

/* The used part of each block's NeonPacked follows. */
typedef struct Header
{
	pg_crc32c	crc;			/* of the rest of it */
	uint32		round;			/* in which state was last added */
	uint32		starts[NEON_CHUNK_BLOCKS + 1];	/* offsets in the file; a block without state has that of the next */
} Header;

typedef enum Opened
{
	OPENED, MISSING, FAILED		/* the last: errno says why */
} Opened;

static bool may_have_files = true;	/* an earlier worker may have left some */

static pg_crc32c
crc_of(const void *data, size_t size)
{
	pg_crc32c	crc;

	INIT_CRC32C(crc);
	COMP_CRC32C(crc, data, size);
	FIN_CRC32C(crc);
	return crc;
}

static pg_crc32c
crc_of_header(const Header *header)
{
	return crc_of(&header->round, sizeof(Header) - offsetof(Header, round));
}

/* As after a lost write of a relation file: the end of the server also ends the transactions that would get wrong answers. */
static void
check_intact(bool is_intact, const char *path)
{
	if (!is_intact)
		ereport(PANIC,
				(errcode(ERRCODE_DATA_CORRUPTED),
				 errmsg("file \"%s\" of the local cache is damaged", path),
				 errhint("Check the disk of this host. The next start has every acknowledged commit.")));
}

static void
make_path(char *path, const NeonMapEntry *entry, BlockNumber block)
{
	snprintf(path, PATH_SIZE, DIRECTORY "/%u.%u.%u.%u", entry->spc, entry->db, entry->rel, block / NEON_CHUNK_BLOCKS);
}

/* Saves most readers the attempt to open a file. */
static bool
may_have_file(const NeonMapEntry *entry, BlockNumber block)
{
	return entry->fork == MAIN_FORKNUM &&
		__atomic_load_n(&neon_chunk_at(entry->db, entry->rel, block)->saved, __ATOMIC_SEQ_CST) > neon_settled_round();
}

static Opened
open_file(const char *path, int *fd, Header *header)
{
	if ((*fd = BasicOpenFile(path, O_RDONLY | O_CLOEXEC)) < 0)
		return errno == ENOENT ? MISSING : FAILED;
	check_intact(pread(*fd, header, sizeof(Header), 0) == sizeof(Header) && EQ_CRC32C(header->crc, crc_of_header(header)), path);
	if (header->round > neon_settled_round())
		return OPENED;
	close(*fd);
	return MISSING;
}

static void
read_packed(const char *path, int fd, const Header *header, int index, NeonPacked *packed)
{
	uint32		bytes = header->starts[index + 1] - header->starts[index];

	packed->size = 0;
	if (bytes == 0)
		return;
	check_intact(bytes > PACKED_HEAD && bytes <= PACKED_HEAD + sizeof(NeonTransient) &&
				 pread(fd, packed, bytes, header->starts[index]) == bytes && packed->size == bytes - PACKED_HEAD &&
				 EQ_CRC32C(packed->crc, crc_of(packed->data, packed->size)), path);
}

/* In the postmaster: the transactions of an earlier server have ended, and rounds begin again. */
void
neon_reset_transient_files(void)
{
	if ((access(DIRECTORY, F_OK) == 0 && !rmtree(DIRECTORY, true)) || MakePGDirectory(DIRECTORY) != 0)
		ereport(FATAL, (errcode_for_file_access(), errmsg("could not make an empty directory \"%s\": %m", DIRECTORY)));
}

void
neon_pack_transient(char *page, NeonPacked *packed)
{
	NeonTransient state;
	int32		size;

	packed->size = 0;
	if (!neon_extract_transient(page, &state))
		return;
	size = pglz_compress((const char *) &state, sizeof(state), packed->data, PGLZ_strategy_always);
	if (size <= 0 || size >= (int32) sizeof(state))
		memcpy(packed->data, &state, size = sizeof(state));
	packed->size = size;
	packed->crc = crc_of(packed->data, size);
}

static bool
replace_file(const char *path, const void *content, size_t size)
{
	int			fd = BasicOpenFile(NEW_FILE, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC);
	bool		ok = fd >= 0 && write(fd, content, size) == (ssize_t) size;

	may_have_files = true;
	return fd >= 0 && close(fd) == 0 && ok && rename(NEW_FILE, path) == 0;
}

/* Before the chosen blocks of a chunk become absent.  False when they must not, as on a full disk. */
bool
neon_save_transient(const NeonMapEntry *entry, BlockNumber first, const bool *chosen, const NeonPacked *packed)
{
	static char content[sizeof(Header) + NEON_CHUNK_BLOCKS * sizeof(NeonPacked)];
	NeonChunk  *chunk = neon_chunk_at(entry->db, entry->rel, first);
	Header		old,
				new = {.starts = {sizeof(Header)}};
	char		path[PATH_SIZE];
	bool		adds = false;
	Opened		opened;
	int			fd = -1;

	Assert(LWLockHeldByMeInMode(neon_chunk_lock(chunk), LW_EXCLUSIVE));
	for (int i = 0; i < NEON_CHUNK_BLOCKS; i++)
		adds |= chosen[i] && packed[i].size > 0;
	make_path(path, entry, first);
	opened = may_have_file(entry, first) ? open_file(path, &fd, &old) : MISSING;
	if (opened == FAILED || (opened == MISSING && !adds))
		return opened == MISSING;
	for (int i = 0; i < NEON_CHUNK_BLOCKS; i++)
	{
		NeonPacked	kept;
		const NeonPacked *state = chosen[i] ? &packed[i] : &kept;
		uint32		bytes;

		kept.size = 0;
		if (!chosen[i] && opened == OPENED)
			read_packed(path, fd, &old, i, &kept);
		NeonEnsure(state->size <= sizeof(NeonTransient));
		bytes = state->size > 0 ? PACKED_HEAD + state->size : 0;
		memcpy(content + new.starts[i], state, bytes);
		new.starts[i + 1] = new.starts[i] + bytes;
	}
	if (opened == OPENED)
		close(fd);
	if (new.starts[NEON_CHUNK_BLOCKS] == sizeof(Header))
		return unlink(path) == 0;
	new.round = adds ? neon_round() : old.round;
	new.crc = crc_of_header(&new);
	memcpy(content, &new, sizeof(new));
	NeonEnsure(new.round > neon_settled_round());
	__atomic_store_n(&chunk->saved, Max(chunk->saved, new.round), __ATOMIC_SEQ_CST);
	return replace_file(path, content, new.starts[NEON_CHUNK_BLOCKS]);
}

/* Complete a page that the pageserver has sent.  NULL, or why it must not be used.  Raises no ERROR, which the ring would not survive. */
const char *
neon_restore_transient(const NeonMapEntry *entry, BlockNumber block, char *page)
{
	static char failure[256];
	char		path[PATH_SIZE];
	Header		header;
	NeonPacked	packed;
	NeonTransient state;
	Opened		opened;
	int			fd;

	if (likely(!may_have_file(entry, block)))
		return NULL;
	make_path(path, entry, block);
	if ((opened = open_file(path, &fd, &header)) == MISSING)
		return NULL;
	if (opened == FAILED)
	{
		snprintf(failure, sizeof(failure), "The compute could not open its file \"%s\": %m.", path);
		return failure;
	}
	read_packed(path, fd, &header, block % NEON_CHUNK_BLOCKS, &packed);
	close(fd);
	if (packed.size == 0)
		return NULL;
	if (packed.size == sizeof(state))
		memcpy(&state, packed.data, sizeof(state));
	else
		check_intact(pglz_decompress(packed.data, packed.size, (char *) &state, sizeof(state), true) == sizeof(state), path);

	/*
	 * Read-ahead also gets other versions.  One that is newer has been changed in shared buffers, from where it
	 * will be written over this copy.  One that is older was requested before an eviction, and has a void stamp.
	 */
	if (neon_apply_transient(page, &state) || PageGetLSN(page) > state.lsn)
		return NULL;
	snprintf(failure, sizeof(failure), "Its page, with LSN %X/%X, has other tuples than the one that was evicted with LSN %X/%X.",
			 LSN_FORMAT_ARGS(PageGetLSN(page)), LSN_FORMAT_ARGS(state.lsn));
	return failure;
}

/* In the worker, when the settled round has advanced. */
void
neon_expire_transient_files(void)
{
	DIR		   *directory;
	struct dirent *item;

	if (!may_have_files)
		return;
	may_have_files = false;
	(void) unlink(NEW_FILE);	/* of a write that has failed */
	directory = AllocateDir(DIRECTORY);
	while ((item = ReadDir(directory, DIRECTORY)) != NULL)
	{
		char		path[MAXPGPATH];
		Header		header;
		Opened		opened;
		int			fd;

		if (!isdigit((unsigned char) item->d_name[0]))
			continue;
		snprintf(path, sizeof(path), DIRECTORY "/%s", item->d_name);
		if ((opened = open_file(path, &fd, &header)) == OPENED)
			close(fd);
		if (opened != MISSING || unlink(path) != 0)
			may_have_files = true;
	}
	FreeDir(directory);
}
