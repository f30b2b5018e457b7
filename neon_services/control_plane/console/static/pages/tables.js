import { Connection } from "../lib/connection.js";
import { fill, h } from "../lib/dom.js";
import { bytes, number } from "../lib/format.js";
import { inform, searchBox } from "../lib/forms.js";
import { grid } from "../lib/grid.js";
import { csvButton } from "../lib/results.js";
import { identifier, lookUp, runScript } from "../lib/sql.js";
import { actions, badge, button, card, code, empty, heading, show, table } from "../lib/ui.js";

const PAGE_ROWS = 200;
const LISTED_MAX = 500;
const KINDS = { r: "table", p: "partitioned table", v: "view", m: "materialized view", f: "foreign table" };
// It takes no lock on a table, so a migration does not block the list.
const TABLES = `SELECT c.oid, n.nspname AS schema, c.relname AS name, c.relkind AS kind, c.reltuples::bigint AS estimate
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'p', 'v', 'm', 'f') AND n.nspname !~ '^pg_|^information_schema$'
  AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
ORDER BY n.nspname <> 'public', 2, 3`;
const COLUMNS = `SELECT attname AS name, format_type(atttypid, atttypmod) AS type, attnotnull AS required, pg_get_expr(adbin, adrelid) AS default,
  (SELECT array_position(conkey, attnum) FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p') AS key
FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped ORDER BY attnum`;
const STORAGE = `SELECT pg_total_relation_size($1::oid) AS size,
  (SELECT string_agg(pg_get_indexdef(indexrelid), E'\\n') FROM pg_index WHERE indrelid = $1) AS indexes`;
const STRUCTURE = {
  Column: (column) => [column.name, " ", column.key && badge("primary key")],
  Type: (column) => h("code", column.type),
  Nullable: (column) => (column.required === "t" ? "No" : "Yes"),
  Default: (column) => column.default && h("code", column.default),
};

async function tableView(connection, { oid, schema, name }, signal) {
  const about = (query) => connection.use((uri) => lookUp(uri, query, { params: [oid], signal }));
  const columns = await about(COLUMNS);
  const key = columns
    .filter((column) => column.key)
    .sort((a, b) => a.key - b.key)
    .map((column) => identifier(column.name));
  const place = h("div");

  async function load(offset, sorted, descending) {
    const order = [sorted && `${identifier(sorted)} ${descending ? "DESC" : ""}`, ...key].filter(Boolean).join();
    const query = `SELECT /* console */ * FROM ${identifier(schema)}.${identifier(name)} ${order && `ORDER BY ${order}`} LIMIT ${PAGE_ROWS + 1} OFFSET ${offset}`;
    const { results, error } = await connection.use((uri) => runScript(uri, `SET TRANSACTION READ ONLY; ${query}`, signal));
    if (error) throw error;
    const result = results.at(-1);
    const hasMore = result.rows.splice(PAGE_ROWS).length > 0;
    if (!result.rows.length && !offset)
      return fill(place, empty("tables", "No rows", "This table is empty, or this role may see none of its rows."));
    const title = (column) =>
      button(
        [column, column === sorted && (descending ? " ↓" : " ↑")],
        () => load(0, column, column === sorted && !descending),
        "bare",
      );
    const turn = (label, by, disabled) => button(label, () => load(offset + by, sorted, descending), "small", { disabled });
    const buttons = actions(
      csvButton(result, `${name}_rows_${offset + 1}-${offset + result.rows.length}`, "Download page"),
      turn("Previous", -PAGE_ROWS, !offset),
      turn("Next", PAGE_ROWS, !hasMore),
    );
    const [rows, hadFocus] = [grid(result, { first: offset + 1, title }), place.contains(document.activeElement)];
    fill(
      place,
      h(".toolbar", h("span.muted", `Rows ${number(offset + 1)} to ${number(offset + result.rows.length)}`), buttons),
      rows,
    );
    if (hadFocus) rows.focus();
  }

  async function structure() {
    const [{ size, indexes }] = await about(STORAGE);
    inform(
      `${schema}.${name}`,
      h(".stack", h("p.muted", `${bytes(size)} with its indexes`), table(columns, STRUCTURE), indexes && code(indexes)),
    );
  }

  await load(0);
  return card(`${schema}.${name}`, button("Structure", structure, "small"), place);
}

async function browser(context, connection) {
  const tables = await connection.use((uri) => lookUp(uri, TABLES, context));
  if (!tables.length)
    return h(
      ".card",
      empty(
        "tables",
        "No tables yet",
        "Run your migrations, or create a table.",
        h("a.button", { href: context.link("sql") }, "Open the SQL editor"),
      ),
    );
  const [list, view, filter] = [
    h(".list"),
    h("div", h(".card", empty("tables", "Choose a table", "Its rows appear here."))),
    searchBox("Search tables", draw),
  ];
  let reading;
  function entry(found) {
    function onclick() {
      for (const other of list.children) other.ariaCurrent = other === this ? "true" : null;
      reading?.abort();
      reading = new AbortController();
      show(view, () => tableView(connection, found, AbortSignal.any([reading.signal, context.signal])));
    }
    return h(
      "button",
      { onclick },
      found.name,
      h("small.muted", `${found.schema} · ${found.estimate > 0 ? `about ${number(found.estimate)} rows` : KINDS[found.kind]}`),
    );
  }
  function draw() {
    const found = tables.filter(({ schema, name }) => `${schema}.${name}`.toLowerCase().includes(filter.value.toLowerCase()));
    const note = found.length > LISTED_MAX ? "Search to find the others." : !found.length && "No table matches.";
    fill(list, found.slice(0, LISTED_MAX).map(entry), note && h("p.padded.muted", note));
  }
  draw();
  if (tables[0].kind === "r") list.firstChild.click(); // a view may run any query
  return h(".aside-left", h(".card", h("header", filter), list), view);
}

/** @param {import("../lib/context.js").Context} context */
export default async function tablesPage(context) {
  const connection = await Connection.open(context);
  return [
    heading("Tables", "Browse rows without changing them.", connection.fields),
    connection.whenRunning("its tables", () => browser(context, connection)),
  ];
}
