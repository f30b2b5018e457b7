import { change, get, segment } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { ask, confirmLoss, field, input, select, showText } from "../lib/forms.js";
import { actions, card, empty, heading, table, writeButton } from "../lib/ui.js";

const nameField = () => field("Name", input("name", { required: true }));

function rolesCard(context, roles, databases) {
  const path = (name) => `${context.branchPath}/roles/${segment(name)}`;
  async function showPassword({ role }, message) {
    await context.done(message);
    showText(`Password of ${role.name}`, role.password, "Connect shows it again, in a connection string.");
  }
  function create() {
    const note = h("p.muted", "It can read and write all data of the branch. For a role with fewer rights, use CREATE ROLE.");
    ask("New role", [nameField(), note], "Create role", async ({ name }) => {
      await showPassword(
        await change("POST", `${context.branchPath}/roles`, { role: { name: name.trim() } }),
        `Created ${name}`,
      );
    });
  }
  function reset({ name }) {
    const losses = [`Applications that use the present password of ${name} on ${context.branch.name} can no longer log in.`];
    confirmLoss({ title: `Reset the password of ${name}`, losses, label: "Reset password" }, async () => {
      await showPassword(await change("POST", `${path(name)}/reset_password`), "Reset the password");
    });
  }
  const owned = (name) => databases.flatMap((database) => (database.owner_name === name ? database.name : [])).join(", ");
  function remove({ name }) {
    if (owned(name)) throw new Error(`${name} owns ${owned(name)}. First choose Change owner under Databases.`);
    const losses = [
      `${name} loses its sessions, password and grants on ${context.branch.name}.`,
      "Its objects go to the owners of their databases.",
    ];
    confirmLoss({ title: `Delete ${name}`, losses, label: "Delete role" }, () =>
      change("DELETE", path(name)).then(() => context.done(`Deleted ${name}`)),
    );
  }
  const canLogIn = (role) => role.authentication_method === "password";
  const columns = {
    Name: (role) => h("strong", role.name),
    Login: (role) => (canLogIn(role) ? "Password" : "None"),
    Owns: (role) => owned(role.name),
    Actions: (role) =>
      actions(
        canLogIn(role) && writeButton("Reset password", () => reset(role), "small"),
        writeButton("Delete", () => remove(role), "small.bad"),
      ),
  };
  return card(
    "Roles",
    writeButton("New role", create, "small"),
    roles.length ? table(roles, columns) : empty("roles", "No roles", "Create one to log in."),
  );
}

function databasesCard(context, roles, databases) {
  const path = `${context.branchPath}/databases`;
  const ownerField = (chosen) => field("Owner", select("owner", roles.map((role) => role.name), chosen, { required: true }));
  function changeOwner({ name, owner_name: present }) {
    ask(`Owner of ${name}`, ownerField(present), "Change owner", async ({ owner }) => {
      await change("PATCH", `${path}/${segment(name)}`, { database: { owner_name: owner } });
      await context.done(`${owner} owns ${name}`);
    });
  }
  function create() {
    ask("New database", [nameField(), ownerField(databases[0]?.owner_name)], "Create database", async ({ name, owner }) => {
      await change("POST", path, { database: { name: name.trim(), owner_name: owner } });
      await context.done(`Created ${name}`);
    });
  }
  function remove({ name }) {
    const losses = [
      `All tables and data of ${name} on ${context.branch.name} are deleted, and its sessions end.`,
      "Only a restore of the branch brings them back.",
    ];
    confirmLoss({ title: `Delete ${name}`, losses, typed: name, label: "Delete database" }, async () => {
      await context.requireFresh();
      await change("DELETE", `${path}/${segment(name)}`);
      await context.done(`Deleted ${name}`);
    });
  }
  const columns = {
    Name: (database) => h("strong", database.name),
    Owner: (database) => database.owner_name,
    Actions: (database) =>
      actions(
        writeButton("Change owner", () => changeOwner(database), "small"),
        writeButton("Delete", () => remove(database), "small.bad"),
      ),
  };
  return card(
    "Databases",
    writeButton("New database", create, "small"),
    databases.length ? table(databases, columns) : empty("projects", "No databases", "Create one for your tables."),
  );
}

/** @param {import("../lib/context.js").Context} context */
export default async function rolesPage(context) {
  const [{ roles }, { databases }] = await Promise.all([
    get(`${context.branchPath}/roles`),
    get(`${context.branchPath}/databases`),
  ]);
  return [
    heading("Roles & databases", `Changes apply to ${context.branch.name} only.`),
    rolesCard(context, roles, databases),
    databasesCard(context, roles, databases),
  ];
}
