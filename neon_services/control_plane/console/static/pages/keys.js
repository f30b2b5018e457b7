import { change, get, getAll, now, session } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";
import { ask, checkbox, confirmLoss, field, input, select, showText } from "../lib/forms.js";
import { ORGANIZATION, ROLES } from "../lib/rights.js";
import { actions, badge, empty, heading, show, table, writeButton } from "../lib/ui.js";

const LIFETIMES_D = [
  [1, "After 1 day"],
  [30, "After 30 days"],
  [90, "After 90 days"],
  [365, "After 1 year"],
  [0, "Never"],
];

async function branchField(projectId) {
  const query = { limit: 10000, sort_by: "name", sort_order: "asc" };
  const found = await getAll(`/projects/${projectId}/branches`, "branches", query);
  const options = [["", "All that the role allows"], ...found.map(({ id, name }) => [id, `${name} and its descendants`])];
  return field("Branches", select("branch", options), "For a coding agent choose one, and reset that branch's passwords.");
}

function create(context, projects) {
  const scope = select("project", [...projects, ["", "All projects"]], null, { onchange });
  const role = select("role", [...ROLES, ["", session.is_admin ? "Admin: the whole cluster" : "All my rights"]], "developer");
  const branches = h("div");
  function onchange() {
    role.options[ROLES.length].disabled = Boolean(scope.value);
    if (scope.value && !role.value) role.value = "developer";
    show(branches, () => scope.value && branchField(scope.value));
  }
  onchange();
  const fields = [
    field("Name", input("name", { required: true }), "The audit log shows it, so give each program its own key."),
    h(".fields", field("Scope", scope), field("Expires", select("days", LIFETIMES_D, 90))),
    field("Role", role),
    branches,
    session.user_id &&
      (session.is_admin
        ? checkbox("shared", "The key belongs to nobody, and stays valid when I leave")
        : h("small.muted", "The key never has more rights than you have.")),
  ];
  ask("New API key", fields, "Create key", async ({ name, project, role, branch, days, shared }) => {
    const { key } = await change("POST", `${shared ? ORGANIZATION : ""}/api_keys`, {
      key_name: name.trim(),
      project_id: project || null,
      role: role || null,
      branch_id: branch || null,
      expires_at: Number(days) ? new Date(now() + days * 86_400_000) : null,
    });
    await context.done(`Created ${name}`);
    showText(`API key ${name}`, key, "Copy it now. It is not shown again.");
  });
}

function roleOf({ role, read_only, project_id, user_id }) {
  if (read_only) return "read-only";
  return role ?? (user_id ? "its user's" : project_id ? "owner" : badge("admin", "warn"));
}

function revoke(context, { id, name }) {
  const losses = [
    `Programs that use ${name} lose access, and its console sessions end. This cannot be undone.`,
    id === session.key_id && "You are logged in with this key.",
  ];
  const more = h("p", "Database passwords that it has read stay valid until you reset them.");
  confirmLoss({ title: `Revoke ${name}`, losses, more, label: "Revoke key" }, () =>
    change("DELETE", `/api_keys/${id}`).then(() => context.done(`Revoked ${name}`)),
  );
}

/** @param {import("../lib/context.js").Context} context */
export default async function keysPage(context) {
  const [keys, all] = await Promise.all([get("/api_keys"), getAll("/projects", "projects", { limit: 400 })]);
  const projects = new Map(all.map(({ id, name }) => [id, name]));
  const columns = {
    Name: (key) => [
      h("strong", key.name),
      " ",
      key.id === session.key_id && badge("this session", "good"),
      key.user_id && h("small.muted", `personal key of ${key.created_by.name}`),
    ],
    Scope: (key) => [projects.get(key.project_id) ?? key.project_id ?? "All projects", h("small.muted", key.branch_name ?? key.branch_id)],
    Role: roleOf,
    Expires: ({ expires_at: time }) => (!time ? "Never" : Date.parse(time) > now() ? dateTime(time) : badge("expired", "warn")),
    "Last used": (key) => (key.last_used_at ? dateTime(key.last_used_at) : "Not recorded"),
    Actions: (key) => actions(writeButton("Revoke", () => revoke(context, key), "small.bad")),
  };
  return [
    heading(
      "API keys",
      "For CI, coding agents and other programs. Give each the narrowest key that does its job.",
      session.may_delegate && writeButton("New API key", () => create(context, projects), "primary"),
    ),
    h(".card", keys.length ? table(keys, columns) : empty("keys", "No keys", "You need none for the console or for neonctl.")),
  ];
}
