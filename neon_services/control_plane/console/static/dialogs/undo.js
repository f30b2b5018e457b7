// The conflicts and the SQL of an undo, which runs as the chosen role on a new branch or on its own.

import { change, now } from "../lib/api.js";
import { Connection } from "../lib/connection.js";
import { download, fill, h } from "../lib/dom.js";
import { highlight } from "../lib/editor.js";
import { count, stamp } from "../lib/format.js";
import { confirmLoss } from "../lib/forms.js";
import { changesTable } from "../lib/row_history.js";
import { runScript } from "../lib/sql.js";
import { button, card, code, status, warning, writeButton } from "../lib/ui.js";

const SHOWN_CHARACTERS = 20_000;
const TRIAL_LIFE_MS = 86_400_000;

/** @param {Connection} connection @param {string} sql */
async function run(connection, sql) {
  // Leaving the page does not cancel it, because the user could not tell whether it had committed.
  const { error } = await connection.use((uri) => runScript(uri, sql, new AbortController().signal));
  if (error) throw error;
}

/** @param {Connection} connection @param {string} sql */
async function tryOnBranch({ context, login }, sql) {
  const wanted = { parent_id: context.branch.id, name: `undo-${stamp(now())}`, expires_at: new Date(now() + TRIAL_LIFE_MS) };
  const path = `${context.projectPath}/branches`;
  const { branch, endpoints } = await change("POST", path, { branch: wanted, endpoints: [{ type: "read_write" }] });
  const there = { branch, branchPath: `${path}/${branch.id}`, branchEndpoints: endpoints, query: new URLSearchParams() };
  const databases = [{ name: login.database_name }];
  await run(new Connection({ project: context.project, ...there }, databases, [login.role_name]), sql);
  const link = h("a.button.small", { href: context.link("changes", { branch: branch.id }) }, "See its data diff");
  return [status(`It worked on ${branch.name}, which expires in a day.`, "good"), link];
}

/** @param {Connection} connection @param {string} sql */
function sqlCard(connection, sql) {
  const [{ branch }, { database_name: database, role_name: role }] = [connection.context, connection.login];
  const outcome = h(".toolbar", h("span.muted", "It has not run yet."));
  const losses = [
    `The SQL changes ${database} on ${branch.name}, as ${role}. Writers of these tables may wait until it commits.`,
    "If one of its rows has changed meanwhile, it fails and changes nothing.",
  ];
  const apply = () =>
    confirmLoss({ title: "Apply the undo", losses, typed: branch.protected ? branch.name : "", label: "Apply undo" }, async () => {
      await run(connection, sql);
      fill(outcome, status(`The undo is committed on ${branch.name}.`, "good"));
      for (const one of runners) if (one) one.remove();
    });
  const runners = [
    writeButton("Try on a new branch", async () => fill(outcome, await tryOnBranch(connection, sql)), "small"),
    connection.endpoint.value && writeButton("Apply…", apply, "small.primary"),
  ];
  const rest = sql.length > SHOWN_CHARACTERS && "\n… Download it to read the rest.";
  const save = button("Download", () => download("undo.sql", [sql]), "small");
  return card("Undo", [save, runners], outcome, code([highlight(sql.slice(0, SHOWN_CHARACTERS)), rest]));
}

/** @param {Connection} connection @param {import("../lib/row_history.js").Report} report */
export function undoView(connection, { sql, conflicts, conflict_count: conflicting }) {
  const advice = sql === undefined ? "Resolve them, or leave them out and prepare again." : "The undo leaves them as they are.";
  const tables = [...new Set(conflicts.map(({ table }) => table))].map((table) => {
    const own = conflicts.filter((one) => one.table === table);
    const [rows, reasons] = [own.map(({ row }) => row), own.map(({ reason }) => reason)];
    return card(`Conflicts in ${table}`, null, changesTable(rows, reasons));
  });
  return [
    conflicting > 0 && warning(`Conflicts in ${count(conflicting, "row")}. ${advice}`),
    tables,
    sql === "" && warning("There is no row that can be undone."),
    sql && sqlCard(connection, sql),
  ];
}
