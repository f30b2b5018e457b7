import { change, get, getAll, session } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";
import { ask, checkbox, confirmLoss, field, input, select, showText } from "../lib/forms.js";
import { actions, badge, heading, table, writeButton } from "../lib/ui.js";

function create(context, projects) {
  const fields = [
    field("Name", input("name", { required: true }), "The audit log shows it, so give each person and program a key."),
    field("Scope", select("project", [["", "All projects and the cluster"], ...projects])),
    checkbox("readOnly", "Read-only: no changes, passwords, data or logs"),
  ];
  ask("New API key", fields, "Create key", async ({ name, project, readOnly }) => {
    const { key } = await change("POST", "/api_keys", {
      key_name: name.trim(),
      project_id: project,
      read_only: Boolean(readOnly),
    });
    await context.done(`Created ${name}`);
    showText(`API key ${name}`, key, "Copy it now. It is not shown again.");
  });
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
    Name: (key) => [h("strong", key.name), " ", key.id === session.key_id && badge("this session", "good")],
    Scope: (key) => projects.get(key.project_id) ?? key.project_id ?? "All projects",
    Access: (key) => (key.read_only ? "Read-only" : "Read and write"),
    Created: (key) => dateTime(key.created_at),
    Actions: (key) => actions(writeButton("Revoke", () => revoke(context, key), "small.bad")),
  };
  return [
    heading(
      "API keys",
      "For this console, neonctl and the API.",
      writeButton("New API key", () => create(context, projects), "primary"),
    ),
    h(".card", table(keys, columns)),
  ];
}
