import { Connection } from "../lib/connection.js";
import { h } from "../lib/dom.js";
import { highlight } from "../lib/editor.js";
import { duration, number } from "../lib/format.js";
import { field, select, showText } from "../lib/forms.js";
import { identifier, lookUp, runScript } from "../lib/sql.js";
import { button, card, empty, heading, table } from "../lib/ui.js";

const ORDERS = [
  ["total_exec_time", "Total time"],
  ["mean_exec_time", "Mean time"],
  ["max_exec_time", "Longest run"],
  ["calls", "Calls"],
];
const SCHEMA =
  "SELECT nspname FROM pg_extension e JOIN pg_namespace n ON n.oid = e.extnamespace WHERE extname = 'pg_stat_statements'";
// Migration tools take views in the application's schema for drift.
const INSTALL = `CREATE /* console */ SCHEMA IF NOT EXISTS neon_console;
CREATE /* console */ EXTENSION IF NOT EXISTS pg_stat_statements SCHEMA neon_console`;
const slowest = (
  schema,
  order,
) => `SELECT left(query, 10000) AS query, calls, rows, total_exec_time, mean_exec_time, max_exec_time,
  100 * total_exec_time / nullif(sum(total_exec_time) OVER (), 0) AS share
FROM ${identifier(schema)}.pg_stat_statements
WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database()) AND pg_get_userbyid(userid) <> 'cloud_admin'
  AND query !~ '^(BEGIN|COMMIT|ROLLBACK|DISCARD|SET TRANSACTION)' AND query NOT LIKE '%/* console */%'
ORDER BY ${identifier(order)} DESC LIMIT 100`;

const statement = ({ query }) =>
  h("button.statement", { onclick: () => showText("Query", query) }, h("code", highlight((query ?? "").slice(0, 300))));
const COLUMNS = {
  Query: statement,
  "Total time": (row) => [duration(row.total_exec_time / 1000), h("span.meter", { style: { "--part": `${row.share ?? 0}%` } })],
  Mean: (row) => duration(row.mean_exec_time / 1000),
  Longest: (row) => duration(row.max_exec_time / 1000),
  Calls: (row) => number(row.calls),
  Rows: (row) => number(row.rows),
};

/** @param {import("../lib/context.js").Context} context */
export default async function queriesPage(context) {
  const connection = await Connection.open(context);
  const reload = () => connection.onchange();
  const order = select("", ORDERS, "", { onchange: reload });
  async function install() {
    const { error } = await connection.use((uri) => runScript(uri, INSTALL, context.signal));
    if (error) throw error;
    reload();
  }
  async function statistics(uri) {
    const [extension] = await lookUp(uri, SCHEMA, context);
    if (!extension)
      return empty(
        "queries",
        "This database needs pg_stat_statements",
        "The extension shows the statistics that Postgres has collected so far. It goes into a schema of its own, neon_console.",
        button("Create the extension", install, "primary"),
      );
    const rows = await lookUp(uri, slowest(extension.nspname, order.value), context);
    return rows.length
      ? table(rows, COLUMNS)
      : empty("queries", "No queries yet", "Statements appear here when they have finished.");
  }
  const cards = async (uri) => card("Top 100", button("Refresh", reload, "small"), await statistics(uri));
  return [
    heading(
      "Slow queries",
      "Finished statements, since the statistics were last reset.",
      connection.fields,
      field("Sort by", order),
    ),
    connection.whenRunning("its query statistics", () => connection.use(cards)),
  ];
}
