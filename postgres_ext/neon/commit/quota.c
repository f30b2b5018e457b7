/*
 * quota.c
 *		A branch beyond its size quota does not grow, but can be read and shrunk.
 *
 * The size is the pageserver's, so it lags behind by the WAL that is on its way.
 * An extension that fails is what Postgres expects of a full disk.
 */
#include "commit/commit.h"

#include "access/transam.h"
#include "access/xlog.h"
#include "catalog/pg_largeobject_d.h"
#include "miscadmin.h"
#include "storage/smgr.h"
#include "tcop/pquery.h"

/* These free space, and may need some for it: new files, or the rows that a foreign key's action writes. */
static bool
is_shrinking(void)
{
	CommandTag	tag = ActivePortal == NULL ? CMDTAG_UNKNOWN : ActivePortal->commandTag;

	return tag == CMDTAG_DELETE || tag == CMDTAG_TRUNCATE_TABLE || tag == CMDTAG_VACUUM || tag == CMDTAG_ANALYZE ||
		tag == CMDTAG_CLUSTER || tag == CMDTAG_REINDEX || strcmp(GetCommandTagName(tag), "REPACK") == 0 ||
		strncmp(GetCommandTagName(tag), "DROP ", strlen("DROP ")) == 0;
}

/* Even a temporary table needs rows there.  One that VACUUM FULL has rewritten is not recognized. */
static bool
is_catalog(SMgrRelation reln)
{
	Oid			number = NeonRelNumber(NeonRelFileOf(reln));

	return NeonDbOid(NeonRelFileOf(reln)) == MyDatabaseId && number < FirstNormalObjectId && number != LargeObjectRelationId;
}

/* Call this before a relation gets longer. */
void
neon_check_size_quota(SMgrRelation reln, ForkNumber fork)
{
	if (neon_max_cluster_size <= 0 || neon_logical_size() < (uint64) neon_max_cluster_size << 20)
		return;
	/* any write may extend the maps; temporary relations are no part of the size */
	if (fork != MAIN_FORKNUM || SmgrIsTemp(reln) || CritSectionCount > 0)
		return;
	if (RecoveryInProgress() || neon_is_exempt_from_limits() || is_shrinking() || is_catalog(reln))
		return;
	ereport(ERROR,
			(errcode(ERRCODE_DISK_FULL),
			 errmsg("could not extend file because the branch has reached its size quota of %d MB", neon_max_cluster_size),
			 errhint("Free space with DROP or TRUNCATE, or with DELETE and then VACUUM FULL, or ask an administrator to raise the quota.")));
}
