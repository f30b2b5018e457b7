// The rows of a table. Its filters, order and page are in the address.

import { importCsv } from "../../dialogs/import_csv.js";
import { editRow, removeRows } from "../../dialogs/rows.js";
import { fill, h } from "../../lib/dom.js";
import { number } from "../../lib/format.js";
import { input, select } from "../../lib/forms.js";
import { grid } from "../../lib/grid.js";
import { icon } from "../../lib/icons.js";
import { KINDS } from "../../lib/relations.js";
import { csvButton } from "../../lib/results.js";
import { OPERATORS, selectRows } from "../../lib/row_sql.js";
import { runScript } from "../../lib/sql.js";
import { actions, button, empty, failure, show } from "../../lib/ui.js";

/** @typedef {import("../../lib/row_sql.js").Filter} Filter */
/**
 * @typedef {object} Place what a tab needs
 * @property {import("../../lib/connection.js").Connection} connection
 * @property {import("../../lib/relations.js").Relation} relation
 * @property {AbortSignal} signal
 * @property {(query: Record<string, string>, label: string) => HTMLElement} link to another table or tab
 */

const PAGE_ROWS = 200;

/** @param {string | null} text @returns {Filter[]} */
function parseFilters(text) {
  const invalid = new Error("The filter in this link is incomplete. Choose the table again to see all its rows.");
  let filters;
  try {
    filters = JSON.parse(text ?? "[]");
  } catch {
    throw invalid;
  }
  const isFilter = (/** @type {unknown} */ one) =>
    Array.isArray(one) && one.length === 3 && one.every((part) => typeof part === "string");
  if (!Array.isArray(filters) || !filters.every(isFilter)) throw invalid;
  return filters;
}

/** @param {string[]} columns @param {Filter[]} filters @param {(filters: Filter[]) => void} apply */
function filterBar(columns, filters, apply) {
  const chips = h(".actions.chips");
  /** @param {Filter[]} chosen */
  function set(chosen) {
    filters = chosen;
    draw();
    apply(chosen);
  }
  /** @param {Filter} filter */
  function chip(filter) {
    const [column, operator, value] = filter;
    const text = `${column} ${operator}${operator.startsWith("is ") ? "" : ` ${value || "''"}`}`;
    const remove = () => set(filters.filter((other) => other !== filter));
    return button([h("code", text), icon("close")], remove, "small", { "aria-label": `Remove the filter ${text}` });
  }
  const draw = () => fill(chips, filters.map(chip));
  const [column, operator, value] = /** @type {(HTMLInputElement | HTMLSelectElement)[]} */ ([
    select("", columns, "", { "aria-label": "Filter column" }),
    select("", OPERATORS, "", {
      "aria-label": "Filter operator",
      onchange: () => (value.hidden = operator.value.startsWith("is ")),
    }),
    input("", { "aria-label": "Filter value", placeholder: "Value" }),
  ]);
  /** @param {Event} event */
  function onsubmit(event) {
    event.preventDefault();
    set([...filters, [column.value, operator.value, value.value]]);
    value.value = "";
  }
  draw();
  return h("form.toolbar.filters", { onsubmit }, column, operator, value, h("button.button", "Filter"), chips);
}

/** @param {Place} place */
export function rowsTab({ connection, relation, signal, link }) {
  const { context } = connection;
  const { query } = context;
  const [body, width] = [h("div"), relation.columns.length];
  const view = {
    filters: parseFilters(query.get("filter")),
    sort: query.get("sort"),
    descending: query.has("descending"),
    offset: Math.max(0, parseInt(query.get("offset") ?? "") || 0),
  };
  const obstacle = relation.is_read_only
    ? "This connection is read-only."
    : !relation.has_versions && `Rows of this ${KINDS[relation.kind]} cannot be edited here.`;
  const [table, active] = [{ connection, relation, reload }, { row: 0, column: 0 }];
  const notes = relation.columns.map(({ name, type, key }) => {
    const isForeign = relation.references.some(({ from }) => from.columns.includes(name));
    return [type, key && "PK", isForeign && "FK"].filter(Boolean).join(" · ");
  });
  let reading = new AbortController();

  const shownGrid = () => /** @type {HTMLElement | null} */ (body.querySelector(".grid"));

  /** After a change, the user is still at the same place in the grid. */
  async function reload() {
    if (signal.aborted) return;
    const { scrollLeft = 0, scrollTop = 0 } = shownGrid() ?? {};
    await show(body, page, null);
    shownGrid()?.scrollTo(scrollLeft, scrollTop);
    if (document.activeElement === document.body) shownGrid()?.focus({ preventScroll: true });
  }

  /** @param {Partial<typeof view>} changes */
  async function change(changes) {
    const { filters, sort, descending, offset } = Object.assign(view, { offset: 0 }, changes);
    context.remember({ filter: filters.length && JSON.stringify(filters), sort, descending, offset });
    active.row = 0;
    const hadFocus = body.contains(document.activeElement);
    await show(body, page);
    if (hadFocus) shownGrid()?.focus();
  }

  /** A link to the row that a value refers to. @param {import("../../lib/row_sql.js").Row} row @param {number} column */
  function reference({ values }, column) {
    const key = relation.references.find(({ from }) => from.columns.includes(relation.columns[column].name));
    const parts = key?.from.columns.map((name) => values[relation.columns.findIndex((one) => one.name === name)]);
    if (!key || !parts || parts.includes(null)) return null;
    const filter = JSON.stringify(key.to.columns.map((name, at) => [name, "=", parts[at]]));
    const element = link({ schema: key.to.schema, table: key.to.table, filter }, "");
    Object.assign(element, { className: "reference", tabIndex: -1, title: `Open the row in ${key.to.table}` });
    return fill(element, icon("arrow"));
  }

  async function page() {
    reading.abort();
    reading = new AbortController();
    const script = `SET TRANSACTION READ ONLY; ${selectRows(relation, view, PAGE_ROWS + 1)}`;
    const either = AbortSignal.any([signal, reading.signal]);
    const { results, error } = await connection.use((uri) => runScript(uri, script, either));
    if (error && view.sort)
      return [failure(error, reload), h(".toolbar", button("Remove the sort", () => change({ sort: null, descending: false }), "small"))];
    if (error) throw error;
    /** @type {(string | null)[][]} */
    const found = results[1].rows;
    const rows = found.slice(0, PAGE_ROWS).map((cells) => ({ values: cells.slice(0, width), version: cells.slice(width) }));
    const result = { fields: results[1].fields.slice(0, width), rows: rows.map((row) => row.values) };
    const { offset, sort, descending } = view;
    /** @type {Set<number>} */
    const selected = new Set();
    const chosen = () => rows.filter((_, at) => selected.has(at));
    const edit = button("Edit", () => editRow(table, chosen()[0]), "small", { disabled: true });
    const remove = button("Delete", () => removeRows(table, chosen()), "small.bad", { disabled: true });
    function selectionChanged() {
      edit.toggleAttribute("disabled", selected.size !== 1);
      remove.toggleAttribute("disabled", !selected.size);
      fill(remove, selected.size ? `Delete ${number(selected.size)}` : "Delete");
    }
    /** @param {string} name */
    const title = (name) =>
      button(
        [name, name === sort && (descending ? " ↓" : " ↑")],
        () => change({ sort: name, descending: name === sort && !descending }),
        "bare",
      );
    /** @param {string} label @param {number} by @param {boolean} disabled */
    const turn = (label, by, disabled) =>
      button(label, () => change({ offset: Math.max(0, offset + by) }), "small", { disabled });
    const [first, last] = [offset + 1, offset + rows.length];
    const adders = [button("Insert row", () => editRow(table), "small"), button("Import CSV", () => importCsv(table), "small")];
    const tools = h(
      ".toolbar",
      obstacle ? h("span.muted", obstacle) : [adders, edit, remove],
      actions(
        rows.length > 0 && [
          h("span.muted", `Rows ${number(first)} to ${number(last)}`),
          csvButton(result, `${relation.name}_rows_${first}-${last}`, "Download page"),
        ],
        turn("Previous", -PAGE_ROWS, !offset),
        turn("Next", PAGE_ROWS, found.length <= PAGE_ROWS),
      ),
    );
    if (!rows.length) {
      const why = offset
        ? "This page is past the last row."
        : view.filters.length
          ? "No row matches the filters."
          : "It is empty.";
      return [
        tools,
        empty("tables", "No rows", [why, relation.row_security && " Row-level security may hide rows from this role."]),
      ];
    }
    /** @type {import("../../lib/grid.js").Options} */
    const options = { first, title, notes, active, mark: (row, column) => reference(rows[row], column) };
    if (!obstacle) {
      options.selection = { rows: selected, changed: selectionChanged };
      options.open = (row, column) => editRow(table, rows[row], column);
    }
    return [tools, grid(result, options)];
  }

  show(body, page);
  const names = relation.columns.map(({ name }) => name);
  return [width > 0 && filterBar(names, view.filters, (filters) => change({ filters })), body];
}
