import { change, get, session } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { ask, confirmLoss, field, input, requireUnchanged, select } from "../lib/forms.js";
import { members, ROLES } from "../lib/rights.js";
import { actions, badge, button, empty, heading, table } from "../lib/ui.js";

/** @typedef {import("../lib/context.js").Context} Context */
/** @typedef {{name: string, role: string | null, user_id?: string, group?: string}} Grant */

/** @param {Context} context @param {Grant} grant @param {string | null} [shown] the role that it replaces */
async function save(context, { name, role, user_id, group }, shown) {
  /** @type {{grants: Grant[]}} */
  const { grants } = await get(`${context.projectPath}/grants`);
  const present = grants.find((grant) => (group ? grant.group === group : grant.user_id === user_id))?.role;
  if (present && !shown) throw new Error(`${name} is ${present} already. To give another role, choose "Change" in the list.`);
  requireUnchanged(`the role of ${name}`, shown, present);
  await change("PUT", `${context.projectPath}/grants`, { role, user_id, group });
  await context.done(role ? `${name} is ${role}` : `Removed ${name}`);
}

/** @param {Context} context */
async function addUser(context) {
  const names = new Map((await members()).map(({ member, user }) => [member.id, `${user.name} <${user.email}>`]));
  const fields = [
    field("User", select("user", [...names], "", { required: true }), "A person is listed after the first sign-in."),
    field("Role", select("role", ROLES, "developer")),
  ];
  ask("Add a user", fields, "Add user", (/** @type {any} */ { user, role }) =>
    save(context, { name: names.get(user) ?? user, role, user_id: user }),
  );
}

/** @param {Context} context */
function addGroup(context) {
  const fields = [
    field("Group", input("group", { required: true }), "Exactly as the sign-in provider names it."),
    field("Role", select("role", ROLES, "developer")),
  ];
  ask("Add a group", fields, "Add group", (/** @type {any} */ { group, role }) =>
    save(context, { name: group.trim(), role, group: group.trim() }),
  );
}

/** @param {Context} context @param {Grant} grant */
function edit(context, grant) {
  ask(`Role of ${grant.name}`, field("Role", select("role", ROLES, grant.role ?? "")), "Save", (/** @type {any} */ { role }) =>
    save(context, { ...grant, role }, grant.role),
  );
}

/** @param {Context} context @param {Grant} grant */
function remove(context, grant) {
  const losses = [`${grant.name} loses this role at once, also for personal keys and personal database logins.`];
  const more = h("p", "Other database passwords that were read stay valid until you reset them.");
  confirmLoss({ title: `Remove ${grant.name}`, losses, more, label: "Remove" }, () => save(context, { ...grant, role: null }, grant.role));
}

/** @param {Context} context */
export default async function accessPage(context) {
  const { grants } = await get(`${context.projectPath}/grants`);
  const mayGrant = session.may_delegate;
  /** @type {Record<string, (grant: any) => any>} */
  const columns = {
    Name: (grant) => [h("strong", grant.name), " ", grant.group && badge("group")],
    Role: (grant) => ROLES.find(([role]) => role === grant.role)?.[1],
    Actions: (grant) =>
      mayGrant &&
      actions(
        button("Change", () => edit(context, grant), "small"),
        button("Remove", () => remove(context, grant), "small.bad"),
      ),
  };
  return [
    heading(
      "Access",
      "The highest role of a user and the user's groups counts. Admins own every project.",
      mayGrant && [button("Add a group", () => addGroup(context)), button("Add a user", () => addUser(context), "primary")],
    ),
    h(".card", grants.length ? table(grants, columns) : empty("access", "No roles yet", "Only admins and API keys reach it.")),
  ];
}
