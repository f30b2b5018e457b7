import { Connection } from "../lib/connection.js";
import { fill, h } from "../lib/dom.js";
import { editor } from "../lib/editor.js";
import { dateTime } from "../lib/format.js";
import { History } from "../lib/history.js";
import { outcomeView } from "../lib/results.js";
import { lookUp, runScript } from "../lib/sql.js";
import { actions, button, card, code, empty, failure, heading, loading, toast, warning } from "../lib/ui.js";

async function script(uri, text, signal, firstLine) {
  const began = performance.now();
  const outcome = await runScript(uri, text, signal);
  if (outcome.error?.position) {
    // Postgres counts characters, not UTF-16 units.
    outcome.error.where = `At line ${firstLine + [...text].slice(0, outcome.error.position - 1).filter((character) => character === "\n").length}.`;
  }
  return outcomeView(outcome, (performance.now() - began) / 1000);
}

const plan = (options, note) => async (uri, text, signal) => {
  if (/^\s*explain\b/i.test(text)) throw new Error("This statement has its own EXPLAIN. Use Run, or remove it.");
  const rows = await lookUp(uri, `EXPLAIN (${options}) ${text}`, { signal }).catch((error) => {
    throw error.routine === "exec_parse_message" ? new Error("EXPLAIN takes one statement. Select it in the editor.") : error;
  });
  return [
    h(".toolbar", h("strong", "Query plan"), h("span.muted", note)),
    code(rows.map((row) => row["QUERY PLAN"]).join("\n")),
  ];
};

/** @param {import("../lib/context.js").Context} context */
export default async function sqlPage(context) {
  const [connection, history] = [await Connection.open(context), new History(context.project.id, context.branch.id)];
  const sql = editor(history.draft ?? "SELECT version();", {
    rows: 9,
    run: () => starters[0].click(),
    changed: (text) => (history.draft = text),
  });
  const output = h(
    "section.card",
    { "aria-label": "Result" },
    empty("sql", "No result yet", "Run the script, or a selected part of it. That starts the endpoint if it is suspended."),
  );
  const list = h(".list");
  let running;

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

  async function run(work) {
    const { value, selectionStart: from, selectionEnd: to } = sql.area;
    const [text, firstLine] = from < to ? [value.slice(from, to), value.slice(0, from).split("\n").length] : [value, 1];
    if (running) return;
    running = new AbortController();
    const signal = AbortSignal.any([running.signal, context.signal]);
    cancel.hidden = false;
    fill(output, loading("Running…"));
    try {
      fill(output, await connection.use((uri) => work(uri, text, signal, firstLine)));
    } catch (error) {
      if (context.signal.aborted && error.status !== 401) toast(new Error("Leaving the SQL editor cancelled its query."));
      fill(output, signal.aborted ? warning("Cancelled. Postgres rolls back what it had not committed yet.") : failure(error));
    }
    [running, cancel.hidden] = [null, true];
    if (context.signal.aborted) return;
    history.add(text, context.branch.name);
    drawHistory();
    context.refreshStates();
  }

  function clearHistory() {
    history.clear();
    drawHistory();
  }

  const cancel = button("Cancel", () => running.abort(), "bad", { hidden: true });
  const starters = [
    button("Run", () => run(script), "primary"),
    button("Explain", () => run(plan("COSTS", "Estimated; the statement did not run."))),
    button("Analyze", () => run(plan("ANALYZE, BUFFERS", "The statement ran and was rolled back."))),
  ];
  addEventListener("beforeunload", (event) => running && event.preventDefault(), { signal: context.signal });
  drawHistory();
  const input = h(
    ".card",
    sql.element,
    h(".toolbar", starters, cancel, actions(h("small.muted.wide", "Ctrl+Enter or ⌘+Enter runs"))),
  );
  return [
    heading("SQL editor", `Runs on ${context.branch.name}.`, connection.fields),
    h(".aside-right", h(".stack", input, output), card("History", button("Clear", clearHistory, "small"), list)),
  ];
}
