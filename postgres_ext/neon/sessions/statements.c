/*
 * statements.c
 *		The prepared statements of a kept session, the unnamed one too.
 *
 * A restored statement is only parsed, and is then in the state that follows an
 * invalidation.  So restoring executes nothing and takes no lock, and the first
 * use fails exactly if it would have: for a dropped table, or another result type.
 */
#include "sessions/sessions.h"

#include "access/xact.h"
#include "catalog/pg_type.h"
#include "commands/prepare.h"
#include "miscadmin.h"
#include "nodes/nodeFuncs.h"
#include "parser/analyze.h"
#include "parser/parser.h"
#include "tcop/tcopprot.h"
#include "tcop/utility.h"
#include "utils/memutils.h"
#include "utils/syscache.h"

#define ALL_MAX_BYTES		(SNAPSHOT_MAX_BYTES / 2)
#define REUSABLE_MAX_BYTES	(64 * 1024) /* a longer unnamed statement is data, and not worth sending back after its use */

/* The settings by which the analysis reads a date or time literal. */
typedef struct TimeInput
{
	pg_tz	   *zone;
	int			date_order;
	int			interval_style;
} TimeInput;

#define TIME_INPUT ((TimeInput) {session_timezone, DateOrder, IntervalStyle})

/* It lives in the memory context of its plan, whose end tells of DEALLOCATE, Close and the next unnamed statement alike. */
typedef struct Statement
{
	dlist_node	node;
	MemoryContextCallback at_end;
	CachedPlanSource *plan;
	PreparedStatement entry;	/* a copy; zeros for the unnamed one */
	size_t		size;			/* of its record, at most */
	bool		conforms;		/* standard_conforming_strings, when it was parsed */
	TimeInput	time_input;		/* likewise */
	bool		is_sent;
} Statement;

static dlist_head statements = DLIST_STATIC_INIT(statements);	/* those that are not sent come last */
static Statement *unnamed = NULL;
static size_t all_bytes = 0;
static bool has_overflowed = false; /* the names of some are unknown */
static char deallocated[64][NAMEDATALEN];	/* since the last mark */
static size_t deallocations = 0;
static dlist_node *saved_plans; /* the head of the server's private list */
static StringInfoData unnamed_record;	/* during a restore */
static TimeInput checked_input; /* under which all statements mean the same; zeros if there is none */
static bool query_conforms;		/* standard_conforming_strings, when the present query was parsed */

static bool
is_current(const TimeInput *input)
{
	return memcmp(input, &TIME_INPUT, sizeof(TimeInput)) == 0;
}

static CachedPlanSource *
empty_plan(void)
{
	CachedPlanSource *plan = CreateCachedPlan(NULL, "", CMDTAG_UNKNOWN);

	CompleteCachedPlan(plan, NIL, NULL, NULL, 0, NULL, NULL, CURSOR_OPT_PARALLEL_OK, true);
	return plan;
}

void
neon_begin_statements(void)
{
	CachedPlanSource *last = empty_plan();

	SaveCachedPlan(last);
	saved_plans = last->node.next;
	DropCachedPlan(last);
}

static void
forget(void *arg)
{
	Statement  *statement = arg;

	if (statement->plan == NULL)
		return;
	statement->plan = NULL;
	dlist_delete(&statement->node);
	all_bytes -= statement->size;
	if (statement == unnamed)
		unnamed = NULL;
	if (statement->is_sent && deallocations++ < lengthof(deallocated))
		strlcpy(deallocated[deallocations - 1], statement->entry.stmt_name, NAMEDATALEN);
	has_overflowed &= all_bytes > (unnamed == NULL ? 0 : unnamed->size);
}

static Statement *
track(CachedPlanSource *plan, const PreparedStatement *entry)
{
	Statement  *statement = MemoryContextAllocZero(plan->context, sizeof(Statement));

	statement->plan = plan;
	if (entry != NULL)
		statement->entry = *entry;
	statement->conforms = standard_conforming_strings;
	statement->time_input = TIME_INPUT;
	if (!is_current(&checked_input))
		checked_input.zone = NULL;
	statement->size = 2 * NAMEDATALEN + strlen(plan->query_string) + plan->num_params * sizeof(Oid);
	for (int i = 0; plan->resultDesc != NULL && i < plan->resultDesc->natts; i++)
		statement->size += strlen(NameStr(TupleDescAttr(plan->resultDesc, i)->attname)) + 1 + 3 * sizeof(Oid);
	statement->at_end = (MemoryContextCallback) {.func = forget,.arg = statement};
	MemoryContextRegisterResetCallback(plan->context, &statement->at_end);
	dlist_push_tail(&statements, &statement->node);
	all_bytes += statement->size;
	return statement;
}

static const PreparedStatement *
entry_of(const CachedPlanSource *plan)
{
	HTAB	   *table = neon_find_table("Prepared Queries");
	HASH_SEQ_STATUS scan;
	PreparedStatement *entry = NULL;

	if (table != NULL)
		for (hash_seq_init(&scan, table); (entry = hash_seq_search(&scan)) != NULL && entry->plansource != plan;)
			;
	if (entry == NULL)
		elog(FATAL, "could not find the statement that was just prepared");
	hash_seq_term(&scan);
	return entry;
}

/* At ParseComplete, the statement is the plan that was saved last. */
void
neon_note_parse(void)
{
	CachedPlanSource *plan = dlist_container(CachedPlanSource, node, saved_plans->prev);

	if (strcmp(plan->query_context->name, "unnamed prepared statement") == 0)
		unnamed = track(plan, NULL);
	else
	{
		has_overflowed |= all_bytes > 2 * ALL_MAX_BYTES;	/* the search for a name must stay short */
		(void) track(plan, has_overflowed ? NULL : entry_of(plan));
	}
}

void
neon_note_bind(void)
{
	if (unnamed != NULL && unnamed->size > REUSABLE_MAX_BYTES && unnamed->plan->num_custom_plans + unnamed->plan->num_generic_plans > 0)
		forget(unnamed);
}

void
neon_note_prepare(const char *name)
{
	const PreparedStatement *entry = FetchPreparedStatement(name, true);
	const CachedPlanSource *plan = entry->plansource;
	Statement  *statement = track(entry->plansource, entry);

	/* The server has parsed the whole query before a SET in it ran. */
	if (plan->raw_parse_tree->stmt_location > 0 && debug_query_string != NULL && strcmp(plan->query_string, debug_query_string) == 0)
		statement->conforms = query_conforms;
}

void
neon_note_ready(void)
{
	query_conforms = standard_conforming_strings;
}

static bool
has_time_literal(Node *node, void *input)
{
	static const Oid types[] = {
		DATEOID, TIMETZOID, TIMESTAMPOID, TIMESTAMPTZOID, INTERVALOID, DATERANGEOID, TSRANGEOID, TSTZRANGEOID,
		DATEARRAYOID, TIMETZARRAYOID, TIMESTAMPARRAYOID, TIMESTAMPTZARRAYOID, INTERVALARRAYOID,
		DATEMULTIRANGEOID, TSMULTIRANGEOID, TSTZMULTIRANGEOID
	};
	const Const *literal = (const Const *) node;

	if (node == NULL)
		return false;
	if (IsA(node, Query))
		return query_tree_walker((Query *) node, has_time_literal, input, 0);
	/* Those of views and defaults have no location. */
	for (size_t i = 0; IsA(node, Const) && literal->location >= 0 && !literal->constisnull && i < lengthof(types); i++)
		if (literal->consttype == types[i])
			return literal->consttype != INTERVALOID || ((TimeInput *) input)->interval_style != IntervalStyle;
	return expression_tree_walker(node, has_time_literal, input);
}

/* Whether the next backend could read a statement's literal as another value. */
bool
neon_has_stale_literal(void)
{
	dlist_iter	each;

	if (is_current(&checked_input))
		return false;
	dlist_foreach(each, &statements)
	{
		Statement  *statement = dlist_container(Statement, node, each.cur);

		if (!is_current(&statement->time_input) && statement->plan->is_valid &&
			has_time_literal((Node *) statement->plan->query_list, &statement->time_input))
			return true;
	}
	checked_input = TIME_INPUT;
	return false;
}

bool
neon_statements_fit(void)
{
	return all_bytes <= ALL_MAX_BYTES && !has_overflowed;
}

static void
describe(StringInfo out, const Statement *statement)
{
	const CachedPlanSource *plan = statement->plan;

	neon_put_text(out, statement->entry.stmt_name);
	pq_sendbyte(out, statement->entry.from_sql);
	pq_sendint64(out, statement->entry.prepare_time);
	pq_sendbyte(out, statement->conforms);
	/* the text of a PREPARE is the whole query, with the statements around it */
	neon_put_text(out, plan->query_string);
	pq_sendint32(out, plan->raw_parse_tree == NULL ? -1 : plan->raw_parse_tree->stmt_location);
	pq_sendint32(out, plan->num_params);
	for (int i = 0; i < plan->num_params; i++)
		pq_sendint32(out, plan->param_types[i]);
	pq_sendint16(out, plan->resultDesc == NULL ? -1 : plan->resultDesc->natts);
	for (int i = 0; plan->resultDesc != NULL && i < plan->resultDesc->natts; i++)
	{
		const FormData_pg_attribute *column = TupleDescAttr(plan->resultDesc, i);

		neon_put_text(out, NameStr(column->attname));
		pq_sendint32(out, column->atttypid);
		pq_sendint32(out, column->atttypmod);
		pq_sendint32(out, column->attcollation);
	}
}

/* All, or the changes since the last call; false if those are not known. */
bool
neon_put_statements(StringInfo out, bool all)
{
	StringInfoData fields;
	dlist_node *node = &statements.head;

	if (!all && deallocations > lengthof(deallocated))
		return false;
	initStringInfo(&fields);
	for (size_t i = 0; !all && i < deallocations; i++)
	{
		resetStringInfo(&fields);
		neon_put_text(&fields, deallocated[i]);
		neon_put_record(out, RECORD_DEALLOCATION, &fields);
	}
	deallocations = 0;
	while (node->prev != &statements.head && (all || !dlist_container(Statement, node, node->prev)->is_sent))
		node = node->prev;
	for (; node != &statements.head; node = node->next)
	{
		Statement  *statement = dlist_container(Statement, node, node);

		resetStringInfo(&fields);
		describe(&fields, statement);
		neon_put_record(out, RECORD_STATEMENT, &fields);
		statement->is_sent = true;
	}
	return true;
}

/* NULL for an empty statement. */
static RawStmt *
parse(const char *text, int location, bool conforms, bool from_sql)
{
	bool		conformed = standard_conforming_strings;
	List	   *parsed;
	ListCell   *cell;

	standard_conforming_strings = conforms; /* an error ends the backend */
	parsed = raw_parser(text, RAW_PARSE_DEFAULT);
	standard_conforming_strings = conformed;
	if (!from_sql && list_length(parsed) <= 1)
		return parsed == NIL ? NULL : linitial(parsed);
	foreach(cell, parsed)
	{
		RawStmt    *tree = lfirst(cell);

		if (tree->stmt_location == location && IsA(tree->stmt, PrepareStmt))
		{
			tree->stmt = ((PrepareStmt *) tree->stmt)->query;
			return tree;
		}
	}
	elog(ERROR, "the text of a prepared statement does not contain it");
}

static TupleDesc
read_columns(StringInfo in)
{
	int			count = (int16) pq_getmsgint(in, 2);
	TupleDesc	columns = count < 0 ? NULL : CreateTemplateTupleDesc(count);

	for (int number = 1; number <= count; number++)
	{
		const char *name = neon_get_text(in);
		Oid			type = pq_getmsgint(in, 4);

		TupleDescInitEntry(columns, number, name, SearchSysCacheExists1(TYPEOID, type) ? type : UNKNOWNOID, pq_getmsgint(in, 4), 0);
		TupleDescInitEntryCollation(columns, number, pq_getmsgint(in, 4));
	}
	return columns;
}

/*
 * The server never analyzes such a statement again, so it would not check the columns that the client claims.  Those of a FETCH or
 * an EXECUTE are the client's choice in any case: it can replace the cursor or statement, or drop it, after the preparation.
 */
static TupleDesc
utility_columns(Node *statement, TupleDesc claimed)
{
	if (claimed == NULL || IsA(statement, FetchStmt) || IsA(statement, ExecuteStmt))
		return claimed;
	/* Describing a SHOW needs the right to read its setting, which only its execution must need. */
	if (IsA(statement, VariableShowStmt) && pg_strcasecmp(((VariableShowStmt *) statement)->name, "all") != 0 &&
		claimed->natts == 1 && TupleDescAttr(claimed, 0)->atttypid == TEXTOID)
		return claimed;
	return UtilityReturnsTuples(statement) ? UtilityTupleDescriptor(statement) : NULL;
}

/* Turn an empty plan into that of the record, from the field "conforms" on; that field. */
static bool
fill(CachedPlanSource *plan, StringInfo in, bool from_sql)
{
	bool		conforms = pq_getmsgbyte(in);
	const char *text = neon_get_text(in);
	RawStmt    *tree = parse(text, pq_getmsgint(in, 4), conforms, from_sql);
	uint32		parameters = pq_getmsgint(in, 4);
	MemoryContext outer = MemoryContextSwitchTo(plan->context);

	plan->query_string = pstrdup(text);
	plan->param_types = palloc(parameters * sizeof(Oid));
	while (plan->num_params < (int) parameters)
		plan->param_types[plan->num_params++] = pq_getmsgint(in, 4);
	plan->raw_parse_tree = copyObjectImpl(tree);
	plan->commandTag = tree == NULL ? CMDTAG_UNKNOWN : CreateCommandTag(tree->stmt);
	if (tree != NULL && stmt_requires_parse_analysis(tree))
	{
		plan->resultDesc = read_columns(in);
		plan->is_valid = false;
	}
	else if (tree != NULL)
	{
		plan->query_list = pg_analyze_and_rewrite_fixedparams(copyObjectImpl(tree), text, plan->param_types, plan->num_params, NULL);
		plan->resultDesc = utility_columns(tree->stmt, read_columns(in));
	}
	MemoryContextSwitchTo(outer);
	return conforms;
}

void
neon_restore_statement(StringInfo in)
{
	const char *name = neon_get_text(in);
	bool		from_sql = pq_getmsgbyte(in);
	TimestampTz prepared_at = pq_getmsgint64(in);
	CachedPlanSource *plan;
	PreparedStatement *entry;
	bool		conforms;

	if (name[0] == '\0')
	{
		unnamed_record = *in;
		return;
	}
	plan = empty_plan();
	conforms = fill(plan, in, from_sql);
	StorePreparedStatement(name, plan, from_sql);
	entry = FetchPreparedStatement(name, true);
	entry->prepare_time = prepared_at;
	track(plan, entry)->conforms = conforms;
}

void
neon_restore_deallocation(StringInfo in)
{
	const char *name = neon_get_text(in);

	if (name[0] == '\0')
		unnamed_record.data = NULL;
	else
		DropPreparedStatement(name, true);
}

/* Only Parse can make an unnamed statement, so the proxy has sent an empty one to be filled.  False if the session had none. */
bool
neon_restore_unnamed(void)
{
	CachedPlanSource *plan = unnamed == NULL ? NULL : unnamed->plan;
	bool		conforms;

	if (plan == NULL || plan->raw_parse_tree != NULL || plan->num_params != 0)
		elog(ERROR, "a resume must begin with an empty unnamed statement");
	if (unnamed_record.data == NULL)
		return false;
	forget(unnamed);
	conforms = fill(plan, &unnamed_record, false);
	unnamed = track(plan, NULL);
	unnamed->conforms = conforms;
	return true;
}
