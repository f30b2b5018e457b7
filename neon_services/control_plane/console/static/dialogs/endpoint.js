// Changes to an endpoint.

import { change, get } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { duration } from "../lib/format.js";
import { ask, checkbox, confirmLoss, field, input, requireUnchanged, select } from "../lib/forms.js";

/** @typedef {import("../lib/context.js").Context} Context */

const pathOf = (context, endpoint) => `${context.projectPath}/endpoints/${endpoint.id}`;
const CLOSES = "Its connections are closed, and their open transactions are rolled back.";

const IDLE_TIMES_S = [60, 0, 900, 1800, 3600, 21600, 86400, 604800, -1];

/** In the API, 0 is the default and -1 is never. @param {number} seconds */
export const idleTime = (seconds) =>
  seconds < 0 ? "Never" : `After ${duration(seconds || 300)} idle${seconds ? "" : " (default)"}`;

/** Why the endpoint has no pooler although it is meant to have one. @param {object} endpoint */
export const noPoolerReason = ({ pooler_notice: notice }) => notice?.replace(/^the -pooler name connects directly: /, "");

function parseSettings(text) {
  const lines = text
    .split("\n")
    .map((line) => line.trim())
    .filter((line) => line && !line.startsWith("#"));
  const pairs = lines.map((line) => {
    const found = line.match(/^([\w.]+)\s*=\s*(?:'(.*)'|(.*))$/);
    if (!found) throw new Error(`Write each Postgres setting as name = value, not: ${line}`);
    return [found[1], found[2]?.replaceAll("''", "'") ?? found[3]];
  });
  return Object.fromEntries(pairs);
}

/** @param {Context} context @param {object} endpoint */
export function edit(context, endpoint) {
  const shown = endpoint.has_minimum ? endpoint : { ...endpoint, autoscaling_limit_min_cu: 0 };
  const numeric = (name, attributes) => input(name, { type: "number", required: true, value: shown[name], ...attributes });
  const settings = Object.entries(endpoint.settings.pg_settings)
    .map(([name, value]) => `${name} = '${value.replaceAll("'", "''")}'`)
    .join("\n");
  const idleTimes = [...new Set([...IDLE_TIMES_S, endpoint.suspend_timeout_seconds])].map((time) => [time, idleTime(time)]);
  const fields = [
    h(
      ".fields",
      field(
        "Minimum compute units",
        numeric("autoscaling_limit_min_cu", {
          min: 0,
          step: "any",
          required: false,
          placeholder: "None",
          value: shown.autoscaling_limit_min_cu || "",
        }),
        "Reserved on the host; from 0.25.",
      ),
      field(
        "Maximum compute units",
        numeric("autoscaling_limit_max_cu", { min: 0.25, step: "any" }),
        "A unit is 1 CPU and 4 GiB.",
      ),
    ),
    field(
      "Suspend",
      select("suspend_timeout_seconds", idleTimes, endpoint.suspend_timeout_seconds),
      "A suspended endpoint uses no CPU or memory. The next connection starts it.",
    ),
    field(
      "Postgres settings",
      h("textarea", { name: "settings", rows: 4, placeholder: "work_mem = 16MB" }, settings),
      "Some settings restart the endpoint.",
    ),
    endpoint.pooler_notice
      ? h("small.muted", `Connection pooling is unavailable: ${noPoolerReason(endpoint)}.`)
      : checkbox("pooler_enabled", "Connection pooling", endpoint.pooler_enabled),
    endpoint.type === "read_write" && checkbox("standby", "Standby on another host, for faster failover", endpoint.standby),
    checkbox("keep_sessions", "Keep sessions through suspension, restarts and failover", endpoint.keep_sessions),
    checkbox("disabled", "Disabled: close and refuse all connections", endpoint.disabled),
  ];
  const switches = ["standby", "keep_sessions", "disabled", ...(endpoint.pooler_notice ? [] : ["pooler_enabled"])];
  ask(`Edit ${endpoint.id}`, fields, "Save", async (values) => {
    // The API would raise a maximum that the request does not name.
    if (Number(values.autoscaling_limit_min_cu) > Number(values.autoscaling_limit_max_cu))
      throw new Error("The minimum is above the maximum. Raise the maximum too.");
    const entered = [
      ...["autoscaling_limit_min_cu", "autoscaling_limit_max_cu", "suspend_timeout_seconds"].map((name) => [
        name,
        Number(values[name]),
      ]),
      ...switches.map((name) => [name, name in values]),
    ];
    const changed = Object.fromEntries(entered.filter(([name, value]) => value !== shown[name]));
    if (values.settings !== settings) {
      const present = (await get(pathOf(context, endpoint))).endpoint;
      requireUnchanged("the Postgres settings", endpoint.settings.pg_settings, present.settings.pg_settings);
      changed.settings = { pg_settings: parseSettings(values.settings) };
    }
    await change("PATCH", pathOf(context, endpoint), { endpoint: changed });
    await context.done("Saved the endpoint");
  });
}

/** @param {Context} context @param {"read_write" | "read_only"} type */
export async function add(context, type) {
  const { endpoint } = await change("POST", `${context.projectPath}/endpoints`, {
    endpoint: { branch_id: context.branch.id, type },
  });
  await context.done(`Added ${endpoint.id}`);
}

/** @param {Context} context @param {object} endpoint */
export const start = (context, endpoint) =>
  change("POST", `${pathOf(context, endpoint)}/start`).then(() => context.done("Started the endpoint"));

/** @param {Context} context @param {object} endpoint */
export function suspend(context, endpoint) {
  confirmLoss(
    { title: `Suspend ${endpoint.id}`, losses: [CLOSES, "The next connection starts it again."], label: "Suspend" },
    async () => {
      await change("POST", `${pathOf(context, endpoint)}/suspend`);
      await context.done("Suspended the endpoint");
    },
  );
}

/** @param {Context} context @param {object} endpoint */
export function remove(context, endpoint) {
  const losses = [`Connection strings for ${endpoint.host} stop working, and its settings and log are lost.`, CLOSES];
  confirmLoss(
    { title: `Delete ${endpoint.id}`, losses, more: h("p", "The branch keeps its data."), label: "Delete endpoint" },
    async () => {
      await change("DELETE", pathOf(context, endpoint));
      await context.done("Deleted the endpoint");
    },
  );
}
