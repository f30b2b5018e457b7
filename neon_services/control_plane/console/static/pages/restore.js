import { createBranch } from "../dialogs/new_branch.js";
import { change, delay, get, now } from "../lib/api.js";
import { lastTimeThat } from "../lib/bisect.js";
import { Connection } from "../lib/connection.js";
import { diffView } from "../lib/diff.js";
import { fill, h } from "../lib/dom.js";
import { editor } from "../lib/editor.js";
import { dateTime, duration, localTime, stamp } from "../lib/format.js";
import { ask, confirmLoss, field, input } from "../lib/forms.js";
import { History } from "../lib/history.js";
import { outcomeView } from "../lib/results.js";
import { lookUp, runScript } from "../lib/sql.js";
import { actions, button, card, empty, heading, loading, show, warning } from "../lib/ui.js";

const EXAMPLE = "SELECT schemaname, relname\nFROM pg_stat_user_tables\nORDER BY 1, 2;";
const SHORTCUTS = { "1 min ago": 60, "15 min ago": 900, "1 hour ago": 3600, "1 day ago": 86400 };
/** The SQLSTATEs of a missing table, column, function, type, schema and database. */
const MISSING = new Set(["42P01", "42703", "42883", "42704", "3F000", "3D000"]);
/** A database is invalid while it is being dropped. */
const isMissing = ({ code, routine }) => MISSING.has(code) || (code === "55000" && !routine);
const TOO_MANY_PAST_READS = "53400"; // the SQLSTATE that the proxy sends for it
const BUSY_RETRIES = 10;

/** The time is kept as a number, because a local time is ambiguous when daylight saving time ends. */
function timePicker(earliest, changed) {
  const exact = input("time", { type: "datetime-local", step: 0.001, oninput: () => set(Date.parse(exact.value), false) });
  const slider = input("", {
    type: "range",
    step: "any",
    min: earliest,
    max: now(),
    "aria-label": "History",
    oninput: () => set(Math.floor(slider.value)),
  });
  const utc = h("span");
  let time;
  function set(chosen, rewrite = true) {
    slider.value = time = chosen;
    slider.ariaValueText = dateTime(time);
    if (rewrite) exact.value = localTime(time);
    fill(utc, time ? `${new Date(time).toISOString()} in UTC` : "Enter a date and a time.");
    changed();
  }
  function chosen() {
    if (!time || time > now()) throw new Error("Choose a date and time in the past.");
    return time;
  }
  const shortcuts = Object.entries(SHORTCUTS).map(([label, seconds]) =>
    button(label, () => set(now() - seconds * 1000), "small", { disabled: now() - seconds * 1000 < earliest }),
  );
  set(Math.max(earliest, now() - 300_000));
  const history = h(
    ".field",
    slider,
    h("small.ends.muted", h("span", dateTime(earliest)), h("span", dateTime(now()))),
    actions(shortcuts),
  );
  return {
    set,
    chosen,
    element: h(".aside-left.padded", field(`Time (${Intl.DateTimeFormat().resolvedOptions().timeZone})`, exact, utc), history),
  };
}

/** A project reads only a few moments at once, and the oldest gives way after some idle seconds. */
async function inThePast(connection, time, work) {
  for (let attempt = 0; ; attempt++) {
    try {
      return await connection.use(work, time);
    } catch (error) {
      if (attempt === BUSY_RETRIES || error.code !== TOO_MANY_PAST_READS) throw error;
      await delay(1000);
    }
  }
}

async function schemaDiff(context, database, time) {
  const { databases } = await get(`${context.branchPath}/databases`);
  if (database !== "postgres" && !databases.some(({ name }) => name === database)) {
    return empty(
      "projects",
      `${database} does not exist now`,
      "If the query above can read it, a restore brings back all of it.",
    );
  }
  const { diff } = await get(`${context.branchPath}/compare_schema`, {
    base_branch_id: context.branch.id,
    db_name: database,
    timestamp: new Date(time).toISOString(),
  });
  if (!diff) return empty("tables", "The schema is the same", `A restore changes only the rows of ${database}.`);
  return diffView(diff);
}

function branchAt(context, time) {
  const control = field(
    "Name",
    input("name", { required: true, value: `at_${stamp(time)}` }),
    `${context.branch.name} stays as it is.`,
  );
  ask(`New branch at ${dateTime(time)}`, control, "Create branch", ({ name }) =>
    createBranch(context, { name: name.trim(), parent_id: context.branch.id, parent_timestamp: new Date(time) }),
  );
}

function confirmRestore(context, time) {
  const { id, name } = context.branch;
  const oldest = now() - context.project.history_retention_seconds * 1000;
  if (time < oldest) throw new Error(`History is kept since ${dateTime(oldest)}. Choose a later time, or restore a snapshot.`);
  const losses = [
    `Every database of ${name} loses what was committed after ${dateTime(time)}: the last ${duration((now() - time) / 1000)}.`,
    "Connections are closed and unlogged tables are emptied. Replication slots are dropped; subscriptions are disabled.",
  ];
  const kept = input("kept", { required: true, value: `${name.slice(0, 200)}_old_${stamp(now())}` });
  const more = field("Keep the present state as", kept, `To undo the restore, restore ${name} to a time just before it.`);
  confirmLoss({ title: `Restore ${name}`, losses, more, label: "Restore branch" }, async () => {
    await context.requireFresh();
    await change("POST", `${context.branchPath}/restore`, {
      source_branch_id: id,
      source_timestamp: new Date(time),
      preserve_under_name: kept.value.trim(),
    });
    await context.done(`Restored ${name} to ${dateTime(time)}`, context.link("branches"));
  });
}

/** @param {import("../lib/context.js").Context} context */
export default async function restorePage(context) {
  const connection = await Connection.open(context);
  // Any name, because the mistake may be DROP DATABASE.
  const known = h(
    "datalist",
    { id: "databases" },
    [...connection.database.options].map(({ value }) => h("option", { value })),
  );
  connection.database = input("database", { value: connection.database.value, list: "databases", oninput: forget });
  const earliest = Math.min(
    now(),
    Math.max(Date.parse(context.branch.created_at) + 1000, now() - context.project.history_retention_seconds * 1000),
  );
  const [rows, diff] = [h("div"), h("div")];
  let reading;

  /** What is shown must belong to the chosen time. */
  function forget() {
    reading?.abort();
    reading = new AbortController();
    show(rows, () => null, null);
    show(diff, () => h("p.padded.muted", "Preview to see which definitions a restore brings back (+) and removes (-)."), null);
    return AbortSignal.any([reading.signal, context.signal]);
  }

  function preview() {
    const [time, signal] = [picker.chosen(), forget()];
    show(
      rows,
      async () => outcomeView(await inThePast(connection, time, (uri) => runScript(uri, sql.area.value, signal))),
      loading("Reading the past…"),
    );
    show(diff, () => schemaDiff(context, connection.database.value, time), loading("Comparing the schemas…"));
  }

  function find() {
    const [guess, signal, progress] = [picker.chosen(), forget(), h("span")];
    const query = `SELECT FROM (${sql.area.value.replace(/;\s*(--.*\s*)?$/, "")}\n) found LIMIT 1`;
    async function hasRows(time) {
      fill(progress, `Trying ${dateTime(time)}…`);
      const found = inThePast(connection, time, (uri) => lookUp(uri, query, { signal }));
      return (await found.catch((error) => (isMissing(error) ? [] : Promise.reject(error)))).length > 0;
    }
    async function search() {
      const latest = now();
      if (await hasRows(latest))
        return warning("This query still returns rows. Write one for what is gone, such as SELECT * FROM orders WHERE id = 7.");
      const time = await lastTimeThat(hasRows, { earliest, latest, guess });
      if (!time)
        return warning(
          "The query returned no rows at any time that was tried. Check its names, or choose a time at which the rows existed and search again.",
        );
      picker.set(time);
      preview();
    }
    show(rows, search, [loading(progress), h(".toolbar", button("Cancel", forget, "small"))]);
  }

  const picker = timePicker(earliest, forget);
  const previewButton = button("Preview", preview, "primary");
  const history = new History(`${context.project.id} restore`, context.branch.id);
  const sql = editor(history.draft || EXAMPLE, {
    rows: 3,
    changed: (text) => (history.draft = text),
    run: () => previewButton.click(),
  });
  const tools = h(
    ".toolbar",
    previewButton,
    button("Find the moment", find),
    h("span.muted", "Finds the last time at which this query returned rows."),
  );
  const restore = actions(
    button("Branch instead…", () => branchAt(context, picker.chosen())),
    button("Restore…", () => confirmRestore(context, picker.chosen()), "danger"),
  );
  return [
    heading("Restore", `Look at ${context.branch.name} as it was, then go back to that time.`),
    card("1. Choose a time", null, picker.element),
    card(
      "2. Query the past",
      [field("Database", connection.database), known, connection.fields.at(-1)],
      sql.element,
      tools,
      rows,
    ),
    card("3. Check the schema changes", null, diff),
    h(
      ".card.tasks",
      h(
        "div",
        h(
          "div",
          h("h2", "4. Restore"),
          h("p.muted", "Connection strings stay the same, and the present state is kept as another branch."),
        ),
        restore,
      ),
    ),
  ];
}
