/*
 * purity.c
 *		Decide whether a part of a plan may run early: it must not be able to fail, act or grow.
 *
 * That leaves columns, constants, parameters, and the builtin comparisons and casts that Postgres
 * marks as leakproof, which means that no argument makes them raise an error.
 */
#include "prefetch/prefetch.h"

#include "access/sysattr.h"
#include "nodes/nodeFuncs.h"
#include "utils/lsyscache.h"

/* The parameters whose next use may run a subquery, which must not run early. */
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

bool
neon_is_leakproof_builtin(Oid function)
{
	return OidIsValid(function) && function < FirstGenbkiObjectId && get_func_leakproof(function);
}

/* A result that is passed by value needs no memory.  A comparison of texts fails if their collations conflict. */
static bool
is_pure_call(Oid function, List *arguments, Oid collation)
{
	return neon_is_leakproof_builtin(function) && get_typbyval(get_func_rettype(function)) && arguments != NIL &&
		(OidIsValid(collation) || !type_is_collatable(exprType(linitial(arguments)))) && neon_is_pure_expression(arguments);
}

static bool
is_impure(Node *node, void *context)
{
	if (node == NULL)
		return false;
	switch (nodeTag(node))
	{
		case T_Param:
			return ((Param *) node)->paramkind == PARAM_EXEC && bms_is_member(((Param *) node)->paramid, lazy_parameters);
		case T_Var:				/* a whole row is detoasted, and cmin, xmax and cmax change when the statement locks the row */
			return ((Var *) node)->varattno <= 0 && ((Var *) node)->varattno != SelfItemPointerAttributeNumber;
		case T_OpExpr:
			return !is_pure_call(((OpExpr *) node)->opfuncid, ((OpExpr *) node)->args, exprInputCollation(node));
		case T_ScalarArrayOpExpr:
			return !is_pure_call(((ScalarArrayOpExpr *) node)->opfuncid, ((ScalarArrayOpExpr *) node)->args, exprInputCollation(node));
		case T_FuncExpr:
			return !is_pure_call(((FuncExpr *) node)->funcid, ((FuncExpr *) node)->args, exprInputCollation(node));
		case T_List:
		case T_TargetEntry:
		case T_Const:
		case T_BoolExpr:
		case T_RelabelType:
		case T_NullTest:
		case T_BooleanTest:
			return expression_tree_walker(node, is_impure, NULL);
		default:
			return true;
	}
}

bool
neon_is_pure_expression(void *expression)
{
	return !is_impure(expression, NULL);
}

static bool
are_pure_operators(const Oid *operators, int count)
{
	for (int i = 0; i < count; i++)
		if (!neon_is_leakproof_builtin(get_opcode(operators[i])))
			return false;
	return true;
}

/*
 * The first row of a batch is not early, because its consumer has asked for it.  A node that "leads" starts
 * before the source's first row.  If it does all its work at its start, as a sort does, that work may be of any kind.
 */
static bool
is_pure_plan(Plan *plan, bool leads)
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
		case T_Sort:
			return leads;
		case T_ValuesScan:
			return neon_is_pure_expression(((ValuesScan *) plan)->values_lists);
		case T_IndexScan:
			return neon_is_pure_expression(((IndexScan *) plan)->indexqualorig) && ((IndexScan *) plan)->indexorderby == NIL;
		case T_IndexOnlyScan:
			return neon_is_pure_expression(((IndexOnlyScan *) plan)->indexqual) && ((IndexOnlyScan *) plan)->indexorderby == NIL;
		case T_BitmapHeapScan:
			return neon_is_pure_expression(((BitmapHeapScan *) plan)->bitmapqualorig);
		case T_SubqueryScan:
			return is_pure_plan(((SubqueryScan *) plan)->subplan, leads);
		case T_NestLoop:
			return neon_is_pure_expression(((Join *) plan)->joinqual) && is_pure_plan(outerPlan(plan), leads) &&
				is_pure_plan(innerPlan(plan), false);
		case T_HashJoin:		/* it reads all of its inner side at its start */
			return leads && neon_is_pure_expression(((Join *) plan)->joinqual) &&
				neon_is_pure_expression(((HashJoin *) plan)->hashclauses) && is_pure_plan(outerPlan(plan), leads);
		case T_Agg:				/* without aggregates, which the target list would show: it removes duplicates */
			return leads && ((Agg *) plan)->aggstrategy == AGG_HASHED && ((Agg *) plan)->groupingSets == NIL &&
				are_pure_operators(((Agg *) plan)->grpOperators, ((Agg *) plan)->numCols);
		case T_Memoize:
			return neon_is_pure_expression(((Memoize *) plan)->param_exprs) && is_pure_plan(outerPlan(plan), false) &&
				are_pure_operators(((Memoize *) plan)->hashOperators, ((Memoize *) plan)->numKeys);
		case T_Gather:			/* the leader may start its own share after a worker's first row */
			return is_pure_plan(outerPlan(plan), false);
		case T_Limit:			/* both evaluate their own expressions at their start */
		case T_Result:
			return leads && is_pure_plan(outerPlan(plan), leads);
		default:
			return false;
	}
}

bool
neon_is_pure_plan(Plan *plan)
{
	return is_pure_plan(plan, true);
}
