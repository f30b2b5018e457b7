/*
 * smgr_override.c
 *		Put the wrappers into the server's own table of storage manager functions.
 *
 * Two installers behind one table of overrides: a build that exports a storage
 * manager hook would get them through the hook; a stock build has none, and its
 * private "static const f_smgr smgrsw[]" is found in the executable's RELRO
 * segment by the exact run of addresses it must consist of.  Anything that is
 * not exactly as verified is FATAL.
 */
#include "patches/patches.h"

#include <dlfcn.h>
#include <link.h>
#include <sys/mman.h>
#include <unistd.h>

#include "storage/md.h"
#include "utils/elog.h"
#include "utils/fmgrtab.h"
#include "utils/memutils.h"

static List *replaced_symbols = NIL;	/* of builtin SQL functions */

/* The order of f_smgr's members; NULL must be NULL. */
static void *const smgr_table[] = {
	(void *) mdinit,
	NULL,						/* smgr_shutdown */
	(void *) mdopen,
	(void *) mdclose,
	(void *) mdcreate,
	(void *) mdexists,
	(void *) mdunlink,
	(void *) mdextend,
#if NEON_ZERO_EXTEND
	(void *) mdzeroextend,
#endif
	(void *) mdprefetch,
#if NEON_AIO
	(void *) mdmaxcombine,
	(void *) mdreadv,
	(void *) mdstartreadv,
	(void *) mdwritev,
#elif NEON_VECTORED
	(void *) mdreadv,
	(void *) mdwritev,
#else
	(void *) mdread,
	(void *) mdwrite,
#endif
	(void *) mdwriteback,
	(void *) mdnblocks,
	(void *) mdtruncate,
	(void *) mdimmedsync,
#if NEON_VECTORED
	(void *) mdregistersync,
#endif
#if NEON_AIO
	(void *) mdfd,
#endif
};

typedef struct PointerSearch
{
	const void *wanted;
	size_t		size;
	void	  **found;
	int			matches;
	int			segments;
} PointerSearch;

static int
search_program(struct dl_phdr_info *info, size_t size, void *arg)
{
	PointerSearch *search = arg;

	for (int i = 0; i < info->dlpi_phnum; i++)
	{
		const		ElfW(Phdr) *segment = &info->dlpi_phdr[i];
		uintptr_t	start,
					end;

		if (segment->p_type != PT_GNU_RELRO)
			continue;
		search->segments++;
		start = TYPEALIGN(sizeof(void *), info->dlpi_addr + segment->p_vaddr);
		end = info->dlpi_addr + segment->p_vaddr + segment->p_memsz;
		for (uintptr_t at = start; at + search->size <= end; at += sizeof(void *))
			if (memcmp((void *) at, search->wanted, search->size) == 0)
			{
				search->found = (void **) at;
				search->matches++;
			}
	}
	return 1;					/* the first object is the program itself: stop */
}

/* Where the server's read-only data has exactly this run of pointers; FATAL unless it is there once. */
static void **
find_pointers(const void *wanted, size_t size, const char *what)
{
	PointerSearch search = {.wanted = wanted,.size = size};

	dl_iterate_phdr(search_program, &search);
	if (search.matches != 1)
		ereport(FATAL,
				(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				 errmsg("%s was found %d times, expected once", what, search.matches),
				 errdetail("Searched %d read-only segments of the server. Build: %s.", search.segments, PG_VERSION_STR),
				 errhint("\"neon\" must be the first of shared_preload_libraries.")));
	return search.found;
}

/* Change one pointer of the server's read-only data. */
void
neon_replace_pointer(void **place, void *value)
{
	size_t		page_size = (size_t) sysconf(_SC_PAGESIZE);
	void	   *page = (void *) TYPEALIGN_DOWN(page_size, (uintptr_t) place);

	if (mprotect(page, page_size, PROT_READ | PROT_WRITE) != 0)
		ereport(FATAL, (errmsg("could not make the server's table of functions writable: %m")));
	*place = value;
	if (mprotect(page, page_size, PROT_READ) != 0)
		ereport(FATAL, (errmsg("could not make the server's table of functions read-only again: %m")));
}

/* Let the server's calls of a function of the C library go to another one; libraries still reach the original. */
void
neon_replace_import(void *original, void *replacement, const char *name)
{
	neon_replace_pointer(find_pointers(&original, sizeof(original), psprintf("the server's reference to %s()", name)), replacement);
}

typedef struct LibraryChange
{
	uintptr_t	within;
	void	   *original;
	void	   *replacement;
} LibraryChange;

static bool
has_address(const struct dl_phdr_info *info, ElfW(Word) segment_type, uintptr_t address)
{
	for (int i = 0; i < info->dlpi_phnum; i++)
		if (info->dlpi_phdr[i].p_type == segment_type && address - info->dlpi_addr - info->dlpi_phdr[i].p_vaddr < info->dlpi_phdr[i].p_memsz)
			return true;
	return false;
}

static int
change_library(struct dl_phdr_info *info, size_t size, void *arg)
{
	const LibraryChange *change = arg;

	if (!has_address(info, PT_LOAD, change->within))
		return 0;
	for (int i = 0; i < info->dlpi_phnum; i++)
	{
		const		ElfW(Phdr) *segment = &info->dlpi_phdr[i];
		uintptr_t	start = info->dlpi_addr + segment->p_vaddr;

		if (segment->p_type != PT_LOAD || !(segment->p_flags & PF_W))
			continue;
		for (void **at = (void **) TYPEALIGN(sizeof(void *), start); (uintptr_t) (at + 1) <= start + segment->p_filesz; at++)
			if (*at == change->original && has_address(info, PT_GNU_RELRO, (uintptr_t) at))
				neon_replace_pointer(at, change->replacement);
			else if (*at == change->original)
				*at = change->replacement;
	}
	return 1;
}

/* Let a library's calls of a function of the server go to another one.  The server binds all of them when it loads the library. */
void
neon_replace_in_library(void *within, void *original, void *replacement)
{
	if (dl_iterate_phdr(change_library, &(LibraryChange) {(uintptr_t) within, original, replacement}) == 0)
		elog(FATAL, "could not find the library that was just loaded");
}

/* Let all calls by SQL of one of the server's own functions go to another one.  It can have several entries. */
void
neon_replace_function(PGFunction original, PGFunction replacement, const char *name)
{
	MemoryContext before = MemoryContextSwitchTo(TopMemoryContext);
	int			known = list_length(replaced_symbols);

	for (int at = 0; at < fmgr_nbuiltins; at++)
		if (fmgr_builtins[at].func == original)
		{
			replaced_symbols = lappend(replaced_symbols, (void *) fmgr_builtins[at].funcName);
			neon_replace_pointer((void **) &fmgr_builtins[at].func, (void *) replacement);
		}
	MemoryContextSwitchTo(before);
	if (list_length(replaced_symbols) == known)
		ereport(FATAL,
				(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				 errmsg("%s() is not in the server's table of functions", name)));
}

bool
neon_is_replaced(const char *symbol)
{
	ListCell   *cell;

	foreach(cell, replaced_symbols)
		if (strcmp(lfirst(cell), symbol) == 0)
			return true;
	return false;
}

static void
replace(void **table, const NeonOverride *override)
{
	int			hits = 0;

	for (size_t i = 0; i < lengthof(smgr_table); i++)
		if (table[i] == override->original)
		{
			neon_replace_pointer(&table[i], override->wrapper);
			hits++;
		}
	if (hits != 1)
		ereport(FATAL,
				(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				 errmsg("%s() is %d times in the storage manager table, expected once", override->name, hits)));
}

static void
install_in_table(const NeonOverride *overrides, int count)
{
	void	  **table = find_pointers(smgr_table, sizeof(smgr_table), "the storage manager table");

	neon_refuse_direct_calls(overrides, count);
	for (int i = 0; i < count; i++)
	{
#ifdef NEON_TEST_SKIP_OVERRIDE
		/* planted fault: one function keeps bypassing the library, which the self-test must find */
		if (strcmp(overrides[i].name, NEON_TEST_SKIP_OVERRIDE) == 0)
			continue;
#endif
		replace(table, &overrides[i]);
	}
}

void
neon_install_overrides(const NeonOverride *overrides, int count)
{
	/* a build with a hook has another table; its installer has not been written, so it must not fall through */
	if (dlsym(RTLD_DEFAULT, "smgr_hook") != NULL)
		ereport(FATAL,
				(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				 errmsg("this build of the server has a storage manager hook, which is not supported yet"),
				 errhint("Use the distribution's unmodified server package.")));
	install_in_table(overrides, count);
}
