import { change, now } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { ask, checkbox, field, input, select } from "../lib/forms.js";
import { isRestricted, mayUse } from "../lib/rights.js";
import { toast } from "../lib/ui.js";
import { maskingRules } from "./masking.js";

const KINDS = [
  ["current", "Current data"],
  ["past", "Data at an earlier time"],
  ["schema", "Schema only"],
  ["masked", "Masked data"],
];
const LIFETIMES_H = [
  [0, "Never"],
  [1, "After 1 hour"],
  [24, "After 1 day"],
  [168, "After 7 days"],
  [720, "After 30 days"],
];

const approvedMasking = () => ({
  element: h("p.muted", "The parent has protected data, so the copy is masked by the rules that an owner has approved."),
  rules: () => [],
});

/** @param {import("../lib/context.js").Context} context */
export function newBranch(context) {
  const parent = select(
    "parent",
    context.branches.map(({ id, name }) => [id, name]),
    context.branch.id,
    { onchange },
  );
  const [kind, details] = [select("kind", KINDS, "current", { onchange }), h(".stack")];
  let masking;
  function onchange() {
    const source = context.ofBranch(parent.value);
    const isClosed = !mayUse(context.project, source.branch);
    if (isClosed) kind.value = "masked";
    kind.disabled = isClosed;
    masking = kind.value === "masked" && (isClosed ? approvedMasking() : maskingRules(source));
    const sharing =
      !isClosed &&
      isRestricted(source.branch) &&
      kind.value !== "schema" &&
      (masking
        ? checkbox("approve", "Approve these rules: developers may make such copies themselves")
        : checkbox("open", "Let developers use this copy of protected data"));
    const time =
      kind.value === "past" &&
      field("Time", input("time", { type: "datetime-local", step: 0.001, required: true }), "In your time zone.");
    fill(details, time, masking.element, sharing);
  }
  onchange();
  const fields = [
    field("Name", input("name", { required: true })),
    h(".fields", field("Parent", parent), field("Delete automatically", select("hours", LIFETIMES_H))),
    field("Contents", kind),
    details,
  ];
  ask("New branch", fields, "Create branch", async ({ name, time, hours, approve, open }) => {
    const branch = { name: name.trim(), parent_id: parent.value };
    if (time) branch.parent_timestamp = new Date(time);
    if (Number(hours)) branch.expires_at = new Date(now() + hours * 3_600_000);
    if (kind.value === "schema") branch.init_source = "schema-only";
    if (open) branch.owners_only = false;
    const rules = masking && masking.rules();
    await createBranch(context, branch, rules);
    if (approve) {
      await change("PUT", `${context.projectPath}/branches/${branch.parent_id}/approved_masking_rules`, { masking_rules: rules });
      toast("Approved the rules");
    }
  });
}

/** Creates it with an endpoint, and opens it. @param {import("../lib/context.js").Context} context @param {object} branch @param {object[]} [rules] */
export async function createBranch(context, branch, rules) {
  const body = { branch, endpoints: [{ type: "read_write" }] };
  const made = rules
    ? await change("POST", `${context.projectPath}/branch_anonymized`, {
        branch_create: body,
        masking_rules: rules,
        start_anonymization: true,
      })
    : await change("POST", `${context.projectPath}/branches`, body);
  await context.done(`Created ${branch.name}`, context.link("branch", { branch: made.branch.id }));
  if (made.operations[0]?.warning) toast(new Error(made.operations[0].warning));
}
