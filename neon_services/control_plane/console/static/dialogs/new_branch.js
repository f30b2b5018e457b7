import { change, now } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { ask, field, input, select } from "../lib/forms.js";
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

/** @param {import("../lib/context.js").Context} context */
export function newBranch(context) {
  const parent = select(
    "parent",
    context.branches.map(({ id, name }) => [id, name]),
    context.branch.id,
    { onchange },
  );
  const [kind, details] = [select("kind", KINDS, "current", { onchange }), h("div")];
  let masking;
  function onchange() {
    masking = kind.value === "masked" && maskingRules(context.ofBranch(parent.value));
    const time =
      kind.value === "past" &&
      field("Time", input("time", { type: "datetime-local", step: 0.001, required: true }), "In your time zone.");
    fill(details, time, masking.element);
  }
  const fields = [
    field("Name", input("name", { required: true })),
    h(".fields", field("Parent", parent), field("Delete automatically", select("hours", LIFETIMES_H))),
    field("Contents", kind),
    details,
  ];
  ask("New branch", fields, "Create branch", async ({ name, time, hours }) => {
    const branch = { name: name.trim(), parent_id: parent.value };
    if (time) branch.parent_timestamp = new Date(time);
    if (Number(hours)) branch.expires_at = new Date(now() + hours * 3_600_000);
    if (kind.value === "schema") branch.init_source = "schema-only";
    await createBranch(context, branch, masking && masking.rules());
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
