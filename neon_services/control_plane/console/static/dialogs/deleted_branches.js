// The deleted branches that can still be recovered.

import { change } from "../lib/api.js";
import { dateTime } from "../lib/format.js";
import { ask, confirmLoss, field, input } from "../lib/forms.js";
import { mayUse } from "../lib/rights.js";
import { actions, card, table, warning, writeButton } from "../lib/ui.js";

/** @typedef {import("../lib/context.js").Context} Context */

/** @param {Context} context @param {any} branch */
function recover(context, { id, name, parent_id: parentId }) {
  const parent = context.deletedBranches.find((other) => other.id === parentId);
  const orphaned = parent && warning(`Its parent ${parent.name} is deleted too. Recover that first, or ${name} has no parent from now on.`);
  const control = field("Name", input("name", { required: true, value: name }), "Its connection strings work again.");
  ask(`Recover ${name}`, [orphaned, control], "Recover", async (/** @type {any} */ values) => {
    await change("POST", `${context.projectPath}/branches/${id}/recover`, { name: values.name.trim() });
    await context.done(`Recovered ${name}`);
  });
}

/** @param {Context} context @param {any} branch */
function purge(context, branch) {
  const { id, name } = branch;
  const losses = [`The data of ${name} is deleted now. This cannot be undone.`];
  confirmLoss({ title: `Delete ${name} permanently`, losses, label: "Delete permanently" }, async () => {
    await context.requireFresh([branch]); // the request would also delete a branch that someone has recovered
    await change("DELETE", `${context.projectPath}/branches/${id}?hard_delete=true`);
    await context.done(`Deleted ${name} permanently`);
  });
}

/** @param {Context} context */
export function deletedBranches(context) {
  /** @type {Record<string, (branch: any) => any>} */
  const columns = {
    "Deleted branch": (branch) => branch.name,
    Deleted: ({ recovery }) => [dateTime(recovery.deleted_at), recovery.deletion_method === "ttl" && ", by its expiry"],
    "Recoverable until": ({ recovery }) => dateTime(recovery.recoverable_until),
    Actions: (branch) =>
      mayUse(context.project, branch) &&
      actions(
        writeButton("Recover", () => recover(context, branch), "small"),
        writeButton("Delete permanently", () => purge(context, branch), "small.bad"),
      ),
  };
  return context.deletedBranches.length > 0 && card("Recently deleted", null, table(context.deletedBranches, columns));
}
