import { get, getAll, search, session } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";
import { field, select } from "../lib/forms.js";
import { isOwner } from "../lib/rights.js";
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
    grants: "role of",
    members: "user",
    approved_masking_rules: "approved masking rules",
    personal_login: "personal login",
    backup_schedule: "snapshot schedule",
    branch_anonymized: "masked branch",
  }),
);

function action({ method, path }) {
  if (method === "RUN") return path;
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
    event.method === "RUN"
      ? h("small.muted", event.fields.join(" "))
      : h("small.muted", `${event.method} ${event.path}`, event.fields.length > 0 && ` · sets ${event.fields.join(", ")}`),
  ],
  Who: ({ user_name: user, key_id: id, key_name: key, via }) => [
    user || key,
    h("small.muted", id > 0 && `key ${user ? `${key} ` : ""}#${id} · `, via === "api" ? "API" : via),
  ],
  Result: ({ status: code, outcome, error_code: reason }) => [
    outcome
      ? status(outcome[0].toUpperCase() + outcome.slice(1), outcome === "succeeded" ? "good" : "bad")
      : status(code === null ? "No answer" : "Accepted", "warn"),
    reason && h("small.muted", reason),
  ],
  Time: (event) => dateTime(event.time),
};

/** @param {import("../lib/context.js").Context} context */
export default async function auditPage(context) {
  const projects = (await getAll("/projects", "projects", { limit: 400 })).filter(isOwner);
  const [events, place] = [[], h("div")];
  const project = context.query.get("project") ?? (session.is_admin ? null : (projects[0]?.id ?? session.project_id));
  if (!project && !session.is_admin)
    throw Object.assign(new Error("Only the owners of a project see its audit log."), { status: 403 });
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
  await load();
  const onchange = (event) => location.assign(`#/audit?${search({ project: event.target.value })}`);
  const choices = [...(session.is_admin ? [["", "All"]] : []), ...projects.map(({ id, name }) => [id, name])];
  const filter = choices.length > 1 && field("Project", select("", choices, project, { onchange }));
  return [
    heading("Audit log", "Who did what in the last 90 days. SQL is not recorded.", filter),
    h(".card", place, older),
  ];
}
