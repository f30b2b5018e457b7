// CSV (RFC 4180) that a spreadsheet opens without evaluating any cell.

const FORMULA = /^[\t\r\n]|^\s*[=+\-@＝＋－＠]/;
const NUMBER = /^-?\d+(\.\d+)?(e[+-]?\d+)?$/;

/** Whether the file has an apostrophe before this value. @param {?string} text */
export const isEscaped = (text) => FORMULA.test(text) && !NUMBER.test(text);

function cell(text) {
  if (text === null) return "";
  if (NUMBER.test(text)) return text;
  return `"${isEscaped(text) ? "'" : ""}${text.replaceAll('"', '""')}"`;
}

/** The lines of the file; Excel needs the byte order mark to read UTF-8. @param {import("./sql.js").Result} result */
export const csv = ({ fields, rows }) =>
  ["\ufeff"].concat([fields.map((field) => field.name)].concat(rows).map((row) => `${row.map(cell).join(",")}\r\n`));
