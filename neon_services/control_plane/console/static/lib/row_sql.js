// The SQL that reads and changes the rows of a table. Values stay in Postgres's text form from the read to the write.

import { identifier } from "./sql.js";

/** @typedef {import("./relations.js").Relation} Relation */
/** @typedef {{values: (string | null)[], version: (string | null)[]}} Row `version` has the values of VERSION */
/** @typedef {[column: string, operator: string, value: string]} Filter */
/** @typedef {string | null | undefined} Value undefined is DEFAULT */

const VERSION = ["xmin", "ctid", "pg_relation_filenode(tableoid)"];
export const OPERATORS = ["=", "<>", "<", "<=", ">", ">=", "contains", "is null", "is not null"];

/** As quote_literal() does, so that it holds under any standard_conforming_strings. @param {Value} value */
export function literal(value) {
  if (value == null) return value === null ? "NULL" : "DEFAULT";
  if (value.includes("\0")) throw new Error("Postgres cannot store the character NUL in text. Remove it.");
  const quoted = `'${value.replaceAll("'", "''")}'`;
  return value.includes("\\") ? `E${quoted.replaceAll("\\", "\\\\")}` : quoted;
}

/** @param {Relation} relation */
export const target = ({ schema, name }) => `${identifier(schema)}.${identifier(name)}`;

/** @param {Relation} relation */
const keyOf = ({ columns }) => columns.filter((column) => column.key).sort((a, b) => Number(a.key) - Number(b.key));

/** A filter may come from a link, so nothing of it becomes SQL unchecked. @param {Relation} relation @param {Filter} filter */
function condition({ columns }, [name, operator, value]) {
  const column = columns.find((one) => one.name === name);
  if (!column) throw new Error(`The table has no column ${name}. Remove that filter.`);
  if (!OPERATORS.includes(operator)) throw new Error(`There is no operator ${operator}. Remove that filter.`);
  if (operator === "contains") return `strpos(lower(${identifier(name)}::text), lower(${literal(value)})) > 0`;
  if (operator.startsWith("is ")) return `${identifier(name)} ${operator.toUpperCase()}`;
  return `${identifier(name)} ${operator} ${literal(value)}${column.needs_cast ? `::${column.type}` : ""}`;
}

/**
 * Each row of its result has the table's columns, and then its version if the table can be changed.
 * @param {Relation} relation @param {{filters: Filter[], sort: string | null, descending: boolean, offset: number}} view @param {number} limit
 */
export function selectRows(relation, { filters, sort, descending, offset }, limit) {
  const fields = [...relation.columns.map(({ name }) => identifier(name)), ...(relation.has_versions ? VERSION : [])];
  const order = [
    ...(sort ? [`t.${identifier(sort)}${descending ? " DESC" : ""}`] : []),
    ...keyOf(relation).map(({ name }) => `t.${identifier(name)}`),
  ];
  const where = filters.map((filter) => condition(relation, filter)).join(" AND ");
  return `SELECT /* console */ ${fields.join(", ")} FROM ${target(relation)} t ${where && `WHERE ${where}`}
${order.length ? `ORDER BY ${order.join(", ")}` : ""} LIMIT ${limit} OFFSET ${offset}`;
}

/**
 * Matches this row, and only while it is as it was read: every update gives a row another xmin.
 * Without a key, the position names the row. The file is part of that, because partitions and VACUUM FULL use positions again.
 * @param {Relation} relation @param {Row} row
 */
function identity(relation, { values, version }) {
  const [xmin, ...position] = VERSION.map((name, at) => `${name} = ${literal(version[at])}`);
  const key = keyOf(relation).map((column) =>
    condition(relation, [column.name, "=", String(values[relation.columns.indexOf(column)])]),
  );
  // A primary key does not cover the tables that inherit from its own.
  return [...key, ...(key.length && !relation.has_heirs ? [] : position), xmin].join(" AND ");
}

/** @param {Relation} relation @param {[string, Value][]} values */
export function insertRow(relation, values) {
  if (!values.length) return `INSERT INTO ${target(relation)} DEFAULT VALUES;`;
  const names = values.map(([name]) => identifier(name)).join(", ");
  return `INSERT INTO ${target(relation)} (${names})\nVALUES (${values.map(([, value]) => literal(value)).join(", ")});`;
}

/** @param {Relation} relation @param {Row} row @param {[string, Value][]} values */
export function updateRow(relation, row, values) {
  const assignments = values.map(([name, value]) => `${identifier(name)} = ${literal(value)}`).join(",\n    ");
  return `UPDATE ${target(relation)}\nSET ${assignments}\nWHERE ${identity(relation, row)};`;
}

/** @param {Relation} relation @param {Row[]} rows */
export const deleteRows = (relation, rows) =>
  `DELETE FROM ${target(relation)}\nWHERE ${rows.map((row) => `(${identity(relation, row)})`).join("\n   OR ")};`;
