import { savedQueries } from "../dialogs/saved_queries.js";
import { get } from "../lib/api.js";
import { CATALOG } from "../lib/completion.js";
import { Connection } from "../lib/connection.js";
import { fill, h } from "../lib/dom.js";
import { editor } from "../lib/editor.js";
import { EditorTabs } from "../lib/editor_tabs.js";
import { dateTime } from "../lib/format.js";
import { confirmLoss } from "../lib/forms.js";
import { History } from "../lib/history.js";
import { commitsAnalyzedWrite, statements, tokens } from "../lib/lexer.js";
import { planView } from "../lib/plan.js";
import { outcomeView } from "../lib/results.js";
import { schemaList } from "../lib/schema_list.js";
import { lookUp, runScript } from "../lib/sql.js";
import { actions, button, card, failure, heading, loading, show, toast, warning } from "../lib/ui.js";

const SYNTAX_ERROR = "42601";
const UTILITY = /^(create|alter|drop|truncate|grant|revoke|comment|set|show|do|call|copy|vacuum|analyze|reindex|begin)$/i;

/** Postgres counts characters, not UTF-16 units. */
const atLine = (text, position, firstLine) =>
  `At line ${firstLine + [...text].slice(0, position - 1).filter((character) => character === "\n").length}.`;

async function script(uri, text, signal, firstLine) {
  const began = performance.now();
  const outcome = await runScript(uri, text, signal);
  if (outcome.error?.position) outcome.error.where = atLine(text, outcome.error.position, firstLine);
  return outcomeView(outcome, (performance.now() - began) / 1000);
}

const plan = (options, note) => async (uri, text, signal, firstLine) => {
  if (/^\s*explain\b/i.test(text)) throw new Error("This statement has its own EXPLAIN. Use Run, or remove it.");
  const [prefix, verb] = [`EXPLAIN (FORMAT JSON, ${options}) `, statements(tokens(text))[0][0]?.text];
  const rows = await lookUp(uri, prefix + text, { signal }).catch((error) => {
    if (error.routine === "exec_parse_message") throw new Error("EXPLAIN takes one statement. Select it in the editor.");
    if (error.code === SYNTAX_ERROR && UTILITY.test(verb))
      throw new Error(`Postgres has no plan for this ${verb.toUpperCase()} statement. Use Run.`);
    if (error.position > prefix.length) error.where = atLine(text, error.position - prefix.length, firstLine);
    throw error;
  });
  return planView(rows[0]["QUERY PLAN"], note);
};

/** The names for completion, or why there are none. Typing starts no endpoint and opens no dialog. */
async function readCatalog(connection, signal) {
  if ((await connection.readEndpoint()).current_state !== "active")
    return "The endpoint is suspended: names appear after a run.";
  if (!(await connection.knowsPassword())) return "This role needs its password: names appear after a run.";
  return (await connection.use((uri) => lookUp(uri, CATALOG, { signal }))).map((row) => JSON.parse(row.relation));
}

/** @param {import("../lib/context.js").Context} context */
export default async function sqlPage(context) {
  const [connection, history] = [await Connection.open(context), new History(context.project.id, context.branch.id)];
  let catalog;
  const schema = h("div");
  const names = () => (catalog ??= readCatalog(connection, context.signal).catch((error) => `No names: ${error.message}`));
  function reloadNames() {
    catalog = null;
    show(schema, async () => schemaList(await names(), sql.insert), null);
  }
  connection.onchange = reloadNames;
  function openTab(text) {
    sql.load(text);
    sql.area.focus();
    drawButtons();
  }
  function remember(text) {
    history.add(text, context.branch.name);
    drawHistory();
  }
  const tabs = new EditorTabs(history, openTab, remember);
  const sql = editor(tabs.current.text, {
    rows: 10,
    catalog: names,
    run: () => starters[0].click(),
    changed: (text) => tabs.changed(text),
  });
  const list = h(".list");

  function drawButtons() {
    cancel.hidden = !tabs.current.running;
    for (const starter of starters) starter.ariaDisabled = tabs.current.running ? "true" : null;
  }

  function drawHistory() {
    const entry = ({ text, branch, time }) =>
      h(
        "button",
        { title: text, onclick: () => sql.set(text) },
        h("code", text.slice(0, 80)),
        h("small.muted", `${dateTime(time)} · ${branch}`),
      );
    fill(list, history.entries.length ? history.entries.map(entry) : h("p.padded.muted", "Queries that you run appear here."));
  }

  function chosenText() {
    const { value, selectionStart: from, selectionEnd: to } = sql.area;
    return from < to ? [value.slice(from, to), value.slice(0, from).split("\n").length] : [value, 1];
  }

  function runScriptOrAsk() {
    if (!commitsAnalyzedWrite(chosenText()[0])) return void run(script);
    const losses = [
      `EXPLAIN ANALYZE executes the statement, and Run commits its changes on ${context.branch.name}.`,
      "For the plan alone, remove EXPLAIN ANALYZE and choose Analyze, which rolls back.",
    ];
    confirmLoss({ title: "This EXPLAIN changes data", losses, label: "Run and commit" }, () => void run(script));
  }

  async function run(work) {
    const [text, firstLine] = chosenText();
    const tab = tabs.current;
    if (tab.running) return;
    const { output } = tab;
    tab.running = new AbortController();
    const signal = AbortSignal.any([tab.running.signal, context.signal]);
    drawButtons();
    fill(output, loading("Running…"));
    try {
      if ((await get(`${context.projectPath}/endpoints/${connection.endpoint.value}`)).endpoint.current_state !== "active")
        fill(output, loading("Waking the endpoint, then running…"));
      fill(output, await connection.use((uri) => work(uri, text, signal, firstLine)));
    } catch (error) {
      if (context.signal.aborted && error.status !== 401) toast(new Error("Leaving the SQL editor cancelled its query."));
      fill(output, signal.aborted ? warning("Cancelled. Postgres rolls back what it had not committed yet.") : failure(error));
    }
    tab.running = undefined;
    drawButtons();
    if (context.signal.aborted) return;
    remember(text);
    reloadNames();
    context.refreshStates();
  }

  function clearHistory() {
    history.clear();
    drawHistory();
  }

  const cancel = button("Cancel", () => tabs.current.running.abort(), "bad", { hidden: true });
  const starters = [
    button("Run", runScriptOrAsk, "primary"),
    button("Explain", () => void run(plan("COSTS", "Estimated; the statement did not run."))),
    button("Analyze", () => void run(plan("ANALYZE, BUFFERS, VERBOSE", "The statement ran and was rolled back."))),
  ];
  addEventListener("beforeunload", (event) => tabs.all.some((tab) => tab.running) && event.preventDefault(), { signal: context.signal });
  drawHistory();
  reloadNames();
  const saved = savedQueries(context, sql);
  const input = h(
    ".card",
    tabs.bar,
    sql.element,
    h(
      ".toolbar",
      starters,
      cancel,
      actions(h("small.muted.wide", "Ctrl+Enter runs · Ctrl+Space completes"), button("Save", saved.save)),
    ),
  );
  return [
    heading("SQL editor", `Runs on ${context.branch.name}.`, connection.fields),
    h(
      ".aside-right",
      h(".stack", input, tabs.result),
      h(".stack", card("Schema", null, schema), saved.element, card("History", button("Clear", clearHistory, "small"), list)),
    ),
  ];
}
