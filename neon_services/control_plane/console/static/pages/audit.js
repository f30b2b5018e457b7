import { get, getAll, search, session } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";
import { field, input, select } from "../lib/forms.js";
import { isOwner } from "../lib/rights.js";
import { button, empty, heading, status, table, toast } from "../lib/ui.js";

const SEARCHED_PAGES = 20;
const ENOUGH_MATCHES = 20;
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
    refresh_schedule: "refresh schedule",
    backup_schedule: "snapshot schedule",
    branch_anonymized: "masked branch",
  }),
);

function action({ method, path }) {
  if (method === "RUN") return path;
  if (path === "/session") return method === "POST" ? "Log in" : "Log out";
  if (/\/branches\/[^/]+\/history\//.test(path)) return `Read history (${path.split("/").at(-1)})`;
  // Kinds and IDs alternate in a path, and an action follows the last ID.
  const word = path.split("/").findLast((part, index) => index % 2 && part) ?? method;
  if (word === "api_keys" && method === "DELETE") return "Revoke API key";
  if (word === "anonymize") return "Refresh";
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
  const lists = await Promise.all([false, true].map((recoverable) => getAll("/projects", "projects", { limit: 400, recoverable })));
  const projects = lists.flat().filter(isOwner);
  const [events, place] = [[], h("div")];
  const project = context.query.get("project") ?? (session.is_admin ? null : (projects[0]?.id ?? session.project_id));
  if (!project && !session.is_admin)
    throw Object.assign(new Error("Only the owners of a project see its audit log."), { status: 403 });
  const [person, deed] = ["person", "action"].map((name) => input(name, { type: "search", oninput: draw, onchange: searchOlder }));
  const reach = h("span.muted");
  const older = h(".toolbar", button("Load older", () => load().then(searchOlder), "small"), reach);
  const has = (text, { value }) => text.toLowerCase().includes(value.trim().toLowerCase());
  const people = (one) => [one.user_name, one.key_name, one.path.includes("/api_keys") ? one.subject : ""].join("\n");
  const matching = () => events.filter((one) => has(people(one), person) && has(`${action(one)} ${one.subject ?? ""}`, deed));
  function draw() {
    const why = events.length ? "None matches the filters." : "Changes and reads of passwords appear here.";
    fill(place, matching().length ? table(matching(), COLUMNS) : empty("audit", "No events", why));
    fill(reach, `Searched back to ${dateTime(events.at(-1)?.time)}`);
  }
  async function load() {
    const cursor = events.at(-1)?.id;
    const page = await get("/audit", { project_id: project, cursor });
    if (cursor !== events.at(-1)?.id) return; // a concurrent call has added this page
    events.push(...page.events);
    older.hidden = !page.pagination;
    draw();
  }
  async function searchOlder() {
    try {
      for (let pages = 0; pages < SEARCHED_PAGES && !older.hidden && matching().length < ENOUGH_MATCHES; pages++) await load();
    } catch (error) {
      toast(error);
    }
  }
  await load();
  const onchange = (event) => location.assign(`#/audit?${search({ project: event.target.value })}`);
  const label = ({ id, name, recoverable_until: isDeleted }) => [id, isDeleted ? `${name} (${id}, deleted)` : name];
  const choices = [...(session.is_admin ? [["", "All"]] : []), ...projects.map(label)];
  const filter = choices.length > 1 && field("Project", select("", choices, project, { onchange }));
  return [
    heading("Audit log", "Who did what in the last 90 days. SQL is not recorded."),
    h(".fields", filter, field("Person or key", person), field("Action", deed)),
    h(".card", place, older),
  ];
}
