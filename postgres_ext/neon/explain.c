/*
 * explain.c
 *		EXPLAIN's options FILECACHE and PREFETCH, which Neon's tools send.
 *
 * Before Postgres 18 an extension cannot add to a plan's output, so this edits the rows on their
 * way to the client.  The counts are for the whole statement, with its planning and its workers.
 */
#include "neon.h"

#include "commands/defrem.h"
#include "executor/tuptable.h"
#include "utils/builtins.h"

static const struct
{
	const char *group;
	const char *text;
	const char *key;
}			names[NEON_EXPLAINED] = {
	{"File cache", "hits", "File Cache Hits"},
	{NULL, "misses", "File Cache Misses"},
	{"Prefetch", "hits", "Prefetch Hits"},
	{NULL, "misses", "Prefetch Misses"},
	{NULL, "pages", "Pages Requested"},
	{NULL, "round trips", "Round Trips"},
};

typedef struct Editor
{
	DestReceiver receiver;
	DestReceiver *client;
	TupleDesc	columns;
	const char *format;
	int			first,			/* the range of counters that were asked for */
				end;
	uint64		counts[NEON_EXPLAINED];
} Editor;

static bool
send_row(Editor *editor, const char *text)
{
	TupleTableSlot *row = MakeSingleTupleTableSlot(editor->columns, &TTSOpsVirtual);

	row->tts_values[0] = CStringGetTextDatum(text);
	row->tts_isnull[0] = false;
	return editor->client->receiveSlot(ExecStoreVirtualTuple(row), editor->client);
}

/* The statement has run by now. */
static void
start(DestReceiver *self, int operation, TupleDesc columns)
{
	Editor	   *editor = (Editor *) self;

	for (int i = 0; i < NEON_EXPLAINED; i++)
		editor->counts[i] = neon_explained(i) - editor->counts[i];
	editor->columns = columns;
	editor->client->rStartup(editor->client, operation, columns);
}

/* A structured format is one row.  The counts go before the end of its last query. */
static bool
receive(TupleTableSlot *row, DestReceiver *self)
{
	Editor	   *editor = (Editor *) self;
	char		format = editor->format[0];
	const char *ending = format == 'j' ? "\n  }\n]" : format == 'x' ? "\n  </Query>\n</explain>" : "";
	char	   *plan = TextDatumGetCString(row->tts_values[0]);
	int			kept = (int) strlen(plan) - (int) strlen(ending);
	StringInfo	edited;

	if (format == 't' || kept < 0 || strcmp(plan + kept, ending) != 0 || strstr(plan, "Plan") == NULL)
		return editor->client->receiveSlot(row, editor->client);
	appendBinaryStringInfo(edited = makeStringInfo(), plan, kept);
	for (int i = editor->first; i < editor->end; i++)
	{
		char	   *key = pstrdup(names[i].key);

		for (char *space; format == 'x' && (space = strchr(key, ' ')) != NULL;)
			*space = '-';
		if (format == 'x')
			appendStringInfo(edited, "\n    <%s>" UINT64_FORMAT "</%s>", key, editor->counts[i], key);
		else
			appendStringInfo(edited, format == 'j' ? ",\n    \"%s\": " UINT64_FORMAT : "\n  %s: " UINT64_FORMAT, key, editor->counts[i]);
	}
	appendStringInfoString(edited, ending);
	return send_row(editor, edited->data);
}

static void
finish(DestReceiver *self)
{
	Editor	   *editor = (Editor *) self;
	const char *line = "";

	for (int i = editor->first; editor->format[0] == 't' && i < editor->end; i++)
	{
		line = psprintf("%s %s=" UINT64_FORMAT, names[i].group ? psprintf("%s:", names[i].group) : line, names[i].text, editor->counts[i]);
		if (i + 1 == editor->end || names[i + 1].group != NULL)
			(void) send_row(editor, line);
	}
	editor->client->rShutdown(editor->client);
}

void
neon_explain(const NeonUtility *call, const ExplainStmt *statement)
{
	Editor		editor = {{receive, start, finish, NULL, call->dest->mydest}, call->dest,.format = "text"};
	ExplainStmt plain = *statement;
	NeonUtility edited = *call;
	ListCell   *cell;

	plain.options = NIL;
	editor.first = editor.end = NEON_EXPLAIN_PREFETCH_HITS;
	foreach(cell, statement->options)
	{
		DefElem    *option = lfirst_node(DefElem, cell);

		if (strcmp(option->defname, "filecache") == 0)
			editor.first = defGetBoolean(option) ? NEON_EXPLAIN_CACHE_HITS : NEON_EXPLAIN_PREFETCH_HITS;
		else if (strcmp(option->defname, "prefetch") == 0)
			editor.end = defGetBoolean(option) ? NEON_EXPLAINED : NEON_EXPLAIN_PREFETCH_HITS;
		else
			plain.options = lappend(plain.options, option);
		if (strcmp(option->defname, "format") == 0)
			editor.format = defGetString(option);
	}
	for (int i = 0; i < NEON_EXPLAINED; i++)
		editor.counts[i] = neon_explained(i);
	if (editor.first < editor.end)
		edited.dest = &editor.receiver;
	neon_run_utility(&edited, (Node *) &plain);
}
