/*
 * outdated_indexes.c
 *		A read-only compute plans without the indexes that another version of glibc or ICU has sorted.
 *
 * A scan of such an index can miss rows.  A primary rebuilds it (compute/catalog/index_rebuild.py), which a replica
 * and the past cannot do.  The query IN_USE in protocols/collations.py finds the same indexes.
 */
#include "neon.h"

#include "access/genam.h"
#include "catalog/pg_collation.h"
#include "catalog/pg_database.h"
#include "catalog/pg_type.h"
#include "miscadmin.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/pathnode.h"
#include "optimizer/plancat.h"
#include "utils/builtins.h"
#include "utils/inval.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/syscache.h"
#include "utils/typcache.h"

/* The collations that have the host's version.  ICU needs longer to tell its version than the planner for a lookup. */
static List *current_collations = NIL;

static void
forget_collations(Datum unused, int cache, uint32 hash)
{
	list_free(current_collations);
	current_collations = NIL;
}

/* Is the version that a row of pg_database or pg_collation has stored another than the one that "ask_host" returns? */
static bool
has_other_version(int cache, Oid object, AttrNumber column, PGFunction ask_host)
{
	LOCAL_FCINFO(call, 1);
	HeapTuple	row = SearchSysCache1(cache, ObjectIdGetDatum(object));
	bool		has_none;
	bool		differs = false;
	Datum		stored;

	if (!HeapTupleIsValid(row))
		elog(ERROR, "cache lookup failed for the collation version of object %u", object);
	stored = SysCacheGetAttr(cache, row, column, &has_none);
	if (!has_none)
	{
		Datum		actual;

		InitFunctionCallInfoData(*call, NULL, 1, InvalidOid, NULL, NULL);
		call->args[0] = (NullableDatum) {.value = ObjectIdGetDatum(object)};
		actual = ask_host(call);
		differs = call->isnull || strcmp(TextDatumGetCString(stored), TextDatumGetCString(actual)) != 0;
	}
	ReleaseSysCache(row);
	return differs;
}

static bool
is_outdated_collation(Oid collation)
{
	MemoryContext context;

	if (!OidIsValid(collation) || list_member_oid(current_collations, collation))
		return false;
	if (collation == DEFAULT_COLLATION_OID ?
		has_other_version(DATABASEOID, MyDatabaseId, Anum_pg_database_datcollversion, pg_database_collation_actual_version) :
		has_other_version(COLLOID, collation, Anum_pg_collation_collversion, pg_collation_actual_version))
		return true;
	context = MemoryContextSwitchTo(TopMemoryContext);
	current_collations = lappend_oid(current_collations, collation);
	MemoryContextSwitchTo(context);
	return false;
}

static bool has_outdated_column(TupleDesc columns, int count);

/* Does a comparison of two such values use an outdated collation that belongs to the type, and not to the column? */
static bool
is_outdated_type(Oid type)
{
	check_stack_depth();
	type = getBaseType(type);
	if (type == JSONBOID)
		return is_outdated_collation(DEFAULT_COLLATION_OID);
	switch (get_typtype(type))
	{
		case TYPTYPE_MULTIRANGE:
			return is_outdated_type(get_multirange_range(type));
		case TYPTYPE_RANGE:
			return is_outdated_collation(get_range_collation(type)) || is_outdated_type(get_range_subtype(type));
		case TYPTYPE_COMPOSITE:
			{
				TupleDesc	fields = lookup_rowtype_tupdesc_copy(type, -1);

				return has_outdated_column(fields, fields->natts);
			}
		default:
			type = get_element_type(type);
			return OidIsValid(type) && is_outdated_type(type);
	}
}

static bool
has_outdated_column(TupleDesc columns, int count)
{
	Assert(count <= columns->natts);
	for (int i = 0; i < count; i++)
	{
		Form_pg_attribute column = TupleDescAttr(columns, i);

		if (!column->attisdropped && !column->attbyval &&
			(is_outdated_collation(column->attcollation) || is_outdated_type(column->atttypid)))
			return true;
	}
	return false;
}

static bool
is_outdated_expression(Node *node, void *unused)
{
	ListCell   *each;

	if (node == NULL)
		return false;
	if (IsA(node, RowCompareExpr))
		foreach(each, ((RowCompareExpr *) node)->inputcollids)
			if (is_outdated_collation(lfirst_oid(each)))
				return true;
	return is_outdated_collation(exprInputCollation(node)) || expression_tree_walker(node, is_outdated_expression, NULL);
}

static bool
is_outdated_index(const IndexOptInfo *info)
{
	Relation	index = index_open(info->indexoid, NoLock); /* the planner has locked it */
	bool		has_outdated_key = has_outdated_column(RelationGetDescr(index), info->nkeycolumns);

	index_close(index, NoLock);
	return has_outdated_key || is_outdated_expression((Node *) info->indexprs, NULL) || is_outdated_expression((Node *) info->indpred, NULL);
}

static void
omit_outdated_indexes(Oid table, RelOptInfo *relation)
{
	static bool is_watching = false;
	const char *rebuilds = GetConfigOption("neon_collations.rebuild_indexes", true, false);
	ListCell   *each;

	if (!is_watching)
	{
		CacheRegisterSyscacheCallback(COLLOID, forget_collations, 0);
		CacheRegisterSyscacheCallback(DATABASEOID, forget_collations, 0);
		is_watching = true;
	}
	if (table >= FirstNormalObjectId && (rebuilds == NULL || strcmp(rebuilds, "off") != 0))
		foreach(each, relation->indexlist)
			if (!lfirst_node(IndexOptInfo, each)->hypothetical && is_outdated_index(lfirst(each)))
				relation->indexlist = foreach_delete_current(relation->indexlist, each);
}

#if NEON_SIMPLE_REL_HOOK
static build_simple_rel_hook_type previous_planning = NULL;

static void
plan_relation(PlannerInfo *root, RelOptInfo *relation, RangeTblEntry *entry)
{
	if (entry->rtekind == RTE_RELATION)
		omit_outdated_indexes(entry->relid, relation);
	if (previous_planning != NULL)
		previous_planning(root, relation, entry);
}
#else
static get_relation_info_hook_type previous_planning = NULL;

static void
plan_relation(PlannerInfo *root, Oid table, bool is_parent, RelOptInfo *relation)
{
	omit_outdated_indexes(table, relation);
	if (previous_planning != NULL)
		previous_planning(root, table, is_parent, relation);
}
#endif

void
neon_omit_outdated_indexes(void)
{
#if NEON_SIMPLE_REL_HOOK
	previous_planning = build_simple_rel_hook;
	build_simple_rel_hook = plan_relation;
#else
	previous_planning = get_relation_info_hook;
	get_relation_info_hook = plan_relation;
#endif
}
