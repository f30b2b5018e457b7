import { change, session } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";
import { confirmLoss } from "../lib/forms.js";
import { members, ORGANIZATION } from "../lib/rights.js";
import { actions, badge, empty, heading, table, writeButton } from "../lib/ui.js";

/** @typedef {import("../lib/context.js").Context} Context */

/** @param {Context} context @param {any} entry */
function switchRole(context, { member, user }) {
  const role = member.role === "admin" ? "member" : "admin";
  const losses = [
    role === "admin"
      ? `${user.email} can then read and delete every project, and run programs on compute hosts.`
      : `${user.email} keeps only the roles in projects. Keys that belong to nobody stay valid.`,
  ];
  confirmLoss({ title: `Make ${user.email} ${role === "admin" ? "an admin" : "a member"}`, losses, label: "Change role" }, () =>
    change("PATCH", `${ORGANIZATION}/members/${member.id}`, { role }).then(() => context.done(`${user.email} is ${role}`)),
  );
}

/** @param {Context} context @param {any} entry */
function remove(context, { member, user }) {
  const losses = [`${user.email} loses all roles, sessions, personal keys and personal database logins.`];
  const more = h("p", "Disable the account at the provider too, or the next sign-in brings back the roles of its groups.");
  confirmLoss({ title: `Remove ${user.email}`, losses, more, label: "Remove user" }, () =>
    change("DELETE", `${ORGANIZATION}/members/${member.id}`).then(() => context.done(`Removed ${user.email}`)),
  );
}

/** @param {Context} context */
export default async function peoplePage(context) {
  const entries = await members();
  /** @type {Record<string, (entry: any) => any>} */
  const columns = {
    User: ({ member, user }) => [
      h("strong", user.email),
      " ",
      member.id === session.user_id && badge("you", "good"),
      h("small.muted", user.name),
    ],
    Role: ({ member }) => (member.admin_by_group ? "Admin, by a group" : member.role === "admin" ? "Admin" : "Member"),
    Groups: ({ user }) => user.groups.join(", "),
    "Last sign-in": ({ user }) => dateTime(user.signed_in_at),
    Actions: (entry) =>
      session.is_admin &&
      actions(
        !entry.member.admin_by_group &&
          writeButton(entry.member.role === "admin" ? "Make member" : "Make admin", () => switchRole(context, entry), "small"),
        writeButton("Remove", () => remove(context, entry), "small.bad"),
      ),
  };
  const none = "A person appears here after the first sign-in. An operator connects an OIDC provider in the inventory.";
  return [
    heading("People", "Owners give them roles on a project's page Access."),
    h(".card", entries.length ? table(entries, columns) : empty("people", "Nobody has signed in", none)),
  ];
}
