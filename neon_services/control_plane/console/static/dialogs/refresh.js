// Refreshes a masked or schema-only branch, now or on a schedule.

import { change } from "../lib/api.js";
import { duration } from "../lib/format.js";
import { ask, confirmLoss, field, select } from "../lib/forms.js";

/** @typedef {import("../lib/context.js").Context} Context */

/** @param {Context} context */
export function refresh(context) {
  const { name } = context.branch;
  const losses = [
    `What was written to ${name} is lost, and its sessions end once the new copy is complete.`,
    "Its children keep their old data until you reset them. Connection strings and keys stay valid.",
  ];
  confirmLoss({ title: `Refresh ${name}`, losses, label: "Refresh branch" }, async () => {
    await change("POST", `${context.branchPath}/anonymize`, {});
    await context.done(`Refreshed ${name}`);
  });
}

/** @param {Context} context */
export function scheduleRefresh(context) {
  const present = context.branch.refresh_interval_seconds ?? 0;
  const options = [...new Set([0, 86400, 7 * 86400, present])].map((seconds) => [seconds, seconds ? duration(seconds) : "Never"]);
  const interval = field("Interval", select("seconds", options, present), "Each refresh discards what was written to the branch.");
  ask("Schedule refreshes", interval, "Save schedule", async (/** @type {Record<string, any>} */ { seconds }) => {
    await change("PUT", `${context.branchPath}/refresh_schedule`, { interval_seconds: Number(seconds) || null });
    await context.done("Saved the schedule");
  });
}
