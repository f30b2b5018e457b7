/*
 * direct_calls.c
 *		Refuse a server whose compiler has bypassed the storage manager table.
 *
 * The table has one entry, so a compiler may call md.c's functions directly.
 * In an ordinary build only smgr.c can contain such a call.  Link-time
 * optimization inlines smgr.c into its callers and reorders all functions, so
 * then the whole executable is searched.  That is not done for every build: it
 * takes milliseconds at each start, and among so many bytes some that only look
 * like a call can refuse a sound build.
 */
#include "patches/patches.h"

#include <dlfcn.h>
#include <link.h>

#include "storage/md.h"

#define SMGR_CODE_MAX 65536

typedef struct Code
{
	uintptr_t	low;
	uintptr_t	high;
} Code;

#if defined(__x86_64__)
#define BRANCH_SIZE 5
#define BRANCH_ALIGNMENT 1

/* Where the CALL or JMP rel32 at this address leads; 0 for other bytes. */
static inline uintptr_t
branch_target(uintptr_t at)
{
	int32		relative;

	if ((*(uint8 *) at & 0xFE) != 0xE8)
		return 0;
	memcpy(&relative, (void *) (at + 1), sizeof(relative));
	return at + BRANCH_SIZE + (intptr_t) relative;
}
#elif defined(__aarch64__)
#define BRANCH_SIZE 4
#define BRANCH_ALIGNMENT 4

/* Where the B or BL at this address leads; 0 for other instructions. */
static inline uintptr_t
branch_target(uintptr_t at)
{
	uint32		instruction = *(uint32 *) at;

	if ((instruction & 0x7C000000) != 0x14000000)
		return 0;
	return at + (intptr_t) ((int32) (instruction << 6) >> 4);
}
#else
#error "the check for direct calls knows x86-64 and aarch64 only"
#endif

static bool
contains(Code code, const void *function)
{
	return code.low <= (uintptr_t) function && (uintptr_t) function < code.high;
}

/* Whether this is smgr.c as one piece, with its functions and none of md.c's. */
static bool
is_in_source_order(Code smgr)
{
	const void *inside[] = {smgropen, smgrexists, smgrclose, smgrcreate, smgrdounlinkall, smgrextend, smgrprefetch, smgrnblocks};

	for (size_t i = 0; i < lengthof(inside); i++)
		if (!contains(smgr, inside[i]))
			return false;
	return smgr.high - smgr.low <= SMGR_CODE_MAX && !contains(smgr, mdextend) && !contains(smgr, mdnblocks);
}

static int
find_program_code(struct dl_phdr_info *info, size_t size, void *arg)
{
	for (int i = 0; i < info->dlpi_phnum; i++)
	{
		uintptr_t	start = info->dlpi_addr + info->dlpi_phdr[i].p_vaddr;
		Code		segment = {start, start + info->dlpi_phdr[i].p_filesz};

		if (info->dlpi_phdr[i].p_type == PT_LOAD && contains(segment, smgrinit))
			*(Code *) arg = segment;
	}
	return 1;					/* the first object is the program itself: stop */
}

/* The exported function that has this address; NULL in a static one. */
static const char *
function_at(uintptr_t at)
{
	Dl_info		info;

	return dladdr((void *) at, &info) != 0 ? info.dli_sname : NULL;
}

/*
 * md.c itself calls mdnblocks() from exported functions, and mdextend() once,
 * from the static _mdfd_getseg().
 */
static bool
is_call_within_md(const void *callee, const char *caller, int *static_callers)
{
	if (caller == NULL)
		return callee == (void *) mdextend && ++*static_callers == 1;
	return (callee == (void *) mdextend || callee == (void *) mdnblocks) && strncmp(caller, "md", 2) == 0;
}

void
neon_refuse_direct_calls(const NeonOverride *overrides, int count)
{
	Code		code = {(uintptr_t) smgrinit, (uintptr_t) AtEOXact_SMgr};
	bool		only_smgr = is_in_source_order(code);
	int			static_callers = 0;

	if (!only_smgr)
	{
		code = (Code) {0, 0};
		dl_iterate_phdr(find_program_code, &code);
	}
	if (!contains(code, smgrinit))
		ereport(FATAL, (errmsg("could not find the machine code of the server")));
	for (uintptr_t at = code.low; at + BRANCH_SIZE <= code.high; at += BRANCH_ALIGNMENT)
	{
		uintptr_t	target = branch_target(at);

		for (int i = 0; target != 0 && i < count; i++)
		{
			const char *caller;

			if (target != (uintptr_t) overrides[i].original)
				continue;
			caller = function_at(at);
			if (only_smgr || !is_call_within_md(overrides[i].original, caller, &static_callers))
				ereport(FATAL,
						(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
						 errmsg("%s calls %s() directly in this build of the server", caller ? caller : "a static function", overrides[i].name),
						 errdetail("The storage manager table would be bypassed. Build: %s.", PG_VERSION_STR),
						 errhint("Install another build of Postgres.")));
		}
	}
}
