// Inserts the rows of a CSV file in one statement, after a preview.

import { DATES, decode, NUMBERS, readTable } from "../lib/csv_import.js";
import { h } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { ask, field, input, select } from "../lib/forms.js";
import { grid } from "../lib/grid.js";
import { literal, target } from "../lib/row_sql.js";
import { identifier } from "../lib/sql.js";
import { show, toast } from "../lib/ui.js";
import { preview, write } from "./rows.js";

const BYTES_MAX = 10 * 2 ** 20;
const PREVIEW_ROWS = 5;

/** @param {import("./rows.js").Table} table @param {ReturnType<typeof readTable>} content */
async function insert(table, { columns, rows }) {
  const head = `INSERT INTO ${target(table.relation)} (${columns.map(({ name }) => identifier(name)).join(", ")}) VALUES `;
  const absent = columns.map(({ required }) => (required ? undefined : null));
  const values = rows.map(({ cells }) => `(${cells.map((cell, at) => literal(cell ?? absent[at]))})`);
  return write(table, head + values.join(",")).catch((error) => {
    // Postgres counts characters, not UTF-16 units.
    let left = error.position - [...head].length;
    const row = left > 0 && rows[values.findIndex((text) => (left -= [...text].length + 1) <= 0)];
    if (error.severity) error.where = `${row ? `At line ${row.line} of the file. ` : ""}Nothing was imported.`;
    throw error;
  });
}

/** @param {import("./rows.js").Table} table */
export function importCsv(table) {
  const place = h("div");
  const onchange = () => show(place, sample);
  const picker = /** @type {HTMLInputElement} */ (input("", { type: "file", required: true, onchange }));
  const [numbers, dates] = [NUMBERS, DATES].map((formats) => select("", [["", "Detect"], ...Object.keys(formats)], "", { onchange }));
  async function read() {
    const file = picker.files?.[0];
    if (!file) throw new Error("Choose a file.");
    if (file.size > BYTES_MAX) throw new Error("The file has more than 10 MiB. Split it, or use psql's \\copy.");
    const { encoding, text } = decode(new Uint8Array(await file.arrayBuffer()));
    return { encoding, ...readTable(text, table.relation.columns, { numbers: numbers.value, dates: dates.value }) };
  }
  async function sample() {
    const { encoding, columns, rows, skipped } = await read();
    const fields = columns.map(({ name }) => ({ name, dataTypeID: 0 }));
    const above = skipped > 0 && ` Left out: ${count(skipped, "line")} above the header.`;
    const first = rows.slice(0, PREVIEW_ROWS).map(({ cells }) => cells);
    return [h("p", `${count(rows.length, "row")}, read as ${encoding}.`, above), grid({ fields, rows: first }, {})];
  }
  const fields = [
    field("CSV file", picker, "Its header names the columns. An empty cell is NULL, or the default of a NOT NULL column."),
    h(".fields", field("Number format", numbers), field("Date format", dates)),
    preview(table, place, false),
  ];
  ask(`Import into ${table.relation.name}`, fields, "Import rows", async () => {
    toast(`Imported ${count(await insert(table, await read()), "row")}`);
    table.reload();
  });
}
