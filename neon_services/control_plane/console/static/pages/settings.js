import { quotaCard } from "../dialogs/quota.js";
import { change, get, session } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, duration } from "../lib/format.js";
import { checkbox, confirmLoss, field, form, input, requireUnchanged } from "../lib/forms.js";
import { isOwner } from "../lib/rights.js";
import { button, card, heading, toast } from "../lib/ui.js";

const HISTORY_DAYS_MAX = 3660;

function remove(context) {
  const { project, branches, endpoints } = context;
  const names =
    branches
      .slice(0, 5)
      .map((branch) => branch.name)
      .join(", ") + (branches.length > 5 ? ", …" : "");
  const losses = [
    `This deletes ${count(branches.length, "branch", "branches")} (${names}) with all data, history and snapshots.`,
    `It stops ${count(endpoints.length, "endpoint")} now.`,
  ];
  confirmLoss(
    {
      title: `Delete ${project.name}`,
      losses,
      more: h("p", "You can recover the project for as long as history is kept, and for at least 7 days."),
      typed: project.name,
      label: "Delete project",
    },
    async () => {
      await context.requireFresh([]);
      const deleted = await change("DELETE", context.projectPath);
      if (deleted.warning) toast(new Error(deleted.warning));
      await context.done(`Deleted ${project.name}`, "#/projects");
    },
  );
}

/** Sends only the fields that differ from `shown`, the project as the form was filled with it. */
async function submit(context, shown, values) {
  const { settings, history_retention_seconds: retention } = (await get(context.projectPath)).project;
  const [ips, logical] = [values.ips.split(/[\s,]+/).filter(Boolean), "logical" in values];
  const entered = { name: values.name.trim(), history_retention_seconds: Math.round(values.days * 86400) };
  const project = { ...Object.fromEntries(Object.entries(entered).filter(([name, value]) => value !== shown[name])), settings: {} };
  const losses = [];
  if (project.history_retention_seconds < retention)
    losses.push(
      `${project.history_retention_seconds ? `History older than ${duration(project.history_retention_seconds)}` : "All history"} is deleted and cannot be restored.`,
    );
  if (ips.join() !== shown.settings.allowed_ips.ips.join()) {
    requireUnchanged("the allowed IP addresses", shown.settings.allowed_ips.ips, settings.allowed_ips.ips);
    project.settings.allowed_ips = { ips };
    losses.push(
      ips.length
        ? `Clients outside ${ips.join(", ")} can no longer connect. That includes the SQL editor.`
        : "Clients can connect from any address.",
    );
  }
  if (logical) {
    project.settings.enable_logical_replication = logical;
    losses.push("Running endpoints restart and close their connections. Logical replication cannot be turned off again.");
  }
  const save = () => change("PATCH", context.projectPath, { project }).then(() => context.done("Saved the settings"));
  return losses.length ? confirmLoss({ title: "Change the settings", losses, label: "Save" }, save) : save();
}

/** @param {import("../lib/context.js").Context} context */
export default function settingsPage(context) {
  const { project } = context;
  const { id, name, settings, history_retention_seconds: retention } = project;
  const logical = checkbox("logical", "Logical replication", settings.enable_logical_replication);
  logical.control.disabled = settings.enable_logical_replication;
  const fields = [
    field("Name", input("name", { required: true, value: name })),
    field(
      "Days of history",
      input("days", { type: "number", min: 0, max: HISTORY_DAYS_MAX, step: "any", required: true, value: retention / 86400 }),
      "How far back you can restore or branch. With 0, only snapshots reach into the past.",
    ),
    field(
      "Allowed IP addresses",
      h("textarea", { name: "ips", rows: 3 }, settings.allowed_ips.ips.join("\n")),
      "One address or network per line. An empty list allows all.",
    ),
    h("div", logical, h("small.muted", "Lets subscribers read changes. Once it is on, it cannot be turned off.")),
  ];
  const guarded = context.branches.find((branch) => branch.protected);
  const obstacle = guarded && ["First unprotect ", h("a", { href: context.link("branch", { branch: guarded.id }) }, guarded.name), "."];
  const deletion = h(
    "div",
    h("span.muted", obstacle ?? "Deletes all branches. You can recover them for at least 7 days."),
    button("Delete project", () => remove(context), "bad", { disabled: Boolean(obstacle) }),
  );
  return [
    heading("Settings", ["Project ", h("code", id), !isOwner(context.project) && " · only owners change them"]),
    h(
      "fieldset.stack",
      { disabled: Boolean(session.locked) || !isOwner(context.project) },
      card(
        "General",
        null,
        form(fields, "Save", (values) => submit(context, project, values)),
      ),
      quotaCard(context),
      card("Delete", null, h(".tasks", deletion)),
    ),
  ];
}
