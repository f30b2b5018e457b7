// Deletes several branches.

import { change } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { confirmLoss, inform } from "../lib/forms.js";
import { table } from "../lib/ui.js";
import { AFTER_DELETION } from "./branch.js";

/** @param {import("../lib/context.js").Context} context @param {Set<string>} ids */
export function removeBranches(context, ids) {
  const child = context.branches.find((branch) => ids.has(branch.parent_id) && !ids.has(branch.id));
  if (child) throw new Error(`A selected branch has the child ${child.name}. Select that too, or deselect its parent.`);
  const byId = new Map(context.branches.map((branch) => [branch.id, branch]));
  /** @param {string} id @returns {number} */
  const depth = (id) => (byId.has(id) ? 1 + depth(byId.get(id).parent_id) : 0);
  // The API refuses to delete a branch that has children.
  const branches = [...ids].sort((a, b) => depth(b) - depth(a)).map((id) => byId.get(id));
  const [amount, progress] = [count(ids.size, "branch", "branches"), h("p.muted", { role: "status" })];
  const losses = [`All databases, history and endpoints of these branches are deleted. ${AFTER_DELETION}`];
  const more = [
    h(
      "ul.names",
      branches.map(({ name }) => h("li", name)),
    ),
    progress,
  ];
  confirmLoss({ title: `Delete ${amount}`, losses, more, typed: `delete ${ids.size}`, label: `Delete ${amount}` }, async () => {
    await context.requireFresh(branches);
    const refused = [];
    for (const [at, { id, name }] of branches.entries()) {
      progress.textContent = `Deleting ${name}, ${at + 1} of ${ids.size}…`;
      try {
        await change("DELETE", `${context.projectPath}/branches/${id}`);
      } catch (error) {
        const { status, message } = /** @type {Error & {status?: number}} */ (error);
        if (status === 401) throw error;
        refused.push({ name, message });
      }
    }
    const link = context.link("branches", { view: "list", branch: ids.has(context.branch.id) ? null : context.branch.id });
    await context.done(`Deleted ${refused.length ? `${ids.size - refused.length} of ` : ""}${amount}`, link);
    /** @type {Record<string, (row: any) => string>} */
    const columns = { Branch: (row) => row.name, Reason: (row) => row.message };
    if (refused.length) inform(`Could not delete ${count(refused.length, "branch", "branches")}`, table(refused, columns));
  });
}
