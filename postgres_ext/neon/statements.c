/*
 * statements.c
 *		The counters of pg_stat_statements, for the query history (compute/queries/readings.py).
 *
 * Its view may not exist, and a replica cannot create it, so this calls the
 * library's function directly.  A superuser sets neon.statements, and reads a
 * JSON array back: all counters for an empty value, and for a list of query IDs,
 * each between two spaces, those entries with their texts.
 */
#include "neon.h"

#include "access/xact.h"
#include "catalog/pg_type.h"
#include "executor/executor.h"
#include "mb/pg_wchar.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/guc.h"
#include "utils/json.h"
#include "utils/tuplestore.h"

#define TEXT_BYTES (32 << 10)	/* as protocols/query_history.py has it */
#define UNSET "UNSET"

/* The columns of version 1.10, which every later major keeps. */
enum
{
	ROLE, DATABASE, IS_TOP_LEVEL, QUERY_ID, QUERY, CALLS = 11, MILLISECONDS, ROWS = 17, HITS, READS, COLUMNS = 43
};

static char *wanted = NULL;

static ReturnSetInfo
read_entries(bool with_texts)
{
	LOCAL_FCINFO(call, 1);
	ReturnSetInfo rows = {.type = T_ReturnSetInfo,.econtext = CreateStandaloneExprContext(),.allowedModes = SFRM_Materialize};
	PGFunction	function = (PGFunction) load_external_function("$libdir/pg_stat_statements", "pg_stat_statements_1_10", true, NULL);
	int			encoding = GetDatabaseEncoding();
	FmgrInfo	declaration;

	/* Every other datum is read as the 8 bytes that it has. */
	rows.expectedDesc = CreateTemplateTupleDesc(COLUMNS);
	for (int i = 0; i < COLUMNS; i++)
		TupleDescInitBuiltinEntry(rows.expectedDesc, i + 1, "", i == QUERY ? TEXTOID : INT8OID, -1, 0);
	TupleDescFinalize(rows.expectedDesc);
	/* The function looks up its result type, and any declaration that returns records leads it to expectedDesc. */
	fmgr_info(F_JSON_TO_RECORDSET, &declaration);
	InitFunctionCallInfoData(*call, &declaration, 1, InvalidOid, NULL, (Node *) &rows);
	call->args[0] = (NullableDatum) {BoolGetDatum(with_texts), false};
	/* Otherwise a single text that cannot be converted would hide all entries. */
	SetDatabaseEncoding(PG_SQL_ASCII);
	PG_TRY();
	{
		(void) function(call);
	}
	PG_FINALLY();
	{
		SetDatabaseEncoding(encoding);
	}
	PG_END_TRY();
	return rows;
}

static void
append_entry(StringInfo out, const Datum *values, const bool *nulls)
{
	long long	query_id = DatumGetInt64(values[QUERY_ID]);
	char		word[24];

	snprintf(word, sizeof(word), " %lld ", query_id);
	if (!DatumGetBool(values[IS_TOP_LEVEL]) || nulls[QUERY_ID] || (wanted[0] != '\0' && (nulls[QUERY] || strstr(wanted, word) == NULL)))
		return;
	appendStringInfo(out, "%s[%u,%u,%lld,%lld,%lld,%lld,%lld", out->len > 1 ? "," : "",
					 DatumGetObjectId(values[DATABASE]), DatumGetObjectId(values[ROLE]), query_id,
					 (long long) DatumGetInt64(values[CALLS]), (long long) (DatumGetFloat8(values[MILLISECONDS]) * 1000),
					 (long long) DatumGetInt64(values[ROWS]), (long long) (DatumGetInt64(values[HITS]) + DatumGetInt64(values[READS])));
	if (wanted[0] != '\0')
	{
		char	   *query = TextDatumGetCString(values[QUERY]);

		query[strnlen(query, TEXT_BYTES)] = '\0';
		appendStringInfoChar(out, ',');
		escape_json(out, query);
		pfree(query);
	}
	appendStringInfoChar(out, ']');
}

static const char *
show_statements(void)
{
	ReturnSetInfo rows;
	TupleTableSlot *row;
	StringInfoData out;

	/*
	 * Owners may read all settings, but not all texts.  In Postgres 15, each
	 * scan of pg_settings comes here, also where the library is not loaded.
	 */
	if (strcmp(wanted, UNSET) == 0 || !IsTransactionState() || !superuser())
		return "";
	rows = read_entries(wanted[0] != '\0');
	row = MakeSingleTupleTableSlot(rows.setDesc, &TTSOpsMinimalTuple);
	initStringInfo(&out);
	appendStringInfoChar(&out, '[');
	while (tuplestore_gettupleslot(rows.setResult, true, false, row))
	{
		slot_getallattrs(row);
		append_entry(&out, row->tts_values, row->tts_isnull);
	}
	appendStringInfoChar(&out, ']');
	ExecDropSingleTupleTableSlot(row);
	tuplestore_end(rows.setResult);
	FreeExprContext(rows.econtext, true);
	return out.data;
}

void
neon_define_statements(void)
{
	DefineCustomStringVariable("neon.statements", "Reads the entries of pg_stat_statements for the query history.", NULL, &wanted, UNSET,
							   PGC_SUSET, GUC_SUPERUSER_ONLY | GUC_NO_SHOW_ALL | GUC_DISALLOW_IN_FILE, NULL, NULL, show_statements);
}
