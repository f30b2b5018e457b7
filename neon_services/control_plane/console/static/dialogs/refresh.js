// Refreshes a masked or schema-only branch, now or on a schedule, and renews the approval that this needs.

import { change, get } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { duration } from "../lib/format.js";
import { ask, confirmLoss, field, requireUnchanged, select } from "../lib/forms.js";
import { mayUse } from "../lib/rights.js";
import { button } from "../lib/ui.js";
import { maskingRules } from "./masking.js";

/** @typedef {import("../lib/context.js").Context} Context */

/** @param {Context} context */
export function refresh(context) {
  const { name } = context.branch;
  const losses = [
    `What was written to ${name} is lost, also roles that only it has. Its sessions end once the new copy is complete.`,
    "Its children keep their old data until you reset them. Its endpoints, passwords and keys stay.",
  ];
  const source = context.ofBranch(context.branch.refreshes_from);
  /** @type {{element: HTMLElement, rules: () => object[]} | undefined} */
  let masking;
  const review = button("Review the rules", async () => {
    masking = maskingRules(source, (await get(`${context.branchPath}/masking_rules`)).masking_rules);
    review.replaceWith(masking.element);
  });
  const more = context.branch.masked && [
    h("p.muted", "If the source has gained or lost a column, the refresh needs new rules."),
    source.branch && mayUse(context.project, source.branch) ? h("div", review) : h("p.muted", "Only an owner can give them."),
  ];
  confirmLoss({ title: `Refresh ${name}`, losses, more, label: "Refresh branch" }, async () => {
    await context.requireFresh();
    await change("POST", `${context.branchPath}/anonymize`, { masking_rules: masking?.rules() });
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
    const path = `${context.branchPath}/approved_masking_rules`;
    requireUnchanged("the approved rules", rules, (await get(path)).masking_rules);
    await change("PUT", path, { masking_rules: rules });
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
