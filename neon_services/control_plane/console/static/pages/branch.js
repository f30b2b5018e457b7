import * as branches from "../dialogs/branch.js";
import { connect } from "../dialogs/connect.js";
import * as endpoints from "../dialogs/endpoint.js";
import { sourceCard } from "../dialogs/follow.js";
import { newBranch } from "../dialogs/new_branch.js";
import { change, get, session } from "../lib/api.js";
import { endpointState } from "../lib/context.js";
import { h } from "../lib/dom.js";
import { dateTime, duration } from "../lib/format.js";
import { branchBadges } from "../lib/tree.js";
import { actions, button, card, deferred, empty, facts, heading, table, writeButton } from "../lib/ui.js";
import { usage } from "../lib/usage.js";

function endpointsCard(context) {
  const all = context.branchEndpoints;
  const columns = {
    Endpoint: ({ id, type, standby_state: standby }) => [
      h("strong", type === "read_write" ? "Primary" : "Read replica"),
      standby && ` · standby ${standby}`,
      h("small.muted", id),
    ],
    State: endpointState,
    Size: (endpoint) => `${endpoint.autoscaling_limit_max_cu} CU`,
    "Suspends after": ({ suspend_timeout_seconds: seconds }) => (seconds < 0 ? "Never" : duration(seconds || 300)),
    Actions: (endpoint) =>
      actions(
        writeButton("Start", () => endpoints.start(context, endpoint), "small.if-suspended"),
        writeButton("Suspend", () => endpoints.suspend(context, endpoint), "small.if-active"),
        writeButton("Edit", () => endpoints.edit(context, endpoint), "small"),
        writeButton("Delete", () => endpoints.remove(context, endpoint), "small.bad"),
      ),
  };
  const buttons = [
    all[0]?.type !== "read_write" && writeButton("Add endpoint", () => endpoints.add(context, "read_write"), "small.primary"),
    writeButton("Add read replica", () => endpoints.add(context, "read_only"), "small"),
  ];
  return card(
    "Endpoints",
    buttons,
    all.length
      ? table(all, columns)
      : empty("moon", "No endpoint", "The data is safe in storage. Add an endpoint to connect to it."),
  );
}

async function maskedColumns(context) {
  const rules = (await get(`${context.branchPath}/masking_rules`)).masking_rules.filter((rule) => !rule.keep);
  const columns = {
    Column: (rule) => [rule.database_name, rule.schema_name, rule.table_name, rule.column_name].join("."),
    "Replaced by": (rule) => h("code", rule.masking_function ?? rule.masking_value),
  };
  return rules.length ? table(rules, columns) : h("p.padded.muted", "The rules kept every column unmasked.");
}

function manageCard(context) {
  const { branch } = context;
  const task = (label, text, action, obstacle, kind = "") =>
    h(
      "div",
      h("span.muted", obstacle || text),
      button(label, () => action(context), `small.${kind}`, { disabled: Boolean(obstacle) }),
    );
  const makeDefault = () =>
    change("POST", `${context.branchPath}/set_as_default`).then(() => context.done(`${branch.name} is the default branch`));
  const noUpgrade = session.project_id
    ? "An upgrade needs a key for all projects."
    : session.pg_versions.at(-1) <= branch.pg_version && "No newer Postgres version is installed.";
  const noReset = branch.protected
    ? "A protected branch cannot be reset."
    : !branches.resetSources(context).length && "There is no other branch to reset from.";
  const noDeletion = branch.default
    ? "The default branch cannot be deleted."
    : branch.protected && "A protected branch cannot be deleted.";
  const tasks = [
    task("Rename", "Connection strings stay the same.", branches.rename),
    !branch.default && task("Make default", "Clients get it when they name no branch.", makeDefault),
    branch.expires_at &&
      task("Keep", "Cancel the automatic deletion.", () =>
        branches.update(context, { expires_at: null }, `${branch.name} no longer expires`),
      ),
    branch.protected
      ? task("Unprotect", "Allow resets and deletion again.", branches.unprotect)
      : task("Protect", "Prevent resets and deletion.", () =>
          branches.update(context, { protected: true }, `${branch.name} is protected`),
        ),
    task("Upgrade", "Move to a newer Postgres major version.", branches.upgrade, noUpgrade),
    task("Reset", "Replace its data with another branch's.", branches.reset, noReset, "bad"),
    task("Delete branch", "Delete its data, history and endpoints.", branches.remove, noDeletion, "bad"),
  ];
  return card("Manage", null, h(".tasks", tasks));
}

/** @param {import("../lib/context.js").Context} context */
export default function branchPage(context) {
  const { branch } = context;
  const parent = context.branches.find(({ id }) => id === branch.parent_id);
  const details = {
    ID: h("code", branch.id),
    Parent: parent ? h("a", { href: context.link("branch", { branch: parent.id }) }, parent.name) : "None",
    Created: dateTime(branch.created_at),
    Children: String(context.branches.filter((other) => other.parent_id === branch.id).length),
    "Copied from": branch.parent_timestamp && dateTime(branch.parent_timestamp),
    "Last reset or restore": branch.last_reset_at && dateTime(branch.last_reset_at),
    Expires: branch.expires_at && dateTime(branch.expires_at),
  };
  const buttons = [
    writeButton("New branch", () => newBranch(context)),
    writeButton("Connect", () => connect(context), "primary"),
  ];
  return [
    heading([branch.name, branchBadges(branch)], `Postgres ${branch.pg_version}`, buttons),
    usage(branch),
    branch.follows && sourceCard(context),
    endpointsCard(context),
    branch.masked &&
      card(
        "Masked columns",
        null,
        deferred(() => maskedColumns(context)),
      ),
    h(".columns", card("Details", null, facts(details)), !session.read_only && manageCard(context)),
  ];
}
