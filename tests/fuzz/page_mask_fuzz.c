/*
 * A SQL function that gives damaged copies of a page to the compute's comparison.  That calls the server's masks, so it
 * can run only inside a server: see test_page_verification.py.  An error or a crash there would end the compute's worker.
 */
#include "cache/checks/page_mask.c"

#include "common/pg_prng.h"

PG_MODULE_MAGIC;
PG_FUNCTION_INFO_V1(fuzz_masks);

/* Of a page, its block number and a seed: how many copies differed. */
Datum
fuzz_masks(PG_FUNCTION_ARGS)
{
	BlockNumber block = PG_GETARG_INT32(1);
	PGAlignedBlock page;
	pg_prng_state random;
	int			differing = 0;

	memcpy(page.data, VARDATA(PG_GETARG_BYTEA_P(0)), BLCKSZ);
	pg_prng_seed(&random, PG_GETARG_INT32(2));
	for (int round = 0; round < 2000 && neon_page_has_mask(&page, block); round++)
	{
		PGAlignedBlock damaged = page;

		/* mostly the special space, the header and the first line pointers */
		for (int i = 0; i <= round % 8; i++)
			damaged.data[(BLCKSZ - 16 + pg_prng_uint32(&random) % (round % 3 ? 64 : BLCKSZ)) % BLCKSZ] = (char) pg_prng_uint32(&random);
		differing += neon_page_difference(&page, damaged.data, block) >= 0;
		if (neon_page_has_mask(&damaged, block) && neon_page_difference(&damaged, damaged.data, block) >= 0)
			elog(ERROR, "a page differs from itself");
	}
	PG_RETURN_INT32(differing);
}
