import * as branches from "../dialogs/branch.js";
import { connect } from "../dialogs/connect.js";
import * as endpoints from "../dialogs/endpoint.js";
import { sourceCard } from "../dialogs/follow.js";
import { newBranch } from "../dialogs/new_branch.js";
import { quotaWarning } from "../dialogs/quota.js";
import { approveAgain, refresh, scheduleRefresh } from "../dialogs/refresh.js";
import { change, get, session } from "../lib/api.js";
import { endpointState } from "../lib/context.js";
import { h } from "../lib/dom.js";
import { bytes, count, dateTime, duration } from "../lib/format.js";
import { isOwner, isRestricted } from "../lib/rights.js";
import { branchBadges } from "../lib/tree.js";
import { actions, button, card, deferred, empty, facts, heading, status, table, warning, writeButton } from "../lib/ui.js";
import { usage } from "../lib/usage.js";

const AWAKE = {
  transaction: "a query or open transaction",
  replication: "replication",
  subscription: "a subscription",
  autovacuum: "autovacuum",
  advisory_lock: "an advisory lock",
  listen: "a session that listens",
  temporary_objects: "a temporary table",
  held_cursor: "a held cursor",
  settings: "a session's settings",
  prepared_statements: "a prepared statement",
  library: "an extension's state in a session",
  random_seed: "a session's random seed",
  cron_jobs: "pg_cron jobs",
  partition_maintenance: "pg_partman's maintenance",
  unlogged_tables: "large unlogged tables",
};
const STANDBY = { active: "standby running", idle: "standby not running", unplaced: "no host for its standby" };

function endpointsCard(context) {
  const all = context.branchEndpoints;
  const columns = {
    Endpoint: ({ id, type, standby_state: standby }) => [
      h("strong", type === "read_write" ? "Primary" : "Read replica"),
      standby && ` · ${STANDBY[standby] ?? `standby ${standby}`}`,
      h("small.muted", id),
    ],
    State: (endpoint) => [
      endpointState(endpoint),
      endpoint.problem && h("small.bad.toned", endpoint.problem),
      endpoint.kept_awake_by && h("small.muted", `Kept awake by ${endpoint.kept_awake_by.map((reason) => AWAKE[reason] ?? reason).join(", ")}`),
    ],
    "Size limit": ({ autoscaling_limit_max_cu: units }) => [
      count(units, "compute unit"),
      h("small.muted", `${units} CPU · ${bytes(units * 2 ** 32)}`),
    ],
    Suspends: ({ suspend_timeout_seconds: seconds }) => endpoints.idleTime(seconds),
    Pooling: ({ pooler_enabled: isOn, pooler_notice: notice }) =>
      notice ? status("Unavailable", "warn") : isOn ? "On" : "Off",
    Actions: (endpoint) =>
      actions(
        !endpoint.disabled && writeButton("Start", () => endpoints.start(context, endpoint), "small.if-suspended"),
        writeButton("Suspend", () => endpoints.suspend(context, endpoint), "small.if-active"),
        writeButton("Edit", () => endpoints.edit(context, endpoint), "small"),
        writeButton("Delete", () => endpoints.remove(context, endpoint), "small.bad"),
      ),
  };
  const noPooler = [...new Set(all.map(endpoints.noPoolerReason))].filter(Boolean).join("; ");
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
    noPooler && h("small.footnote.muted", `No pooling, so the -pooler host name connects directly: ${noPooler}.`),
  );
}

async function approvedRules(context) {
  const path = `${context.branchPath}/approved_masking_rules`;
  const rules = (await get(path)).masking_rules;
  if (!rules) return h("p.padded.muted", "None. An owner approves rules while creating a masked branch of this one.");
  const withdraw = () => change("PUT", path, { masking_rules: null }).then(() => context.done("Withdrew the approval"));
  const scope = h("small.footnote.muted", "A * stands for the columns that existed at the approval. Later ones need a new approval.");
  const hasWildcard = rules.some((rule) => rule.keep && Object.values(rule).includes("*"));
  const again = hasWildcard && button("Approve again", () => approveAgain(context, rules), "small");
  const buttons = h(".toolbar", again, button("Withdraw approval", withdraw, "small.bad"));
  return [maskedColumns(rules), hasWildcard && scope, !session.locked && buttons];
}

function maskedColumns(all) {
  const rules = all.toSorted((a, b) => Boolean(a.keep) - Boolean(b.keep));
  const columns = {
    Column: (rule) => [rule.database_name, rule.schema_name, rule.table_name, rule.column_name].join("."),
    "Replaced by": (rule) =>
      rule.keep ? status("Copied unmasked", "warn") : h("code", rule.masking_function ?? rule.masking_value),
  };
  return table(rules, columns);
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
  const noUpgrade = !session.is_admin
    ? "Only an admin can upgrade."
    : session.pg_versions.at(-1) <= branch.pg_version && "No newer Postgres version is installed.";
  const noReset = branch.protected
    ? "A protected branch cannot be reset."
    : !branches.resetSources(context).length && "There is no other branch to reset from.";
  const children = context.branches.filter((other) => other.parent_id === branch.id).map(({ name }) => name);
  const noDeletion = branches.deletionObstacle(branch) || (children.length > 0 && `First delete its children: ${children.join(", ")}.`);
  const noExpiry =
    (branch.default && "The default branch cannot expire.") ||
    (branch.protected && "A protected branch cannot expire.") ||
    (children.length > 0 && "A branch with children cannot get an expiry.");
  const mustKeep = branch.expires_at && "Cancel its expiry first, with Keep.";
  const noOwner = !isOwner(context.project) && "Only an owner can do this.";
  const close = () => branches.update(context, { owners_only: true }, `Only owners can use ${branch.name}`);
  const tasks = [
    task("Rename", "Connection strings stay the same.", branches.rename),
    !branch.default &&
      task(
        "Make default",
        "The API and neonctl use it when no branch is named. pg_cron's jobs and foreign servers move to it, but no connection string.",
        makeDefault,
        noOwner || mustKeep,
      ),
    task(
      branch.expires_at ? "Change expiry" : "Set expiry",
      "Delete it automatically at a chosen time.",
      branches.setExpiry,
      noExpiry,
    ),
    branch.expires_at &&
      task("Keep", "Cancel the automatic deletion.", () =>
        branches.update(context, { expires_at: null }, `${branch.name} no longer expires`),
      ),
    branch.protected
      ? task("Unprotect", "Allow resets and deletion again.", branches.unprotect)
      : task(
          "Protect",
          "Keep developers out, and prevent its deletion and resets from other branches. SQL can still change its data.",
          () => branches.update(context, { protected: true }, `${branch.name} is protected`),
          noOwner || mustKeep,
        ),
    !branch.protected &&
      (branch.owners_only
        ? task("Open to developers", "It has the data of a protected branch, so only owners can use it.", branches.open)
        : task("Owners only", "Keep developers out. Reset the passwords that they know, too.", close, noOwner)),
    branch.refreshes_from && [
      task("Refresh", "Copy its source again.", refresh, null, "bad"),
      task("Schedule refreshes", "Refresh it automatically.", scheduleRefresh),
    ],
    task("Upgrade", "Move to a newer Postgres major version.", branches.upgrade, noUpgrade),
    task("Reset", "Replace its data with another branch's.", branches.reset, noReset, "bad"),
    task("Delete branch", "Delete its data, history and endpoints.", branches.remove, noDeletion, "bad"),
  ];
  return card("Manage", null, h(".tasks", tasks));
}

/** @param {import("../lib/context.js").Context} context */
export default function branchPage(context) {
  const { branch } = context;
  const [parent, source] = [branch.parent_id, branch.refreshes_from].map((wanted) => {
    const other = context.branches.find(({ id }) => id === wanted);
    return other && h("a", { href: context.link("branch", { branch: other.id }) }, other.name);
  });
  const details = {
    ID: h("code", branch.id),
    Parent: parent ?? "None",
    "Copied from": source,
    Created: dateTime(branch.created_at),
    "Created by": branch.created_by?.name,
    Children: String(context.branches.filter((other) => other.parent_id === branch.id).length),
    "Has the data of": branch.parent_timestamp && dateTime(branch.parent_timestamp),
    "Last reset or restore": branch.last_reset_at && dateTime(branch.last_reset_at),
    "Refresh interval": branch.refresh_interval_seconds && duration(branch.refresh_interval_seconds),
    Expires: branch.expires_at && dateTime(branch.expires_at),
  };
  const buttons = [
    !session.read_only && context.project.caller_role !== "viewer" && button("New branch", () => newBranch(context)),
    writeButton("Connect", () => connect(context), "primary"),
  ];
  return [
    heading([branch.name, branchBadges(branch)], `Postgres ${branch.pg_version}`, buttons),
    branch.lost_objects > 0 &&
      warning(
        `${count(branch.lost_objects, "stored object")} of this branch could not be found or repaired. Reads may fail: tell the operator.`,
      ),
    branch.refresh_error && warning(`The last refresh failed, so the data is older: ${branch.refresh_error}`),
    quotaWarning(context.project),
    branch.logical_size >= (context.project.branch_logical_size_limit_bytes || Infinity) &&
      warning("This branch has reached its size quota. You can read and shrink it, and statements that need space fail."),
    usage(branch),
    branch.follows && sourceCard(context),
    endpointsCard(context),
    branch.masked &&
      card(
        "Masked columns",
        null,
        deferred(async () => maskedColumns((await get(`${context.branchPath}/masking_rules`)).masking_rules)),
      ),
    isRestricted(branch) &&
      card(
        "Masking rules for developers' copies",
        null,
        deferred(() => approvedRules(context)),
      ),
    h(".columns", card("Details", null, facts(details)), !session.locked && manageCard(context)),
  ];
}
