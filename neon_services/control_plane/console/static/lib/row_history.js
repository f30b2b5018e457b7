// Runs history jobs, and shows the changed rows that they find.

import { change, get, inFormWords } from "./api.js";
import { fill, h } from "./dom.js";
import { count, number } from "./format.js";
import { button, card, empty, loading, show, warning } from "./ui.js";

/** @typedef {Record<string, string | null>} Row */
/** @typedef {{before: Row | null, after: Row | null}} RowChange */
/** @typedef {{table: string, inserted: number, updated: number, deleted: number, replaced?: boolean}} Counts */
/** @typedef {{id: string, xid: number, committed_at: string, rows: number, tables: Counts[], ddl: boolean, partial: boolean}} Transaction */
/** @typedef {Counts & {columns: Record<string, number>, undone: number, already_undone: number, skipped: number}} UndoneTable */
/** @typedef {{table: string, reason: string, row: RowChange, present: Row | null, columns: string[]}} Conflict */
/**
 * @typedef {object} Report each kind of job sets some of these
 * @property {Transaction[]} transactions
 * @property {(Counts & {rows: RowChange[]})[]} tables
 * @property {string[]} notes
 * @property {UndoneTable[]} undo
 * @property {string} [applied_to]
 * @property {Conflict[]} conflicts
 * @property {number} conflict_count
 * @property {string} [sql]
 */

const CELL_CHARACTERS = 300;

/**
 * @param {import("./context.js").Context} context @param {Element} place @param {string} kind @param {object} body
 * @param {(report: Report) => import("./dom.js").Content} view
 */
export function showJob(context, place, kind, body, view) {
  const text = h("div", loading("Starting…"));
  /** @type {any} */
  let job;
  const path = () => `${context.branchPath}/history/jobs/${job.id}`;
  const cancel = h(".toolbar", { hidden: true }, button("Cancel", () => change("DELETE", path()), "small"));
  async function run() {
    // After a lost answer, another try goes on with the same job.
    if (job?.state !== "running") job = await change("POST", `${context.branchPath}/history/${kind}`, body);
    cancel.hidden = false;
    while (job.state === "running") {
      context.signal.throwIfAborted();
      fill(text, loading(`${job.progress ?? "working"}…`));
      job = await get(path());
    }
    if (job.state === "failed") throw new Error(inFormWords(job.error));
    /** @type {Report} */
    const report = job.result;
    return h(".stack", report.notes.length > 0 && warning(report.notes.map((note) => h("p", inFormWords(note)))), view(report));
  }
  return show(place, run, h(".card", text, cancel));
}

/** @param {Counts} counts */
export const summary = ({ inserted, updated, deleted, replaced }) =>
  Object.entries({ inserted, updated, deleted })
    .flatMap(([kind, rows]) => (rows ? `${number(rows)} ${kind}` : []))
    .concat(replaced ? "dropped, truncated or rewritten" : [])
    .join(", ");

/** @param {string | null} text */
function value(text) {
  if (!text) return h("i", text === null ? "NULL" : "empty");
  return text.length > CELL_CHARACTERS ? h("details", h("summary", `${text.slice(0, 40)}…`), text) : text;
}

/** @param {RowChange} row @param {string} name */
function cell({ before, after }, name) {
  const [was, is] = [before, after].map((side) => (side && Object.hasOwn(side, name) ? side[name] : undefined));
  if (was === is) return was !== undefined && value(was);
  return [was !== undefined && h("del.bad.toned", value(was)), " ", is !== undefined && h("ins.good.toned", value(is))];
}

/** @param {string[]} titles @param {import("./dom.js").Content} lines */
function grid(titles, lines) {
  const head = titles.map((title) => h("th", { scope: "col" }, title));
  return h(".scroll", h("table.changes", h("thead", h("tr", head)), h("tbody", lines)));
}

/** @param {RowChange[]} rows */
function changesTable(rows) {
  const names = [...new Set(rows.flatMap(({ before, after }) => Object.keys({ ...before, ...after })))];
  const lines = rows.map((row) =>
    h(
      "tr",
      h("td.muted", !row.before ? "inserted" : row.after ? "updated" : "deleted"),
      names.map((name) => h("td", { "data-title": name }, cell(row, name))),
    ),
  );
  return grid(["Change", ...names], lines);
}

/** Each row before the mistake, after it and now, side by side. @param {Conflict[]} conflicts */
export function conflictsTable(conflicts) {
  const titles = ["Old", "Mistaken", "Present"];
  const lines = conflicts.map(({ reason, row, present, columns }) => {
    const field = (/** @type {[string, string | null]} */ [name, text]) =>
      h("div", h("span.muted", `${name}: `), h(columns.includes(name) ? "span.bad.toned" : "span", value(text)));
    const sides = [row.before, row.after, present].map((side, at) =>
      h("td", { "data-title": titles[at] }, side ? Object.entries(side).map(field) : h("i", "no row")),
    );
    return h("tr", h("td.muted", reason), sides);
  });
  return grid(["Conflict", ...titles], lines);
}

/** @param {Report} report */
export function changedTables({ tables }) {
  if (!tables.length) return h(".card", empty("changes", "No changed rows", "The compared tables have the same rows."));
  return tables.map((one) =>
    card(
      one.table,
      h("span.muted", summary(one)),
      changesTable(one.rows),
      one.rows.length < one.inserted + one.updated + one.deleted &&
        h("small.footnote.muted", `The first ${count(one.rows.length, "row")}. The API and neon-admin show up to 10,000.`),
    ),
  );
}

/** @param {string} text of a datetime-local field */
export const moment = (text) => (text ? new Date(text).toISOString() : null);
/** @param {string} text of the field for one table */
export const onlyTable = (text) => (text.trim() ? [text.trim()] : []);
/** @param {unknown} text of a field with names between commas */
export const listOf = (text) => String(text).split(",").flatMap((name) => name.trim() || []);
