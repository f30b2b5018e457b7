// A project that follows an outside Postgres: its creation, its status, and the cutover.

import { change, delay, get, session } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { bytes, duration } from "../lib/format.js";
import { ask, checkbox, field, inform, input, select, showText } from "../lib/forms.js";
import { card, facts, failure, poll, status, warning, writeButton } from "../lib/ui.js";

/** @typedef {import("../lib/context.js").Context & {signal: AbortSignal}} Context */
/** @typedef {Record<string, any>} Values of a form, or of the API */

const NOT_YET = 423;
const METHODS = [
  ["physical", "Physical: a whole server of your own"],
  ["logical", "Logical: one database of a managed service"],
];
/** @type {Record<string, [string, "" | "good" | "warn" | "bad"]>} */
const STATES = {
  starting: ["Starting", "warn"],
  copying: ["Copying", "warn"],
  following: ["Following", "good"],
  waiting: ["Waiting", "warn"],
  stopped: ["Stopped", "bad"],
  ended: ["Ended", ""],
};

/** @type {typeof STATES} */
const COMPARISONS = {
  none: ["Not compared", ""],
  running: ["Being compared", "warn"],
  passed: ["Equal", "good"],
  different: ["Different", "bad"],
  failed: ["The comparison has failed", "bad"],
};

/** @param {string} text */
const names = (text) => text.split(",").map((name) => name.trim()).filter(Boolean);

/** @param {string[]} texts */
const listed = (texts) => texts.length > 0 && warning(h("ul", ...texts.map((text) => h("li", text))));

/** @param {Context} context */
export function followSource(context) {
  const exclusions = h(
    "div",
    { hidden: true },
    field("Schemas to leave out", input("schemas"), "Separated by commas; * stands for any text."),
    field("Tables to leave out", input("tables"), "Each as SCHEMA.TABLE."),
    field("Extensions to leave out", input("extensions")),
    checkbox("provider", "Also copy what belongs to the managed service"),
  );
  const consent = h(
    "div",
    field("Also allow to log in", input("logins"), "Roles that the source's pg_hba.conf does not admit, separated by commas."),
    field("Unlogged tables to discard", input("unlogged"), "Each as DATABASE.SCHEMA.TABLE."),
    field("Preloaded libraries to drop", input("libraries"), "Those that the project need not load, separated by commas."),
    checkbox("rebuild", "Rebuild indexes if the collation versions differ"),
  );
  const replication = select("method", METHODS);
  replication.addEventListener("change", () => {
    consent.hidden = replication.value === "logical";
    exclusions.hidden = !consent.hidden;
  });
  const fields = [
    field("Name", input("name", { required: true })),
    field("Replication", replication),
    field("Hosts", input("host", { required: true }), "With failover, all of them, separated by commas."),
    field("Port", input("port", { value: "5432", required: true })),
    field("Role", input("user", { required: true }), "It needs REPLICATION, and access from every compute host."),
    field("Password", input("password", { type: "password", autocomplete: "new-password" })),
    field("Database", input("dbname"), "Logical replication copies only this one."),
    field("TLS", select("sslmode", ["require", "verify-full", "prefer"])),
    field("CA certificate", h("textarea", { name: "sslrootcert", rows: 2 }), "For verify-full: PEM text, or the word system."),
    consent,
    exclusions,
  ];
  ask("Follow a database", fields, "Follow", async (/** @type {Values} */ values) => {
    const { name, method, schemas, tables, extensions, provider, logins, unlogged, libraries, rebuild, ...source } = values;
    const excluded = { schemas: names(schemas), tables: names(tables), extensions: names(extensions), of_provider: !provider };
    const exclude = method === "logical" ? excluded : {};
    const accepted = {
      allow_login: names(logins),
      discard_unlogged: names(unlogged),
      drop_library: names(libraries),
      rebuild_indexes: Boolean(rebuild),
    };
    const accept = method === "logical" ? {} : accepted;
    source.sslrootcert = source.sslrootcert.trim();
    const { project, warnings } = await change("POST", "/projects/follow", { name: name.trim(), method, source, exclude, accept });
    await context.done(`Created ${project.name}`, `#/projects/${project.id}/branch`);
    if (warnings.length) inform("The first copy has begun", listed(warnings));
  });
}

/** @param {Context} context */
async function cutOver(context) {
  const path = `${context.projectPath}/cutover`;
  const [{ warnings }, waiting] = [await change("POST", path, { dry_run: true, force: true }), h("p.muted", { role: "status" })];
  const content = [
    h("p", "This waits until the source has stopped writing and all its commits are here. Then the branch becomes writable."),
    listed(warnings),
    checkbox("force", "The source is lost: go on with the commits that have arrived"),
    checkbox("start_jobs", "Start pg_cron's jobs here, although the source may still run them"),
    checkbox("drop_mapping_options", "Go on without the options of user mappings that cannot be read"),
    waiting,
  ];
  ask("Cut over", content, "Cut over", async (/** @type {Values} */ { force, start_jobs, drop_mapping_options }) => {
    const accept = { start_jobs: Boolean(start_jobs), drop_mapping_options: Boolean(drop_mapping_options) };
    if (start_jobs || drop_mapping_options) await change("PATCH", `${context.projectPath}/follow`, { accept });
    while (waiting.isConnected) {
      try {
        const done = await change("POST", path, { force: Boolean(force) });
        const notes = [done.last_commit_at && `The last commit that arrived is of ${done.last_commit_at}.`, ...done.warnings];
        await context.done(`${context.branch.name} is writable`);
        return showText("The branch is writable", done.connection_uri ?? "It has no endpoint.", notes.filter(Boolean).join(" "));
      } catch (/** @type {any} */ error) {
        if (error.status !== NOT_YET) throw error;
        fill(waiting, `Waiting: ${error.message}`);
        await delay(200);
      }
    }
  });
}

/** @param {Context} context */
function compareRows(context) {
  const content = [
    h("p", "This reads every table on both sides, as of one moment. The source can take writes meanwhile."),
    field("MiB a second", input("rate", { type: "number", min: 0, max: 1024, value: "0" }), "0 is no limit."),
    checkbox("recopy", "Make a fresh copy instead, if tables differed last time"),
  ];
  ask("Compare rows", content, "Compare", async (/** @type {Values} */ { rate, recopy }) => {
    await change("POST", `${context.projectPath}/follow/verify`, { max_rate_mb: Number(rate), recopy: Boolean(recopy) });
    await context.done("The comparison has begun");
  });
}

/** @param {Values} comparison */
function comparisonFacts({ state, compared_bytes, total_bytes, different, message }) {
  return {
    Rows: status(...COMPARISONS[state]),
    ...(state === "running" && { Compared: `${bytes(compared_bytes)} of about ${bytes(total_bytes)}` }),
    ...(different.length > 0 && { "Tables that differ": different.join(", ") }),
    ...(message && { Cause: message }),
  };
}

/** @param {Values} follow */
function details(follow) {
  const figures = follow.copied_at
    ? { Lag: `${duration(follow.lag_seconds)}, ${bytes(follow.lag_bytes)}` }
    : { Copied: `${bytes(follow.copied_bytes)} of about ${bytes(follow.total_bytes)}` };
  return [
    facts({
      State: status(...STATES[follow.state]),
      Source: `${follow.host}, by ${follow.method} replication`,
      ...figures,
      ...(follow.comparison && comparisonFacts(follow.comparison)),
      Slot: `${follow.slot} holds ${bytes(follow.slot_bytes)}`,
    }),
    follow.message && h(".padded", warning(follow.message)),
  ];
}

/** For a branch that follows a source. @param {Context} context */
export function sourceCard(context) {
  const [place, compare] = [h("div"), h("span", { hidden: true }, writeButton("Compare rows", () => compareRows(context), "small"), " ")];
  const refresh = () =>
    get(`${context.projectPath}/follow`).then(
      ({ follow }) => {
        compare.hidden = !(follow.comparison && follow.copied_at);
        fill(place, details(follow));
      },
      (error) => void fill(place, failure(error)),
    );
  refresh();
  poll(2, context.signal, refresh);
  const isOperator = session.is_admin;
  return card("Source", isOperator && h("span", compare, writeButton("Cut over", () => cutOver(context), "small")), place);
}
