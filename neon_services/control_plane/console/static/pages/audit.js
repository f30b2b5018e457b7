import { get, getAll, search, session } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";
import { field, select } from "../lib/forms.js";
import { button, empty, heading, status, table } from "../lib/ui.js";

const VERBS = { POST: "Create", PATCH: "Change", PUT: "Change", DELETE: "Delete" };
const NOUNS = new Map(
  Object.entries({
    projects: "project",
    branches: "branch",
    endpoints: "endpoint",
    roles: "role",
    databases: "database",
    snapshots: "snapshot",
    snapshot: "snapshot",
    api_keys: "API key",
    backup_schedule: "snapshot schedule",
    branch_anonymized: "masked branch",
  }),
);

function action({ method, path }) {
  if (path === "/session") return method === "POST" ? "Log in" : "Log out";
  // Kinds and IDs alternate in a path, and an action follows the last ID.
  const word = path.split("/").findLast((part, index) => index % 2 && part) ?? method;
  if (word === "connection_uri") return "Read connection string";
  return NOUNS.has(word)
    ? `${VERBS[method] ?? method} ${NOUNS.get(word)}`
    : word[0].toUpperCase() + word.slice(1).replaceAll("_", " ");
}

const COLUMNS = {
  Action: (event) => [
    action(event),
    " ",
    h("strong", event.subject),
    h("small.muted", `${event.method} ${event.path}`, event.fields.length > 0 && ` · sets ${event.fields.join(", ")}`),
  ],
  Key: (event) => [event.key_name, h("small.muted", `#${event.key_id} · ${event.via === "api" ? "API" : "console"}`)],
  Result: ({ status: code }) =>
    code === null
      ? status("No answer", "warn")
      : code < 400
        ? status("Accepted", "good")
        : status(`${code < 500 ? "Refused" : "Failed"} (${code})`, "bad"),
  Time: (event) => dateTime(event.time),
};

/** @param {import("../lib/context.js").Context} context */
export default async function auditPage(context) {
  const [events, place, project] = [[], h("div"), context.query.get("project")];
  const older = h(".toolbar", button("Load older", load, "small"));
  async function load() {
    const page = await get("/audit", { project_id: project, cursor: events.at(-1)?.id });
    events.push(...page.events);
    older.hidden = !page.pagination;
    fill(
      place,
      events.length ? table(events, COLUMNS) : empty("audit", "No events", "Changes and reads of passwords appear here."),
    );
  }
  const [projects] = await Promise.all([getAll("/projects", "projects", { limit: 400 }), load()]);
  const onchange = (event) => location.assign(`#/audit?${search({ project: event.target.value })}`);
  const filter =
    !session.project_id &&
    field("Project", select("", [["", "All"], ...projects.map(({ id, name }) => [id, name])], project, { onchange }));
  return [
    heading("Audit log", "Which key did what in the last 90 days. SQL is not recorded.", filter),
    h(".card", place, older),
  ];
}
