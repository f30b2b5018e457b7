// Reads a CSV file as spreadsheets save it, into the values of a table's columns. It guesses no ambiguous number or date.

/** @typedef {import("./relations.js").Column} Column */
/** @typedef {{line: number, cells: (string | null)[]}} Line null is an empty cell without quotes */

const SEPARATORS = [",", ";", "\t", "|"];
const HEADER_WITHIN = 20;
const IS_TEXT = /^(text|citext|character( varying)?(\(\d+\))?)$/;
const IS_NUMBER = /^(smallint|integer|bigint|real|double precision|money|numeric(\(.*\))?)$/;
const IS_DATE = /^(date$|timestamp.*zone$)/;
const SERIAL_DATE = /^\d{5}([.,]\d+)?$/;
const TOTAL = /^\s*((grand )?totals?|sum(me)?|gesamt)\W*$/i;
const LOCAL_DATE = /^(\d\d?)[./-] ?(\d\d?)[./-] ?(\d{4}|\d\d)(?!\d)(.*)$/;

/** @param {string} group @param {string} mark @returns {(text: string) => string | undefined} */
function numberReader(group, mark) {
  const pattern = new RegExp(`^([+-]?(?:\\d*|[1-9]\\d{0,2}(?:[${group}\\s'’]\\d{3})+))(?:[${mark}](\\d*))?(e[+-]?\\d+)?$`, "i");
  return (text) => {
    const [all, whole, fraction, exponent] = text.replace("−", "-").match(pattern) ?? [];
    return all && `${whole.replace(/[^\d-]/g, "")}${fraction ? `.${fraction}` : ""}${exponent ?? ""}`;
  };
}

/** @param {number} day @param {number} month their places @returns {(text: string) => string | undefined} */
const dateReader = (day, month) => (text) => {
  const parts = text.match(LOCAL_DATE);
  if (!parts || Number(parts[month]) > 12 || parts[3].length < 4) return undefined;
  return `${parts[3]}-${parts[month].padStart(2, "0")}-${parts[day].padStart(2, "0")}${parts[4]}`;
};

/** @typedef {Record<string, (text: string) => string | undefined>} Formats */
/** @type {Formats} */
export const NUMBERS = { "1,234.5": numberReader(",", "."), "1.234,5": numberReader(".", ",") };
/** @type {Formats} */
export const DATES = { "day/month/year": dateReader(1, 2), "month/day/year": dateReader(2, 1) };

/** @param {Uint8Array} bytes */
export function decode(bytes) {
  if (bytes[0] === 0x50 && bytes[1] === 0x4b && bytes[2] === 3) throw new Error("This is a workbook. Save it as CSV first.");
  const [isLittle, isBig] = [bytes[0] === 0xff || bytes[1] === 0, bytes[0] === 0xfe || bytes[0] === 0];
  const encoding = isLittle ? "UTF-16LE" : isBig ? "UTF-16BE" : "UTF-8";
  try {
    return { encoding, text: new TextDecoder(encoding, { fatal: true }).decode(bytes) };
  } catch {
    return { encoding: "Windows-1252", text: new TextDecoder("windows-1252").decode(bytes) };
  }
}

/** Those that are not empty. @param {string} text @param {string} separator @returns {Line[]} */
function lines(text, separator, most = Infinity, isPadded = false) {
  const cell = new RegExp(`(?: *"([^"]*(?:""[^"]*)*)" *|([^${separator}\\r\\n]*))([${separator}]|\\r*\\n|\\r|$)`, "y");
  const found = [];
  for (let next = 1; cell.lastIndex < text.length && found.length < most; next++) {
    /** @type {Line} */
    const row = { line: next, cells: [] };
    for (let end = separator; end === separator; ) {
      const [, quoted, plain, after] = cell.exec(text) ?? [];
      if (most === Infinity && plain?.startsWith('"'))
        throw new Error(`Line ${next}: a quoted value does not end. Close it, and double the quotes inside it.`);
      row.cells.push(quoted?.replaceAll('""', '"') ?? ((isPadded ? plain.trim() : plain) || null));
      next += quoted?.match(/\n/g)?.length ?? 0;
      end = after;
    }
    if (row.cells.some((one) => one?.trim())) found.push(row);
  }
  return found;
}

/** @param {string} name */
const folded = (name) => name.trim().normalize().toLowerCase().replace(/[\s_-]+/g, "");

/** @param {Column[]} columns @param {string | null} title */
function columnOf(columns, title) {
  const alike = columns.filter(({ name }) => title && folded(name) === folded(title));
  return alike.length > 1 ? alike.find(({ name }) => name === title) : alike[0];
}

/** The line near the top that names the most columns. @param {string} text @param {Column[]} columns */
function findHeader(text, columns) {
  const candidates = SEPARATORS.flatMap((separator) =>
    lines(text, separator, HEADER_WITHIN).map(({ cells }, at) => {
      const isPadded = cells.length > 1 && cells.slice(1).every((title) => title?.startsWith(" "));
      return { separator, at, isPadded, named: cells.filter((title) => columnOf(columns, title)).length };
    }),
  );
  const [best] = candidates.sort((a, b) => b.named - a.named || a.at - b.at);
  if (!best?.named) throw new Error(`No line names a column. Add a header with: ${columns.map(({ name }) => name).join(", ")}.`);
  return best;
}

/**
 * Rewrites some cells in the one format that fits them all. Postgres judges what fits no format.
 * @param {Line[]} rows @param {number[]} places @param {Formats} formats @param {string} chosen @param {string} noun
 */
function normalize(rows, places, formats, chosen, noun) {
  let fitting = chosen ? [chosen] : Object.keys(formats);
  const cells = rows
    .flatMap((row) => places.map((at) => ({ row, at, text: row.cells[at] ?? "" })))
    .filter(({ text }) => Object.values(formats).some((read) => read(text)) || LOCAL_DATE.test(text));
  for (const { row, text } of cells) {
    const left = fitting.filter((name) => formats[name](text));
    const fix = noun === "date" ? "Use one format, with years of four digits." : "Use one format.";
    if (!left.length) throw new Error(`Line ${row.line}: ${text} is no ${noun} like ${fitting.join(" or ")}. ${fix}`);
    fitting = left;
  }
  for (const { row, at, text } of cells) {
    const [one, other = one] = fitting.map((name) => formats[name](text));
    if (one !== other) throw new Error(`Line ${row.line}: ${text} can be ${one} or ${other}. Choose the ${noun} format.`);
    row.cells[at] = one ?? text;
  }
}

/** Postgres would accept both. @param {Line[]} rows @param {number[]} numbers @param {number[]} dates their places */
function refuseSerialsAndTotal(rows, numbers, dates) {
  for (const { line, cells } of rows) {
    const serial = dates.map((at) => cells[at] ?? "").find((text) => SERIAL_DATE.test(text));
    if (serial) throw new Error(`Line ${line}: ${serial} is a number. Format its column as a date, and save the file again.`);
  }
  const [above, last] = [rows.slice(0, -1), rows[rows.length - 1]];
  const sum = (/** @type {number} */ at) => above.reduce((total, { cells }) => total + Number(cells[at]), 0);
  const hasSum = numbers.some((at) => sum(at) && Math.abs(sum(at) - Number(last.cells[at])) < 0.01);
  if (hasSum && last.cells.some((cell) => TOTAL.test(cell ?? "")))
    throw new Error(`Line ${last.line} is the total of the lines above. Remove it, or move it up if it is a row.`);
}

/** @param {string} text @param {Column[]} all @param {{numbers: string, dates: string}} formats empty: detect it */
export function readTable(text, all, { numbers, dates }) {
  const { separator, at: skipped, isPadded } = findHeader(text, all);
  const [header, ...rows] = lines(text, separator, Infinity, isPadded).slice(skipped);
  const places = header.cells.flatMap((title, at) => (title?.trim() ? at : []));
  const columns = places.map((at) => {
    const column = columnOf(all, header.cells[at]);
    if (!column) throw new Error(`The table has no column ${header.cells[at]}. Rename or remove it in the file.`);
    return column;
  });
  if (!rows.length) throw new Error("The file has no rows below its header.");
  const isText = columns.map(({ type }) => IS_TEXT.test(type));
  for (const row of rows) {
    const stray = row.cells.find((cell, at) => cell?.trim() && !places.includes(at));
    if (row.cells.some((cell) => cell?.includes("\0"))) throw new Error(`Line ${row.line} has a NUL character. Remove it.`);
    if (stray) throw new Error(`Line ${row.line}: ${stray} is under no header. Quote a value that contains the separator.`);
    row.cells = places.map((at, column) => (isText[column] ? (row.cells[at] ?? null) : row.cells[at]?.trim() || null));
  }
  const ofType = (/** @type {RegExp} */ pattern) => columns.flatMap(({ type }, at) => (pattern.test(type) ? at : []));
  normalize(rows, ofType(IS_NUMBER), NUMBERS, numbers, "number");
  normalize(rows, ofType(IS_DATE), DATES, dates, "date");
  refuseSerialsAndTotal(rows, ofType(IS_NUMBER), ofType(IS_DATE));
  for (const at of ofType(/^(smallint|integer|bigint)$/))
    for (const { cells } of rows) cells[at] = cells[at]?.replace(/\.0+$/, "") ?? null;
  return { columns, rows, skipped };
}
