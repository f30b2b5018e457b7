// A result as a grid. Only the visible rows are elements, so its cost does not depend on the number of rows.

import { fill, h } from "./dom.js";
import { showText } from "./forms.js";
import { isNumeric } from "./sql.js";

const ROW_PX = 30;
const VISIBLE_ROWS = 16;
const SPARE_ROWS = 8;
const CELL_CHARACTERS = 200;
let grids = 0;

function columnWidths({ fields, rows }, notes) {
  const sample = [...rows.slice(0, 100), ...rows.slice(-20)];
  const widest = fields.length === 1 ? CELL_CHARACTERS : 48;
  return fields.map(({ name }, column) =>
    Math.min(widest, Math.max(name.length + 2 + (notes?.[column].length ?? 0), ...sample.map((row) => row[column]?.length ?? 4))),
  );
}

/**
 * @typedef {object} Options
 * @property {number} [first] the number of the first row
 * @property {number[]} [numbers] of the rows, if they are not consecutive
 * @property {{row: number, column: number}} [active] the cell that the keys act on, which the grid keeps up to date
 * @property {(name: string) => Node} [title]
 * @property {string[]} [notes] what each header shows beside its title
 * @property {(row: number, column: number) => Node | null} [mark] what a cell shows beside its value
 * @property {(row: number, column: number) => void} [open] instead of showing the whole value
 * @property {{rows: Set<number>, changed: () => void}} [selection] gives each row a checkbox
 */

/** @param {import("./sql.js").Result} result @param {Options} options */
export function grid(result, { first = 1, numbers, active = { row: 0, column: 0 }, title = (name) => name, notes, mark, open: openCell, selection } = {}) {
  const { fields, rows } = result;
  const activeId = `grid-${++grids}`;
  active.row = Math.max(0, Math.min(active.row, rows.length - 1));
  const aligned = fields.map((field) => (isNumeric(field) ? "numeric" : ""));
  const body = h(".rows", { role: "rowgroup", style: { height: `${rows.length * ROW_PX}px` } });
  const open = () =>
    openCell ? openCell(active.row, active.column) : showText(fields[active.column].name, rows[active.row][active.column] ?? "NULL");

  function toggle(row) {
    if (!selection.rows.delete(row)) selection.rows.add(row);
    selection.changed();
  }

  function rowHeader(row) {
    if (!selection) return numbers?.[row] ?? row + first;
    const state = { type: "checkbox", tabindex: -1, checked: selection.rows.has(row), onchange: () => toggle(row) };
    return h("label", h("input", { ...state, "aria-label": `Select row ${row + first}` }), row + first);
  }

  function cell(text, row, column) {
    function onclick() {
      [active.row, active.column] = [row, column];
      body.querySelector("[id]")?.removeAttribute("id");
      this.id = activeId;
    }
    const id = row === active.row && column === active.column && activeId;
    const shown = text?.length > CELL_CHARACTERS ? `${text.slice(0, CELL_CHARACTERS)}…` : text;
    return h(
      `.${aligned[column]}`,
      { role: "gridcell", id, onclick, ondblclick: open },
      mark?.(row, column),
      shown?.replaceAll("\n", "↵") ?? h("i.muted", "NULL"),
    );
  }

  function draw() {
    const top = Math.max(0, Math.floor(element.scrollTop / ROW_PX) - SPARE_ROWS);
    body.style.paddingTop = `${top * ROW_PX}px`;
    const line = (values, row) =>
      h(
        ".row",
        { role: "row", "aria-rowindex": row + 2 },
        h(".numeric.muted", { role: "rowheader" }, rowHeader(row)),
        values.map((text, column) => cell(text, row, column)),
      );
    fill(
      body,
      rows.slice(top, top + VISIBLE_ROWS + 2 * SPARE_ROWS).map((values, index) => line(values, top + index)),
    );
  }

  function onkeydown(event) {
    const down = { ArrowUp: -1, ArrowDown: 1, PageUp: -VISIBLE_ROWS, PageDown: VISIBLE_ROWS, Home: -Infinity, End: Infinity }[
      event.key
    ];
    const right = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    const toggles = selection && event.key === " ";
    if (event.target !== element || !rows.length || !(down || right || toggles || event.key === "Enter")) return;
    event.preventDefault();
    if (event.key === "Enter") return open();
    if (toggles) toggle(active.row);
    active.row = Math.max(0, Math.min(rows.length - 1, active.row + (down ?? 0)));
    active.column = Math.max(0, Math.min(fields.length - 1, active.column + (right ?? 0)));
    element.scrollTop = Math.min(
      active.row * ROW_PX,
      Math.max(element.scrollTop, (active.row + 2) * ROW_PX - element.clientHeight),
    );
    draw();
    body.querySelector("[id]").scrollIntoView({ block: "nearest", inline: "nearest" });
  }

  const widths = [String(numbers?.at(-1) ?? first + rows.length).length + (selection ? 3 : 0), ...columnWidths(result, notes)];
  const style = {
    "--columns": widths.map((width) => `calc(${width}ch + 28px)`).join(" "),
    "--row": `${ROW_PX}px`,
    "max-height": `${(VISIBLE_ROWS + 1) * ROW_PX}px`,
  };
  const titles = fields.map(({ name }, column) =>
    h(`.${aligned[column]}`, { role: "columnheader" }, title(name), notes && h("span.type", { title: notes[column] }, notes[column])),
  );
  const aria = { role: "grid", "aria-label": "Rows", "aria-rowcount": rows.length + 1, "aria-activedescendant": activeId };
  const head = h(".row.head", { role: "row" }, h(".numeric.muted", { role: "columnheader" }, "#"), titles);
  const element = h(".grid", { ...aria, tabindex: 0, style, onkeydown, onscroll: draw }, head, body);
  draw();
  return element;
}
