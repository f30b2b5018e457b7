/*
 * generic_wal.c
 *		An extension's first WAL record of a page carries the page's image.
 *
 * Generic WAL describes a page by its difference from the previous version, and recovery refuses
 * that for a page which was never logged.  RUM writes such records.  On a stock server
 * full_page_writes adds an image to them, but computes turn that setting off.
 */
#include "commit/commit.h"

#include "access/generic_xlog.h"
#include "storage/bufmgr.h"

static Page
register_buffer(GenericXLogState *state, Buffer buffer, int flags)
{
	/* Index builds mark their unlogged pages with small, false LSNs. */
	if (PageGetLSN(BufferGetPage(buffer)) <= FirstNormalUnloggedLSN)
		flags |= GENERIC_XLOG_FULL_IMAGE;
	return GenericXLogRegisterBuffer(state, buffer, flags);
}

/* For each symbol that the server finds in a library.  It looks up this one first, before any of the library's code runs. */
void
neon_complete_generic_wal(const char *name, void *address)
{
	if (strcmp(name, PG_MAGIC_FUNCTION_NAME_STRING) == 0)
		neon_replace_in_library(address, GenericXLogRegisterBuffer, register_buffer);
}
