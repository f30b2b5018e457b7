import { Connection } from "../lib/connection.js";
import { fill, h } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { searchBox } from "../lib/forms.js";
import { describe, KINDS } from "../lib/relations.js";
import { lookUp } from "../lib/sql.js";
import { badge, card, deferred, empty, heading, show } from "../lib/ui.js";
import { rowsTab } from "./table/rows.js";
import { columnsTab, constraintsTab, foreignKeysTab, indexesTab, policiesTab, triggersTab } from "./table/structure.js";

const LISTED_MAX = 500;
// It takes no lock on a table, so a migration does not block the list.
const TABLES = `SELECT n.nspname AS schema, c.relname AS name, c.relkind AS kind, c.reltuples::bigint AS estimate
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'p', 'v', 'm', 'f') AND n.nspname !~ '^pg_|^information_schema$'
  AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
ORDER BY n.nspname <> 'public', 1, 2`;
const TABS = new Map([
  ["rows", ["Rows", rowsTab]],
  ["columns", ["Columns", columnsTab]],
  ["indexes", ["Indexes", indexesTab]],
  ["foreign-keys", ["Foreign keys", foreignKeysTab]],
  ["constraints", ["Constraints", constraintsTab]],
  ["triggers", ["Triggers", triggersTab]],
  ["policies", ["Policies", policiesTab]],
]);
const NO_TABLE = { schema: null, table: null, tab: null, filter: null, sort: null, descending: null, offset: null };

async function tableView(connection, link, signal) {
  const { query } = connection.context;
  const [schema, table, tab] = [query.get("schema") ?? "public", query.get("table"), query.get("tab") ?? "rows"];
  if (!table) return h(".card", empty("tables", "Choose a table", "Its rows appear here."));
  const relation = await connection.use((uri) => describe(uri, schema, table, signal));
  if (!relation)
    return h(
      ".card",
      empty("alert", "No such table", `${connection.database.value} has no ${schema}.${table} on this branch.`),
    );
  const tabs = [...TABS].map(([name, [title]]) =>
    Object.assign(link({ schema, table, tab: name }, title), { ariaCurrent: name === tab ? "page" : null }),
  );
  const content = TABS.get(tab)?.[1] ?? (() => h("p.padded.muted", "There is no such tab."));
  return card(
    `${schema}.${table}`,
    [relation.kind !== "r" && badge(KINDS[relation.kind]), relation.row_security && badge("row-level security")],
    h(".tabs", tabs),
    deferred(() => content({ connection, relation, signal, link })),
  );
}

async function browser(context, connection) {
  const database = connection.database.value;
  const tables = await connection.use((uri) => lookUp(uri, TABLES, context));
  if (context.signal.aborted || database !== connection.database.value) return null;
  if ((context.query.get("database") ?? database) !== database) context.remember({ ...NO_TABLE, database });
  if (!tables.length && !context.query.has("table"))
    return h(
      ".card",
      empty(
        "tables",
        "No tables yet",
        "Run your migrations, or create a table.",
        h("a.button", { href: context.link("sql") }, "Open the SQL editor"),
      ),
    );
  const [list, view, filter] = [h(".list"), h("div"), searchBox("Search tables", draw)];
  let reading;

  function open() {
    reading?.abort();
    reading = new AbortController();
    draw();
    show(view, () => tableView(connection, link, AbortSignal.any([reading.signal, context.signal])));
  }

  /** A plain click keeps the list and its search, instead of loading the page again. */
  function link(query, ...content) {
    function onclick(event) {
      if (event.ctrlKey || event.metaKey || event.shiftKey) return;
      event.preventDefault();
      context.remember({ ...NO_TABLE, database, ...query }, "pushState");
      open();
    }
    return h("a", { href: context.link("tables", { database, ...query }), onclick }, content);
  }

  function entry({ schema, name, kind, estimate }) {
    const note = h("small.muted", `${schema} · ${estimate > 0 ? `about ${count(Number(estimate), "row")}` : KINDS[kind]}`);
    const isOpen = name === context.query.get("table") && schema === (context.query.get("schema") ?? "public");
    return Object.assign(link({ schema, table: name }, name, note), { ariaCurrent: isOpen ? "true" : null });
  }

  function draw() {
    const found = tables.filter(({ schema, name }) => `${schema}.${name}`.toLowerCase().includes(filter.value.toLowerCase()));
    const note = found.length > LISTED_MAX ? "Search to find the others." : !found.length && "No table matches.";
    const hadFocus = list.contains(document.activeElement);
    fill(list, found.slice(0, LISTED_MAX).map(entry), note && h("p.padded.muted", note));
    if (hadFocus) list.querySelector("[aria-current]")?.focus();
  }

  // A view may run any query, so it opens only when the user chooses it.
  if (!context.query.has("table") && tables[0].kind === "r")
    context.remember({ schema: tables[0].schema, table: tables[0].name });
  context.remember({ database });
  open();
  return h(".aside-left", h(".card", h("header", filter), list), view);
}

/** @param {import("../lib/context.js").Context} context */
export default async function tablesPage(context) {
  const connection = await Connection.open(context);
  return [
    heading("Tables", `On ${context.branch.name}. Each change shows its SQL first.`, connection.fields),
    connection.whenRunning("its tables", () => browser(context, connection)),
  ];
}
