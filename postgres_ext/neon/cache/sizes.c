/*
 * sizes.c
 *		Code that looks at files and not at the storage manager finds them.
 *
 * A relation that nobody has opened since the start has no files yet.  They are
 * made before pg_relation_size() and its like ask for their sizes, and they count
 * as present when the server looks for an unused file number.
 */
#include "cache/cache.h"

#include <unistd.h>

#include "catalog/pg_tablespace_d.h"
#include "miscadmin.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/planner.h"
#include "postmaster/interrupt.h"
#include "utils/fmgroids.h"

static planner_hook_type previous_planner = NULL;

/* Make the files of one database, or of all (InvalidOid); returns of how many forks there were none yet. */
uint64
neon_make_files(Oid database)
{
	uint64		made = 0;

	for (uint64 i = 0; i < neon_map->nslots; i++)
	{
		NeonMapEntry *entry = &neon_entries[i];

		if (__atomic_load_n(&entry->state, __ATOMIC_ACQUIRE) != NEON_ENTRY_NO_FILE ||
			(OidIsValid(database) && entry->db != database))
			continue;
		if (neon_entry_ensure_files(entry, true))	/* false: its database was dropped meanwhile */
			made++;
		CHECK_FOR_INTERRUPTS();
		if (ShutdownRequestPending)
			return made;
	}
	if (!OidIsValid(database))
		pg_atomic_write_u32(&neon_shared->files_made, 1);
	return made;
}

static bool
is_size_function(Oid function, void *context)
{
	switch (function)
	{
		case F_PG_RELATION_SIZE_REGCLASS:
		case F_PG_RELATION_SIZE_REGCLASS_TEXT:
		case F_PG_TABLE_SIZE:
		case F_PG_INDEXES_SIZE:
		case F_PG_TOTAL_RELATION_SIZE:
		case F_PG_DATABASE_SIZE_OID:
		case F_PG_DATABASE_SIZE_NAME:
		case F_PG_TABLESPACE_SIZE_OID:
		case F_PG_TABLESPACE_SIZE_NAME:
			return true;
	}
	return false;
}

static bool
asks_for_sizes(Node *node, void *context)
{
	if (node == NULL)
		return false;
	if (check_functions_in_node(node, is_size_function, context))
		return true;
	if (IsA(node, Query))
		return query_tree_walker((Query *) node, asks_for_sizes, context, 0);
	return expression_tree_walker(node, asks_for_sizes, context);
}

static PlannedStmt *
neon_planner(NEON_PLANNER_ARGUMENTS)
{
	if (pg_atomic_read_u32(&neon_shared->files_made) == 0 && asks_for_sizes((Node *) query, NULL))
		neon_make_files(InvalidOid);
	return previous_planner ? previous_planner(NEON_PLANNER_PASSED_ON) : standard_planner(NEON_PLANNER_PASSED_ON);
}

/* Is this the path of a relation whose files are still to be made? */
static bool
is_promised(const char *path)
{
	NeonRelFile file = {.backend = NEON_NO_BACKEND};
	NeonMapEntry *entry;
	char		rest;

	if (sscanf(path, "base/%u/%u%c", &NeonDbOid(file), &NeonRelNumber(file), &rest) == 2)
		NeonSpcOid(file) = DEFAULTTABLESPACE_OID;
	else if (sscanf(path, "global/%u%c", &NeonRelNumber(file), &rest) == 1)
		NeonSpcOid(file) = GLOBALTABLESPACE_OID;
	else
		return false;
	entry = neon_map_lookup(&file, MAIN_FORKNUM);
	return entry != NULL && __atomic_load_n(&entry->state, __ATOMIC_ACQUIRE) == NEON_ENTRY_NO_FILE;
}

/* After OID wraparound, only this call keeps a new file from getting the number of an existing one. */
static int
neon_access(const char *path, int mode)
{
	return mode == F_OK && is_promised(path) ? 0 : access(path, mode);
}

void
neon_show_unmade_files(void)
{
	neon_replace_import(access, neon_access, "access");
	previous_planner = planner_hook;
	planner_hook = neon_planner;
}
