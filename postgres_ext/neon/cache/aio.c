/*
 * aio.c
 *		Reads that Postgres 18 starts through its asynchronous I/O.
 *
 * I/O workers and io_uring read a file behind the wrappers, and any process may then
 * declare the buffers valid, in a critical section.  That is too late to repeat a read
 * that eviction has overtaken, and there is no descriptor to ask for lost writes.  So the
 * process that starts a read fills the buffers itself, as on older majors, and the
 * handle only carries the result to the buffer manager.  That holds for every io_method.
 */
#include "cache/cache.h"

#if NEON_AIO
#include "storage/aio.h"
#include "storage/md.h"
#include "utils/guc.h"

#define ALREADY_READ	1		/* as the data of md.c's callback, which has none of its own */

static PgAioHandleCallbackComplete md_complete;

static PgAioResult
complete_read(PgAioHandle *handle, PgAioResult result, uint8 data)
{
	/* a read that has bypassed the wrappers may have got the zeros of a hole */
	result.result = data == ALREADY_READ ? (int) pgaio_io_get_target_data(handle)->smgr.nblocks * BLCKSZ : -EOPNOTSUPP;
	return md_complete(handle, result, 0);
}

/* Complete a handle whose buffers have these blocks already. */
void
neon_finish_read(PgAioHandle *handle, SMgrRelation reln, ForkNumber fork, BlockNumber block, BlockNumber nblocks)
{
	pgaio_io_set_flag(handle, PGAIO_HF_SYNCHRONOUS);
	pgaio_io_set_target_smgr(handle, reln, fork, block, nblocks, false);
	pgaio_io_register_callbacks(handle, PGAIO_HCB_MD_READV, ALREADY_READ);
	/* a handle needs an operation: this one touches no buffer, and is an error unless complete_read() runs */
	pgaio_io_start_readv(handle, -1, 0, 0);
}

void
neon_set_up_aio(void)
{
	md_complete = aio_md_readv_cb.complete_shared;
	neon_replace_import(md_complete, complete_read, "md_readv_complete");
	/* only with this method do read streams announce blocks, which ring.c then requests; I/O workers would idle */
	SetConfigOption("io_method", "sync", PGC_POSTMASTER, PGC_S_DYNAMIC_DEFAULT);
}
#endif
