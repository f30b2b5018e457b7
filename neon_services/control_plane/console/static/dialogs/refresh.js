// Refreshes a masked or schema-only branch, now or on a schedule, and renews the approval that this needs.

import { change } from "../lib/api.js";
import { duration } from "../lib/format.js";
import { ask, confirmLoss, field, select } from "../lib/forms.js";

/** @typedef {import("../lib/context.js").Context} Context */

/** @param {Context} context */
export function refresh(context) {
  const { name } = context.branch;
  const losses = [
    `What was written to ${name} is lost, also roles that only it has. Its sessions end once the new copy is complete.`,
    "Its children keep their old data until you reset them. Its endpoints, passwords and keys stay.",
  ];
  confirmLoss({ title: `Refresh ${name}`, losses, label: "Refresh branch" }, async () => {
    await change("POST", `${context.branchPath}/anonymize`, {});
    await context.done(`Refreshed ${name}`);
  });
}

/** @param {Context} context @param {object[]} rules */
export function approveAgain(context, rules) {
  const losses = [
    `Developers can then read every column that ${context.branch.name} has now and that no rule masks, also new ones.`,
    "To mask a new column, create a masked branch instead, and approve its rules.",
  ];
  confirmLoss({ title: "Approve the rules again", losses, label: "Approve rules" }, async () => {
    await change("PUT", `${context.branchPath}/approved_masking_rules`, { masking_rules: rules });
    await context.done("Approved the rules");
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
