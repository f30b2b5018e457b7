/*
 * jit.c
 *		Make compiled expressions call the same functions as interpreted ones.
 *
 * The JIT compiler calls a function of C by its symbol, or inlines its bitcode, and so would
 * miss a replacement.  If needs_fmgr_hook claims the function, it calls fmgr_security_definer()
 * instead, which looks the function up as the interpreter does.  Our hook is in place only
 * during a compilation, so no other call pays for it, and no other library can unchain it.
 */
#include "patches/patches.h"

#include "access/htup_details.h"
#include "catalog/pg_language.h"
#include "catalog/pg_proc.h"
#include "jit/jit.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/syscache.h"

static JitProviderInit init_provider;
static JitProviderCompileExprCB compile_expression;
static needs_fmgr_hook_type other_claims;

/*
 * Builtins count by their symbol, which an alias shares.  The volatile functions of libraries include
 * those that we wrap, and those whose inlined code could get its own copy of the storage manager's table.
 */
static bool
must_look_up(Oid function)
{
	HeapTuple	tuple;
	Form_pg_proc row;
	bool		must,
				is_null;

	if (other_claims != NULL && other_claims(function))
		return true;
	if (!HeapTupleIsValid(tuple = SearchSysCache1(PROCOID, ObjectIdGetDatum(function))))
		elog(ERROR, "cache lookup failed for function %u", function);
	row = (Form_pg_proc) GETSTRUCT(tuple);
	if (row->prolang == INTERNALlanguageId)
		must = neon_is_replaced(TextDatumGetCString(SysCacheGetAttr(PROCOID, tuple, Anum_pg_proc_prosrc, &is_null)));
	else
		must = row->prolang == ClanguageId && row->provolatile == PROVOLATILE_VOLATILE;
	ReleaseSysCache(tuple);
	return must;
}

/* This needs the catalogs, so the postmaster cannot check it. */
static void
check_claims_are_heeded(void)
{
	static bool is_checked = false;
	char	   *library,
			   *symbol;

	if (is_checked)
		return;
	fmgr_symbol(F_PG_STAT_GET_BACKEND_ACTIVITY, &library, &symbol);
	if (symbol != NULL && strcmp(symbol, "fmgr_security_definer") != 0)
		ereport(ERROR,
				(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				 errmsg("compiled expressions of this build of the server would bypass library \"neon\""),
				 errdetail("Build: %s.", PG_VERSION_STR),
				 errhint("Set jit = off, or use the distribution's unmodified server package.")));
	is_checked = true;
}

static bool
compile_with_claims(struct ExprState *expression)
{
	bool		is_compiled;

	if (needs_fmgr_hook == must_look_up)	/* another library's hook has run a query */
		return false;
	other_claims = needs_fmgr_hook;
	needs_fmgr_hook = must_look_up;
	PG_TRY();
	{
		check_claims_are_heeded();
		is_compiled = compile_expression(expression);
	}
	PG_FINALLY();
	{
		needs_fmgr_hook = other_claims;
	}
	PG_END_TRY();
	return is_compiled;
}

static void
init_with_claims(JitProviderCallbacks *callbacks)
{
	init_provider(callbacks);
	compile_expression = callbacks->compile_expr;
	callbacks->compile_expr = compile_with_claims;
}

/* Return what the server is to call for this symbol of a library. */
void *
neon_wrap_jit_provider(const char *name, void *function)
{
	if (strcmp(name, "_PG_jit_provider_init") != 0)
		return function;
	init_provider = function;
	return init_with_claims;
}
