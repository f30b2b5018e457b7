// Inserts the rows of a CSV file in one statement, after a preview of what Postgres would store.

import { IS_DATE, IS_NUMBER, IS_TEXT, readTable } from "../lib/csv_import.js";
import { fill, h } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { ask, checkbox, field, input, select } from "../lib/forms.js";
import { grid } from "../lib/grid.js";
import { literal, target } from "../lib/row_sql.js";
import { identifier, runScript } from "../lib/sql.js";
import { failure, show, toast, warning } from "../lib/ui.js";
import { preview, write } from "./rows.js";

/** @typedef {import("./rows.js").Table} Table */
/** @typedef {ReturnType<typeof readTable>} Content */

const BYTES_MAX = 10 * 2 ** 20;
const PREVIEW_ROWS = 3;
const CELLS_AT_ONCE = 200_000;
const ENCODINGS = [
  ["UTF-8", "UTF-8"],
  ["UTF-16LE", "UTF-16 (Unicode text)"],
  ["UTF-16BE", "UTF-16, big-endian"],
  ["Windows-1252", "Western (Windows-1252)"],
  ["macintosh", "Western (Mac Roman)"],
  ["Windows-1250", "Central European (Windows-1250)"],
  ["Windows-1251", "Cyrillic (Windows-1251)"],
  ["Windows-1253", "Greek (Windows-1253)"],
  ["Windows-1254", "Turkish (Windows-1254)"],
  ["Shift_JIS", "Japanese (Shift JIS)"],
  ["GB18030", "Simplified Chinese (GB 18030)"],
  ["Big5", "Traditional Chinese (Big5)"],
  ["EUC-KR", "Korean (EUC-KR)"],
];

/** @param {ArrayBuffer} bytes @param {string} encoding */
function decode(bytes, encoding) {
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(bytes);
  } catch (cause) {
    throw new Error(`The file is not ${encoding} text. Choose its encoding, or save it as CSV in UTF-8.`, { cause });
  }
}

/** Returns each value as the column would store it, and whether that loses something. @param {import("../lib/relations.js").Column} column @param {(string | null)[]} values */
function conversion({ type, base_type: base }, values) {
  const wide = IS_NUMBER.test(base) ? "numeric" : IS_DATE.test(base) ? "timestamptz" : base === "name" ? "text" : `${base}::text`;
  // A cast from a float to numeric drops digits, and the text of money has its currency.
  const stored = `given::${type}${IS_NUMBER.test(base) && base !== "money" ? "::text" : ""}`;
  return `SELECT /* console */ CASE WHEN given IS NOT NULL THEN given::${type}::text END,
    CASE WHEN given IS NOT NULL THEN ${stored}::${wide} <> given::${wide} END
    FROM json_array_elements_text(${literal(JSON.stringify(values))}) given`;
}

/** Lets Postgres convert every value. Unlike a trial insert, that fires no trigger and uses up no ID. @param {Table} table @param {Content} content @param {AbortSignal} signal */
async function convert({ connection }, { columns, rows }, signal) {
  const stored = rows.map(({ cells }) => [...cells]);
  /** @type {{line: number, cells: (string | null)[]}[]} */
  const changes = [];
  let zone;
  const step = Math.ceil(CELLS_AT_ONCE / columns.length);
  for (let first = 0; first < rows.length; first += step) {
    const part = rows.slice(first, first + step);
    const queries = columns.map((column, at) => conversion(column, part.map(({ cells }) => cells[at])));
    const script = `SET TRANSACTION READ ONLY; SHOW TimeZone; ${queries.join(";")}`;
    /** @type {{results: import("../lib/sql.js").Result[], error: any}} */
    const { results, error } = await connection.use((uri) => runScript(uri, script, signal));
    for (const [at, { rows: converted, tag }] of results.slice(2).entries()) {
      const { name, type, base_type: base, required } = columns[at];
      // The rows before a failing one have arrived.
      if (!tag && error.severity) error.where = `At line ${part[converted.length].line} of the file, in the column ${name}.`;
      for (const [row, [value, differs]] of converted.entries()) {
        const { line, cells } = part[row];
        stored[first + row][at] = value ?? (required ? "DEFAULT" : null);
        if (differs !== "t") continue;
        if (IS_TEXT.test(base)) throw new Error(`Line ${line}: the value of ${name} is too long for ${type}.`);
        changes.push({ line, cells: [name, cells[at], value] });
      }
    }
    if (error) throw error;
    [[zone]] = results[1].rows;
  }
  return { stored, zone, changes: changes.sort((a, b) => a.line - b.line) };
}

/** @param {string[]} names @param {Content["rows"]} rows */
const linesGrid = (names, rows) =>
  grid({ fields: names.map((name) => ({ name, dataTypeID: 0 })), rows: rows.map(({ cells }) => cells) }, { numbers: rows.map(({ line }) => line) });

/** The first and the last rows, and some that show whether the encoding is right. @param {Content} content @param {Awaited<ReturnType<typeof convert>>} converted */
function summary({ columns, rows, above, below, computed }, { stored, zone }) {
  const all = rows.map(({ line }, at) => ({ line, cells: stored[at] }));
  const foreign = all.filter(({ cells }) => /\P{ASCII}/u.test(cells.join()));
  const shown = new Set([...all.slice(0, PREVIEW_ROWS), ...foreign.slice(0, PREVIEW_ROWS), ...all.slice(-PREVIEW_ROWS)]);
  const notes = [
    `${count(rows.length, "row")}. These lines show what Postgres will store.`,
    above && `Left out: ${count(above, "line")} above the header.`,
    below && `Left out: ${count(below, "line")} of totals or below them.`,
    ...computed.map(({ name }) => `Left out: ${name}, which Postgres computes.`),
    columns.some(({ base_type: type }) => type === "timestamp with time zone") && `A time without a zone is read as ${zone}.`,
  ];
  return [h("p", notes.filter(Boolean).join(" ")), linesGrid(columns.map(({ name }) => name), all.filter((row) => shown.has(row)))];
}

/** @param {Table} table @param {Content} content */
function insert(table, { columns, rows }) {
  const [name, names] = [target(table.relation), columns.map((column) => identifier(column.name))];
  const absent = columns.map(({ required }) => (required ? undefined : null));
  const values = rows.map(({ cells }) => `(${cells.map((cell, at) => literal(cell ?? absent[at]))})`);
  const advances = columns.map(({ sequence, base_type: type }, at) =>
    sequence && IS_NUMBER.test(type) && rows.some(({ cells }) => cells[at])
      ? `SELECT setval(${literal(sequence)}, max(${names[at]})::bigint) FROM ${name}
         HAVING max(${names[at]}) >= (SELECT last_value FROM ${sequence});`
      : "",
  );
  return write(table, `INSERT INTO ${name} (${names}) OVERRIDING SYSTEM VALUE VALUES ${values}; ${advances.join("")}`).catch((error) => {
    if (error.severity) error.where = "Nothing was imported.";
    throw error;
  });
}

/** @param {Table} table */
export function importCsv(table) {
  const [place, questions] = [h(".stack"), h(".fields")];
  /** @type {Map<string, HTMLSelectElement>} */
  const asked = new Map();
  /** The file as it was when it was chosen. @type {Promise<ArrayBuffer> | undefined} */
  let bytes;
  /** What the preview shows, and so what is imported. @type {ReturnType<typeof read>} */
  let latest;
  let reading = new AbortController();

  /** @type {import("../lib/csv_import.js").Answer} */
  function answer(label, options, reason) {
    const control = asked.get(label) ?? select("", [["", "Choose…"], ...options], "", { onchange: draw });
    if (!asked.has(label)) questions.append(field(label, control));
    asked.set(label, control);
    if (!control.value) throw new Error(`${reason} Choose under "${label}".`);
    return control.value;
  }
  /** @param {AbortSignal} signal */
  async function read(signal) {
    if (!bytes) throw new Error("Choose a file of at most 10 MiB. Split a larger one, or use psql's \\copy.");
    const buffer = await bytes;
    signal.throwIfAborted();
    const content = readTable(decode(buffer, encoding.value), table.relation.columns, answer);
    const converted = await convert(table, content, signal);
    const { changes } = converted;
    const consent = /** @type {HTMLLabelElement} */ (checkbox("", "Store the changed values"));
    const doubts = changes.length > 0 && [
      warning(`Postgres would change ${count(changes.length, "value")} to fit the table.`),
      linesGrid(["Column", "In the file", "Stored"], changes),
      consent,
    ];
    return { content, view: [summary(content, converted), doubts], isAccepted: () => !doubts || consent.querySelector(":checked") };
  }
  function draw() {
    reading.abort();
    reading = new AbortController();
    latest = read(reading.signal);
    show(place, () => latest.then(({ view }) => view, failure));
  }
  function onchange() {
    const file = picker.files?.[0];
    bytes = file && file.size <= BYTES_MAX ? file.arrayBuffer() : undefined;
    asked.clear();
    fill(questions);
    draw();
  }
  // Without the reset, choosing the same file after an edit would be no change.
  const onclick = () => void (picker.value = "");
  const picker = /** @type {HTMLInputElement} */ (input("", { type: "file", required: true, onchange, onclick }));
  const encoding = select("", ENCODINGS, "UTF-8", { onchange: () => bytes && draw() });
  const hint = "Its header names the columns. An empty cell is NULL, or the default of a NOT NULL column. After an edit, choose it again.";
  const fields = [field("CSV file", picker, hint), field("Encoding", encoding), questions, preview(table, place, false)];
  ask(`Import into ${table.relation.name}`, fields, "Import rows", async () => {
    const { content, isAccepted } = await latest;
    if (!isAccepted()) throw new Error('Postgres would change the listed values. Correct the file, or check "Store the changed values".');
    toast(`Imported ${count(await insert(table, content), "row")}`);
    table.reload();
  });
}
