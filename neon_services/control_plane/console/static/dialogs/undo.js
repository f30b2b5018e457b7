// An undo's options, its three ways to run, and its conflicts.

import { download, h } from "../lib/dom.js";
import { highlight } from "../lib/editor.js";
import { count, number } from "../lib/format.js";
import { checkbox, confirmLoss, field, form, input } from "../lib/forms.js";
import { conflictsTable, listOf, showJob, summary } from "../lib/row_history.js";
import { button, card, code, status, table, warning, writeButton } from "../lib/ui.js";

/** @typedef {import("../lib/connection.js").Connection} Connection */
/** @typedef {import("../lib/row_history.js").Report} Report */

const SHOWN_CHARACTERS = 20_000;

/** @param {string} sql */
function sqlCard(sql) {
  const rest = sql.length > SHOWN_CHARACTERS && "\n… Download it to read the rest.";
  const save = button("Download", () => download("undo.sql", [sql]), "small");
  return card("SQL", save, code([highlight(sql.slice(0, SHOWN_CHARACTERS)), rest]));
}

/** @param {Connection} connection @param {boolean} isLive @param {string} [branch] on which the undo is committed */
function verdict({ context }, isLive, branch) {
  if (!branch && isLive) return status("The undo was refused. Nothing has been changed.", "bad");
  if (!branch) return h("span.muted", "Nothing has been changed.");
  if (branch === context.branch.id) return status(`The undo is committed on ${context.branch.name}.`, "good");
  const link = h("a.button.small", { href: context.link("changes", { branch }) }, "See its data diff");
  return [status("It worked on a new branch, which expires in a day.", "good"), link];
}

/** @param {Connection} connection @param {boolean} isLive whether the undo was to be applied @param {Report} report */
function reportView(connection, isLive, { sql, conflicts, conflict_count: conflicting, undo, applied_to: branch }) {
  const isRefused = sql === undefined && !branch;
  const advice = isRefused ? "Resolve them, or leave them out." : "The undo leaves them as they are.";
  const more = conflicts.length < conflicting && ` The first ${number(conflicts.length)} are listed.`;
  /** @type {Record<string, (one: any) => import("../lib/dom.js").Content>} */
  const columns = {
    Table: (one) => [one.table, h("small.muted", summary(one))],
    "Restored columns": (one) => Object.keys(one.columns).join(", "),
    [branch ? "Undone" : "Can be undone"]: (one) => number(one.undone),
    "Already undone": (one) => number(one.already_undone),
    Conflicts: (one) => number(one.skipped),
  };
  const listed = [...new Set(conflicts.map((one) => one.table))].map((name) =>
    card(`Conflicts in ${name}`, null, conflictsTable(conflicts.filter((one) => one.table === name))),
  );
  return [
    undo.length
      ? card("Result", null, h(".toolbar", verdict(connection, isLive, branch)), table(undo, columns))
      : warning("There is no row that can be undone."),
    conflicting > 0 && warning(`Conflicts in ${count(conflicting, "row")}. ${advice}`, more),
    listed,
    sql && sqlCard(sql),
  ];
}

/** @param {Connection} connection @param {object} subject the transactions or the period, as the API takes them @param {string} title the same in words */
export function undoView(connection, subject, title) {
  const [{ context }, place] = [connection, h("div")];
  /** @param {object} [way] how it is applied; without that, the job returns SQL */
  async function run(way) {
    const values = Object.fromEntries(new FormData(/** @type {HTMLFormElement} */ (options)));
    const body = {
      ...connection.login,
      ...subject,
      ...(values.tables && { tables: listOf(values.tables) }),
      columns: listOf(values.columns),
      except_columns: listOf(values.except),
      skip_conflicts: Boolean(values.skip),
      confirm: Boolean(values.confirm),
      fire_triggers: Boolean(values.fire),
      ...(way && { ...way, in_batches: Boolean(values.batches), password: await connection.password() }),
    };
    controls.toggleAttribute("disabled", true);
    const view = (/** @type {Report} */ report) => reportView(connection, Boolean(way), report);
    showJob(context, place, "undo", body, view).then(() => controls.removeAttribute("disabled"));
  }
  function apply() {
    const [{ name, protected: isProtected }, { database_name: database, role_name: role }] = [context.branch, connection.login];
    const losses = [
      `This undoes ${title}, with the options that you have chosen.`,
      `The undo changes ${database} on ${name}, as ${role}. It goes on if you leave this page.`,
      "Unless it runs in batches, writers of these tables may wait until it commits.",
    ];
    confirmLoss({ title: "Apply the undo", losses, typed: isProtected ? name : "", label: "Apply undo" }, () => run({ apply: true }));
  }
  const fields = [
    h("p.muted", "An undo restores the columns that the mistake has changed, and keeps later changes of the others."),
    h(
      ".fields",
      !("tables" in subject) && field("Only these tables", input("tables", { placeholder: "All" }), "Separated by commas."),
      field("Only these columns", input("columns", { placeholder: "All" }), "Separated by commas. Inserted and deleted rows then stay."),
      field("Except these columns", input("except", { placeholder: "None" }), "Such as a time that a trigger sets."),
    ),
    checkbox("skip", "Leave out the rows that have conflicts"),
    checkbox("confirm", "Confirm the doubts for which the undo was refused"),
    checkbox("fire", "Let triggers fire during the undo"),
    checkbox("batches", "Apply in batches, so that writers wait less than a second. This leaves conflicts out"),
  ];
  const options = form(fields, "Show SQL and conflicts", () => run());
  const runners = [
    writeButton("Try on a new branch", () => run({ trial: true }), "small"),
    writeButton("Apply…", apply, "small.primary"),
  ];
  const controls = h("fieldset", card("Undo", runners, h(".padded", options)));
  return [controls, place];
}
