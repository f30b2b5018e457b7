// Inserts, edits and deletes rows. Each dialog shows the statement that it sends.

import { fill, h } from "../lib/dom.js";
import { highlight } from "../lib/editor.js";
import { count } from "../lib/format.js";
import { ask, confirmLoss, field, requireUnchanged, select } from "../lib/forms.js";
import { describe } from "../lib/relations.js";
import { deleteRows, insertRow, updateRow } from "../lib/row_sql.js";
import { runScript } from "../lib/sql.js";
import { code, failure, toast, warning } from "../lib/ui.js";

/** @typedef {import("../lib/row_sql.js").Row} Row */
/** @typedef {import("../lib/row_sql.js").Value} Value */
/** @typedef {{connection: import("../lib/connection.js").Connection, relation: import("../lib/relations.js").Relation, reload: () => unknown, unanswered?: string}} Table */

const CAUSES = "another session has changed or deleted it since this page read it, or a policy or trigger prevents the change";
/** @type {Record<string, string>} */
const ON_DELETE = { c: "are deleted too", n: "get NULL as their reference", d: "get their default as their reference" };

/** How many rows it has changed. @param {Table} table @param {string} statement */
export async function write(table, statement) {
  if (statement === table.unanswered)
    throw new Error("This change got no answer, and may have been made. Reload the page, and check the table first.");
  const { results, error } = await table.connection.use(async (uri) => {
    // Leaving the page does not cancel it, because the user could not tell whether it had committed.
    const [{ relation }, { signal }] = [table, new AbortController()];
    requireUnchanged(`the definition of ${relation.name}`, relation, await describe(uri, relation.schema, relation.name, signal));
    table.unanswered = statement;
    const outcome = await runScript(uri, statement, signal).catch((failed) => {
      if (failed.status) table.unanswered = undefined;
      throw failed;
    });
    if (outcome.transaction) table.unanswered = undefined;
    return outcome;
  });
  if (error) throw error;
  return Number(results[0].tag?.split(" ").at(-1));
}

/** @param {Table} table @param {HTMLElement} statement @param {boolean} hasRows whether it names existing ones */
export function preview({ connection }, statement, hasRows) {
  const { name, protected: isProtected } = connection.context.branch;
  const guard = hasRows ? " The xmin condition skips a row that has changed since this page read it." : "";
  const where = `Runs in ${connection.database.value} on ${name}, as ${connection.role.value}.${guard}`;
  return h(".preview", isProtected ? warning(`${name} is a protected branch. ${where}`) : h("small.muted", where), statement);
}

/** A text and a choice, because NULL, DEFAULT and the empty string differ. @param {import("../lib/relations.js").Column} column @param {Value} initial */
function valueField(column, initial) {
  const modes = ["Value", ...(column.required ? [] : ["NULL"]), "DEFAULT"];
  const first = initial === null ? "NULL" : initial === undefined ? "DEFAULT" : "Value";
  const mode = /** @type {HTMLSelectElement} */ (
    select("", modes, first, { "aria-label": `Kind of value for ${column.name}` })
  );
  const text = /** @type {HTMLTextAreaElement} */ (h("textarea", { rows: 1, spellcheck: "false", autocapitalize: "off" }));
  const explain = () =>
    (text.placeholder = { Value: "empty string", DEFAULT: column.default ?? "no default" }[mode.value] ?? "NULL");
  text.value = initial ?? "";
  const shown = text.value; // a textarea turns each line break into LF, which is no change by the user
  text.disabled = mode.disabled = column.generated;
  text.addEventListener("input", () => {
    mode.value = "Value";
    explain();
  });
  mode.addEventListener("change", () => {
    text.value = mode.value === "Value" ? shown : "";
    explain();
  });
  explain();
  const notes = [
    column.type,
    column.key ? "primary key" : column.required && "not null",
    column.generated && "generated",
    initial?.includes("\r") && "an edit turns its carriage returns into line feeds",
  ];
  return {
    text,
    element: h(".value", field(column.name, text, notes.filter(Boolean).join(" · ")), mode),
    /** @returns {[string, Value][]} */
    change() {
      if (mode.value === first && text.value === shown) return [];
      return [[column.name, mode.value === "Value" ? text.value : mode.value === "NULL" ? null : undefined]];
    },
  };
}

/** Without a row, it inserts one. @param {Table} table @param {Row} [row] @param {number} [focused] a column */
export function editRow(table, row, focused) {
  const { relation } = table;
  const fields = relation.columns.map((column, at) => valueField(column, row?.values[at]));
  const place = h("div");
  function statement() {
    const changes = fields.flatMap((one) => one.change());
    return row ? changes.length > 0 && updateRow(relation, row, changes) : insertRow(relation, changes);
  }
  function draw() {
    try {
      fill(place, code(highlight(statement() || "-- Nothing is changed yet.")));
    } catch (error) {
      fill(place, failure(/** @type {Error} */ (error)));
    }
  }
  async function submit() {
    const sql = statement();
    if (!sql) throw new Error("Nothing is changed yet. Change a value, or cancel.");
    const changed = await write(table, sql);
    table.reload();
    if (row && !changed) throw new Error(`The row was not updated: ${CAUSES}. Cancel, and open the row again.`);
    if (changed) toast(row ? "Updated the row" : "Inserted the row");
    else toast(new Error("Postgres reports no new row in this table: a trigger or rule has skipped or redirected it."));
  }
  draw();
  const content = [
    h(
      ".values",
      { oninput: draw, onchange: draw },
      fields.map(({ element }) => element),
    ),
    preview(table, place, Boolean(row)),
  ];
  ask(`${row ? "Edit a row of" : "Insert a row into"} ${relation.name}`, content, row ? "Update row" : "Insert row", submit);
  if (focused !== undefined) fields[focused].text.focus();
}

/** @param {Table} table @param {Row[]} rows */
export function removeRows(table, rows) {
  const { relation } = table;
  const [statement, amount] = [deleteRows(relation, rows), count(rows.length, "row")];
  const losses = [
    `This deletes ${amount} of ${relation.name}.`,
    ...relation.on_delete.map(
      ({ table: name, action }) => ON_DELETE[action] && `Rows of ${name} that refer to a deleted row ${ON_DELETE[action]}.`,
    ),
  ];
  const more = preview(table, code(highlight(statement)), true);
  confirmLoss({ title: `Delete ${amount}`, losses, more, label: `Delete ${amount}` }, async () => {
    const deleted = await write(table, statement);
    table.reload();
    toast(
      deleted === rows.length
        ? `Deleted ${amount}`
        : new Error(`Deleted ${deleted} of ${amount}. For each other row, ${CAUSES}.`),
    );
  });
}
