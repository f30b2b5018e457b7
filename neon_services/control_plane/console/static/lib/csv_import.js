// Reads a CSV file as spreadsheets save it, into the values of a table's columns. It guesses no ambiguous number or date.

import { isEscaped } from "./csv.js";

/** @typedef {import("./relations.js").Column} Column */
/** @typedef {{line: number, cells: (string | null)[]}} Line null is an empty cell without quotes */
/** @typedef {(label: string, options: string[], reason: string) => string} Answer the user's choice; it throws until there is one */

const SEPARATORS = [",", ";", "\t", "|"];
const HEADER_WITHIN = 20;
const TOTAL_WITHIN = 10;
export const IS_TEXT = /^(text|citext|bpchar|character varying)$/;
export const IS_NUMBER = /^(smallint|integer|bigint|real|double precision|money|numeric)$/;
export const IS_DATE = /^(date$|timestamp.*zone$)/;
const LOCAL_DATE = /^(\d\d?)[./ -] ?(\d\d?)[./ -] ?(\d{4}|\d\d?)(?!\d)(.*)$/;
const TIME = /^[\d:.]+ ?([AP]M)?$/i;
const UNIT = /\s*([A-Z]{0,2}\p{Sc}|\b[A-Z]{3}\b|%)\s*/u;
/** Postgres reads these in the same way under every DateStyle. */
const CLEAR_DATE = /^(\d{4}[./-]\d\d?[./-]\d|\d{8}(?![\d.,])|[+-]?infinity$)|[a-z]{3}.*\d{4}/i;
/** @type {Record<string, number>} */
const CENTURIES = { "1900 to 1999": 1900, "1930 to 2029": 1930, "2000 to 2099": 2000 };
const TRUE = /^(wahr|vrai|verdadero|verdadeiro|vero|waar|sant|sann|sand|tosi|prawda|истина|ja|oui|s[iíì]|sim|да)$/i;
const FALSE = /^(falsch|faux|falso|onwaar|falskt?|usann|epätosi|fałsz|ложь|nein|non|não|nee|nej|нет)$/i;

/** @param {string} group @param {string} mark @returns {(text: string) => string | undefined} */
function numberReader(group, mark) {
  const pattern = new RegExp(`^([+-]?(?:\\d*|[1-9]\\d?(?:[${group}]\\d\\d)+[${group}]\\d{3}|[1-9]\\d{0,2}(?:[${group}\\s'’]\\d{3})+))(?:[${mark}](\\d*))?(e[+-]?\\d+)?$`, "i");
  return (text) => {
    const [all, whole, fraction, exponent] = text.replace("−", "-").match(pattern) ?? [];
    return all && `${whole.replace(/[^\d-]/g, "")}${fraction ? `.${fraction}` : ""}${exponent ?? ""}`;
  };
}

/** @param {number} day @param {number} month @param {number} year their places @param {number} from the first year of two digits */
const dateReader = (day, month, year, from) => (/** @type {string} */ text) => {
  const parts = text.match(LOCAL_DATE);
  if (!parts || Number(parts[month]) > 12 || Number(parts[day]) > 31 || parts[year].length === 1) return undefined;
  const whole = parts[year].length === 4 ? parts[year] : from + ((Number(parts[year]) + 100 - (from % 100)) % 100);
  return `${whole}-${parts[month].padStart(2, "0")}-${parts[day].padStart(2, "0")}${parts[4]}`;
};

/** @typedef {Record<string, (text: string) => string | undefined>} Formats */
/** @type {Formats} */
const NUMBERS = { "1,234.5": numberReader(",", "."), "1.234,5": numberReader(".", ",") };
/** @param {number} from @returns {Formats} */
const dateFormats = (from) => ({
  "day/month/year": dateReader(1, 2, 3, from),
  "month/day/year": dateReader(2, 1, 3, from),
  "year/month/day": dateReader(3, 2, 1, from),
});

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
      next += quoted?.match(/\r\n?|\n/g)?.length ?? 0;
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
  const declared = SEPARATORS.filter((separator) => text.startsWith(`sep=${separator}`));
  const candidates = (declared.length ? declared : SEPARATORS).flatMap((separator) =>
    lines(text, separator, HEADER_WITHIN).map(({ cells }, at) => {
      const isPadded = cells.length > 1 && cells.slice(1).every((title) => title?.startsWith(" "));
      return { separator, at, isPadded, named: cells.filter((title) => columnOf(columns, title)).length };
    }),
  );
  const [best] = candidates.sort((a, b) => b.named - a.named || a.at - b.at);
  if (!best?.named) throw new Error(`No line names a column. Add a header with: ${columns.map(({ name }) => name).join(", ")}.`);
  return best;
}

/** Replaces the cells that are not empty. @param {Line[]} rows @param {number[]} places @param {(text: string, line: number) => string} change */
function rewrite(rows, places, change) {
  for (const { line, cells } of rows) for (const at of places) cells[at] &&= change(cells[at], line);
}

/**
 * Rewrites some cells in the one format that fits them all. Postgres judges what fits no format.
 * @param {Line[]} rows @param {number[]} places @param {Formats} formats @param {"Number" | "Date"} noun @param {Answer} answer
 */
function normalize(rows, places, formats, noun, answer) {
  let fitting = Object.keys(formats);
  rewrite(rows, places, (text, line) => {
    const left = fitting.filter((name) => formats[name](text));
    if (left.length) fitting = left;
    else if (Object.values(formats).some((read) => read(text)))
      throw new Error(`Line ${line}: ${text} is no ${noun.toLowerCase()} like ${fitting[0]}. Use one format.`);
    return text;
  });
  rewrite(rows, places, (text, line) => {
    const readings = [...new Set(fitting.map((name) => formats[name](text)))];
    if (readings.length > 1) fitting = [answer(`${noun} format`, fitting, `Line ${line}: ${text} can be ${readings.join(" or ")}.`)];
    return formats[fitting[0]](text) || text;
  });
}

/** Rewrites the zones that Postgres would misread. @param {string} text @param {number} line */
function clearZone(text, line) {
  const [, name] = text.match(/:.*\b(?!UTC|GMT)([A-Z]{3,5})$/) ?? [];
  if (name) throw new Error(`Line ${line}: the abbreviation ${name} can mean several zones. Write an offset, such as +05:30.`);
  // To Postgres, as to POSIX, GMT+9 is west of Greenwich.
  return text.replace(/\s/g, " ").replace(/(?<![/\w])(?:GMT|UTC) ?(?=[+-]\d)/i, "");
}

/** @param {Line[]} rows @param {number[]} places @param {Answer} answer */
function normalizeDates(rows, places, answer) {
  let from = 0;
  rewrite(rows, places, (text, line) => {
    if (text.match(LOCAL_DATE)?.[3].length !== 4 && LOCAL_DATE.test(text))
      from = CENTURIES[answer("Years of two digits", Object.keys(CENTURIES), `Line ${line}: ${text} names no century.`)];
    return text;
  });
  normalize(rows, places, dateFormats(from), "Date", answer);
  rewrite(rows, places, (text, line) => {
    if (CLEAR_DATE.test(text)) return text;
    throw new Error(`Line ${line}: ${text} is no clear date. Format its column like 2026-01-31, and save the file again.`);
  });
}

/** Reads brackets as a minus, and asks about a currency or a percent sign. @param {Line[]} rows @param {number} at @param {string} name @param {Answer} answer */
function removeUnits(rows, at, name, answer) {
  /** @type {string} */
  let first;
  rewrite(rows, [at], (cell, line) => {
    const text = cell.replace(/^\((.*\d.*)\)$/, "-$1");
    const [whole, unit] = (/\d/.test(text) && text.match(UNIT)) || [];
    if (!whole) return text;
    if (unit !== (first ??= unit)) throw new Error(`Line ${line}: ${name} has both ${first} and ${unit}. Use one unit.`);
    const options = ["Store the number alone", ...(unit === "%" ? ["Divide by 100"] : [])];
    const isAlone = answer(`The ${unit} in ${name}`, options, `Line ${line}: ${cell} has a unit.`) === options[0];
    return text.replace(whole, "") + (isAlone ? "" : "e-2");
  });
}

/** Whether the last number is the sum of the others, each of which may be rounded. @param {(string | null)[]} cells */
function endsInSum(cells) {
  const [parts, last] = [cells.slice(0, -1).filter((text) => Number(text)).map(String), cells.at(-1)];
  if (parts.length < 2 || !last) return false;
  const rounding = [...parts, last].reduce((sum, text) => sum + 0.5 / 10 ** (text.split(".")[1]?.length ?? 0), 0);
  const difference = parts.reduce((sum, text) => sum + Number(text), -Number(last));
  return Math.abs(difference) <= Math.min(rounding, Math.abs(Number(last)) / 100 + 1e-9);
}

/** Removes the totals and the footer that the user chooses, and returns the number of those lines. @param {Line[]} rows @param {number[]} places @param {Answer} answer */
function removeTotals(rows, places, answer) {
  const [before, options] = [rows.length, ["Leave out only this line", "Leave it out, with all lines below", "Import it as a row"]];
  for (let end = Math.max(1, rows.length - TOTAL_WITHIN), group = 0; end <= rows.length; end++) {
    const isSumFrom = (/** @type {number} */ start) => places.some((at) => endsInSum(rows.slice(start, end).map(({ cells }) => cells[at])));
    if (![...new Set([0, group])].some(isSumFrom)) continue;
    const { line } = rows[end - 1];
    const choice = answer(`Line ${line}`, options, `Line ${line} has the total of lines above it.`);
    if (choice === options[2]) continue;
    group = --end;
    rows.splice(end, choice === options[0] ? 1 : Infinity);
  }
  return before - rows.length;
}

/** @param {string} text @param {Column[]} all @param {Answer} answer */
export function readTable(text, all, answer) {
  const { separator, at: above, isPadded } = findHeader(text, all);
  const [header, ...rows] = lines(text, separator, Infinity, isPadded).slice(above);
  const titled = header.cells.flatMap((title, at) => {
    const column = columnOf(all, title);
    if (!column && title?.trim()) throw new Error(`The table has no column ${title}. Rename or remove it in the file.`);
    return column ? { at, column } : [];
  });
  if (!rows.length) throw new Error("The file has no rows below its header.");
  const computed = titled.map(({ column }) => column).filter((column) => column.generated && column.default !== "identity");
  const taken = titled.filter(({ column }) => !computed.includes(column));
  if (!taken.length) throw new Error("The file has only columns that Postgres computes. Add another column.");
  for (const row of rows) {
    const stray = row.cells.find((cell, at) => cell?.trim() && !header.cells[at]?.trim());
    if (row.cells.some((cell) => cell?.includes("\0"))) throw new Error(`Line ${row.line} has a NUL character. Remove it.`);
    if (stray) throw new Error(`Line ${row.line}: ${stray} is under no header. Quote a value that contains the separator.`);
    row.cells = taken.map(({ at, column }) => (IS_TEXT.test(column.base_type) ? (row.cells[at] ?? null) : row.cells[at]?.trim() || null));
  }
  const columns = taken.map(({ column }) => column);
  const ofType = (/** @type {RegExp} */ pattern) => columns.flatMap(({ base_type: type }, at) => (pattern.test(type) ? at : []));
  rewrite(rows, [...columns.keys()], (cell, line) => {
    if (cell[0] !== "'" || !isEscaped(cell.slice(1))) return cell;
    const reason = `Line ${line}: ${cell} begins with the apostrophe that an export puts before a possible formula.`;
    return cell.slice(answer("Such apostrophes", ["Remove them", "Keep them"], reason) === "Remove them" ? 1 : 0);
  });
  for (const at of ofType(IS_NUMBER)) removeUnits(rows, at, columns[at].name, answer);
  normalize(rows, ofType(IS_NUMBER), NUMBERS, "Number", answer);
  const below = removeTotals(rows, ofType(IS_NUMBER).filter((at) => !columns[at].key), answer);
  rewrite(rows, ofType(/^(date$|time.*zone$)/), clearZone);
  rewrite(rows, ofType(/^time without time zone$/), (cell, line) => {
    if (TIME.test(cell)) return cell;
    throw new Error(`Line ${line}: ${cell} is more than a time of day. Format its column like 14:30:00.`);
  });
  normalizeDates(rows, ofType(IS_DATE), answer);
  rewrite(rows, ofType(/^(smallint|integer|bigint)$/), (cell) => cell.replace(/(?<=\d)\.0+$/, ""));
  rewrite(rows, ofType(/^boolean$/), (cell) => cell.replace(TRUE, "true").replace(FALSE, "false"));
  return { columns, rows, above, below, computed };
}
