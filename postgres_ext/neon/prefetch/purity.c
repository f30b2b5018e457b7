/*
 * purity.c
 *		Whether nobody can tell that a part of a plan has run early, except by an error.
 */
#include "prefetch/prefetch.h"

#include "access/sysattr.h"
#include "catalog/pg_aggregate.h"
#include "catalog/pg_proc.h"
#include "nodes/nodeFuncs.h"
#include "utils/fmgroids.h"
#include "utils/fmgrtab.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

/* The parameters whose next use may run a subquery, which must neither run early nor go on after an error. */
static Bitmapset *lazy_parameters;

static bool
add_lazy_parameters(PlanState *node, void *unused)
{
	ListCell   *each,
			   *parameter;

	foreach(each, node->initPlan)
	{
		SubPlanState *subquery = lfirst(each);

		foreach(parameter, subquery->subplan->setParam)
			if (node->state->es_param_exec_vals[lfirst_int(parameter)].execPlan != NULL || !bms_is_empty(subquery->planstate->plan->extParam))
				lazy_parameters = bms_add_member(lazy_parameters, lfirst_int(parameter));
	}
	return planstate_tree_walker(node, add_lazy_parameters, NULL);
}

/* The questions that follow are about this query, as far as it has run. */
void
neon_begin_purity(PlanState *top)
{
	lazy_parameters = NULL;
	(void) add_lazy_parameters(top, NULL);
}

/*
 * A user's function can do anything, whatever it declares.  So can stable builtins: they run the checks of domains and the
 * casts of users, or read a setting that a trigger changes between two rows.
 */
static bool
is_impure_function(Oid function, void *context)
{
	HeapTuple	tuple;
	bool		is_impure;

	if (function == F_GEN_RANDOM_UUID || function == F_NOW)
		return false;
	if (function >= FirstGenbkiObjectId || func_volatile(function) != PROVOLATILE_IMMUTABLE)
		return true;
	if (!HeapTupleIsValid(tuple = SearchSysCache1(AGGFNOID, ObjectIdGetDatum(function))))
		return function > fmgr_last_builtin_oid || fmgr_builtin_oid_index[function] == InvalidOidBuiltinMapping;
	is_impure = is_impure_function(((Form_pg_aggregate) GETSTRUCT(tuple))->aggtransfn, NULL);
	ReleaseSysCache(tuple);
	return is_impure;
}

static bool
is_impure(Node *node, void *context)
{
	static const NodeTag plain[] = {
		T_List, T_TargetEntry, T_RangeTblFunction, T_SortGroupClause, T_Const, T_Aggref, T_FuncExpr, T_OpExpr,
		T_DistinctExpr, T_NullIfExpr, T_ScalarArrayOpExpr, T_BoolExpr, T_FieldSelect, T_RelabelType, T_CoerceViaIO,
		T_ArrayCoerceExpr, T_CaseExpr, T_CaseTestExpr, T_ArrayExpr, T_RowExpr, T_RowCompareExpr, T_CoalesceExpr, T_MinMaxExpr,
		T_NullTest, T_BooleanTest
	};

	if (node == NULL)
		return false;
	if (IsA(node, Param))
		return ((Param *) node)->paramkind == PARAM_EXEC && bms_is_member(((Param *) node)->paramid, lazy_parameters);
	if (IsA(node, Var))			/* cmin, xmax and cmax change when the statement itself locks or updates the row */
		return ((Var *) node)->varattno <= MinCommandIdAttributeNumber && ((Var *) node)->varattno >= MaxCommandIdAttributeNumber;
	for (size_t i = 0; i < lengthof(plain); i++)
		if (nodeTag(node) == plain[i])
			return check_functions_in_node(node, is_impure_function, NULL) || expression_tree_walker(node, is_impure, NULL);
	return true;
}

bool
neon_is_pure_expression(void *expression)
{
	return !is_impure(expression, NULL);
}

static bool
is_pure_join(Join *join, List *clauses)
{
	return neon_is_pure_expression(clauses) && neon_is_pure_expression(join->joinqual) &&
		neon_is_pure_plan(outerPlan(join)) && neon_is_pure_plan(innerPlan(join));
}

bool
neon_is_pure_plan(Plan *plan)
{
	if (plan == NULL)
		return true;
	if (!neon_is_pure_expression(plan->targetlist) || !neon_is_pure_expression(plan->qual))
		return false;
	switch (nodeTag(plan))
	{
		case T_SeqScan:
			return true;
		case T_FunctionScan:
			return neon_is_pure_expression(((FunctionScan *) plan)->functions);
		case T_ValuesScan:
			return neon_is_pure_expression(((ValuesScan *) plan)->values_lists);
		case T_IndexScan:
			return neon_is_pure_expression(((IndexScan *) plan)->indexqualorig) && ((IndexScan *) plan)->indexorderby == NIL;
		case T_IndexOnlyScan:
			return neon_is_pure_expression(((IndexOnlyScan *) plan)->indexqual) && ((IndexOnlyScan *) plan)->indexorderby == NIL;
		case T_BitmapHeapScan:
			return neon_is_pure_expression(((BitmapHeapScan *) plan)->bitmapqualorig);
		case T_SubqueryScan:
			return neon_is_pure_plan(((SubqueryScan *) plan)->subplan);
		case T_NestLoop:
			return is_pure_join((Join *) plan, NIL);
		case T_HashJoin:
			return is_pure_join((Join *) plan, ((HashJoin *) plan)->hashclauses);
		case T_MergeJoin:
			return is_pure_join((Join *) plan, ((MergeJoin *) plan)->mergeclauses);
		case T_Gather:
		case T_GatherMerge:
		case T_Sort:
		case T_Hash:
		case T_Agg:
		case T_Unique:
		case T_Material:
		case T_ProjectSet:
			return neon_is_pure_plan(outerPlan(plan));
		case T_Memoize:
			return neon_is_pure_expression(((Memoize *) plan)->param_exprs) && neon_is_pure_plan(outerPlan(plan));
		case T_Limit:
			return neon_is_pure_expression(((Limit *) plan)->limitCount) && neon_is_pure_expression(((Limit *) plan)->limitOffset) &&
				neon_is_pure_plan(outerPlan(plan));
		case T_Result:
			return neon_is_pure_expression(((Result *) plan)->resconstantqual) && neon_is_pure_plan(outerPlan(plan));
		default:
			return false;
	}
}
