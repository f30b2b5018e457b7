// A masking rule for each column of a branch. No column is kept unless the user says so.

import { now } from "../lib/api.js";
import { Connection } from "../lib/connection.js";
import { h } from "../lib/dom.js";
import { input, select } from "../lib/forms.js";
import { identifier, lookUp } from "../lib/sql.js";
import { actions, button, deferred, table } from "../lib/ui.js";

const COLUMNS = `SELECT current_database() AS database_name, n.nspname AS schema_name, c.relname AS table_name,
  a.attname AS column_name, format_type(a.atttypid, a.atttypmod) AS type
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_attribute a ON a.attrelid = c.oid
WHERE c.relkind IN ('r', 'p') AND n.nspname !~ '^pg_|^information_schema$'
  AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '' AND a.attinhcount = 0
  AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
  AND (current_database(), n.nspname, c.relname) <> ('postgres', 'public', 'health_check')
ORDER BY 2, 3, a.attnum`;
// A copy cannot have their rows, and goes on only if a rule says so.
const LEFT_OUT = `SELECT current_database() AS database_name, n.nspname AS schema_name, c.relname AS table_name,
  'all_rows' AS column_name, 'cannot be copied' AS type
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind = 'r' AND (c.oid IN (SELECT unnest(extconfig) FROM pg_extension WHERE extname <> 'timescaledb')
  OR (c.oid = 'pg_largeobject'::regclass AND EXISTS (SELECT FROM pg_largeobject_metadata)))
ORDER BY 2, 3`;

/** The expressions that fit a column's type, by name. */
function masksFor(column, type) {
  const always = { "Set to NULL": "NULL", Expression: "" };
  if (type === "uuid") return { Hash: `left(anon.hash(${column}), 32)`, ...always };
  if (/^(date|timestamp.*zone)$/.test(type)) return { "Year only": `date_trunc('year', ${column})`, ...always };
  const [isText, length] = type.match(/^(?:text|citext|character(?: varying)?(?:\((\d+)\))?)$/) ?? [];
  if (!isText) return always;
  const fit = (expression) => (length ? `right(${expression}, ${length})` : expression);
  return {
    Hash: fit(`anon.hash(${column})`),
    "Fake email": fit(`anon.pseudo_email(${column})`),
    "Fake name": fit(`anon.pseudo_last_name(${column})`),
    "Fake phone number": fit("anon.dummy_phone_number()"),
    "Hide the middle": fit(`anon.partial(${column}, 2, '***', 2)`),
    ...always,
  };
}

function ruleRow({ type, ...column }, earlier) {
  const before = earlier.find((rule) => Object.entries(column).every(([part, name]) => rule[part] === name));
  const kept = before ? [["before", `As before: ${before.keep ? "keep" : (before.masking_function ?? before.masking_value)}`]] : [];
  const name = `${column.table_name}.${column.column_name}`;
  const isLeftOut = type === "cannot be copied";
  const masks = isLeftOut ? { "Leave out": "NULL" } : masksFor(identifier(column.column_name), type);
  const expression = input("", { "aria-label": `Expression for ${name}`, hidden: true });
  function onchange() {
    expression.required = choice.value in masks;
    expression.hidden = !expression.required;
    expression.value = masks[choice.value] ?? "";
  }
  const choice = select("", [...kept, ["", "Choose…"], ...(isLeftOut ? [] : ["Keep"]), ...Object.keys(masks)], before ? "before" : "", {
    "aria-label": `Rule for ${name}`,
    required: true,
    onchange,
  });
  const rule = () => ({ ...column, ...(choice.value === "Keep" ? { keep: true } : { masking_function: expression.value }) });
  return {
    title: [name, h("small.muted", `${column.database_name} · ${column.schema_name} · ${type}`)],
    choice,
    expression,
    rule: () => (choice.value === "before" ? before : rule()),
  };
}

/** @param {import("../lib/context.js").Context} context of the parent @param {object[]} earlier the rules to start from */
export function maskingRules(context, earlier = []) {
  let rows;
  const element = deferred(async () => {
    // A compute of the past reads the columns, so the parent needs no endpoint and is not woken.
    const [connection, columns, time] = [await Connection.open(context), [], now()];
    for (const { value } of connection.database.options) {
      connection.database.value = value;
      for (const query of [COLUMNS, LEFT_OUT]) columns.push(...(await connection.use((uri) => lookUp(uri, query), time)));
    }
    rows = columns.map((column) => ruleRow(column, earlier));
    if (!rows.length) return h("p.muted", "The parent has no tables, so there is nothing to mask.");
    const keepRest = button(
      "Keep all other columns unmasked",
      () => rows.forEach(({ choice }) => (choice.value ||= "Keep")),
      "small",
    );
    return [
      table(rows, { Column: (row) => row.title, Rule: (row) => row.choice, "SQL expression": (row) => row.expression }),
      actions(keepRest),
    ];
  });
  function rules() {
    if (!rows) throw new Error("The parent's columns have not been loaded yet.");
    return rows.map((row) => row.rule());
  }
  return { element, rules };
}
