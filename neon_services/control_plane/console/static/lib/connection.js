// The choice of endpoint, database and role for pages that run SQL.

import { get, segment } from "./api.js";
import { endpointName } from "./context.js";
import { h } from "./dom.js";
import { ask, field, input, select } from "./forms.js";
import { button, empty, loading, show } from "./ui.js";

/** @typedef {import("./context.js").Context} Context */

/** Also escapes what would end a quoted string in a shell. @param {string} text */
export const uriPart = (text) => encodeURIComponent(text).replace(/[!'()*]/g, (mark) => `%${mark.charCodeAt(0).toString(16)}`);

/** A select of the branch's endpoints, hidden when there is no choice. @param {Context} context @param {() => void} onchange */
export function endpointPicker(context, onchange) {
  const options = context.branchEndpoints.map((endpoint) => [endpoint.id, endpointName(endpoint)]);
  const memory = `endpoint ${context.branch.id}`;
  const chosen = context.query.get("endpoint") ?? sessionStorage.getItem(memory);
  // SQL that was meant for a replica must not fall back to the primary.
  if (chosen && !options.some(([id]) => id === chosen)) options.push([chosen, `${chosen} (deleted)`]);
  function remember() {
    sessionStorage.setItem(memory, control.value);
    onchange();
  }
  const control = select("endpoint", options, chosen, { onchange: remember });
  return { control, field: options.length > 1 && field("Endpoint", control) };
}

/** @param {Context} context */
export const disabledNotice = (context) =>
  empty("lock", "The endpoint is disabled", "Edit it to enable it.", h("a.button", { href: context.link("branch") }, "Branch overview"));

function askPassword(role) {
  return new Promise((resolve, reject) => {
    const control = field(
      "Password",
      input("password", { type: "password", required: true }),
      "The API does not know it, for example because SQL has set it.",
    );
    const dialog = ask(`Log in as ${role}`, control, "Continue", ({ password }) => resolve(password));
    dialog.addEventListener("close", () =>
      reject(new Error(`The role ${role} needs its password. Enter it, or reset it under Roles & databases.`)),
    );
  });
}

export class Connection {
  onchange = () => {};
  #typedPassword;

  /** @param {Context} context */
  static async open(context) {
    const [{ databases }, { roles }] = await Promise.all([
      get(`${context.branchPath}/databases`),
      get(`${context.branchPath}/roles`),
    ]);
    return new Connection(
      context,
      databases,
      roles.filter((role) => role.authentication_method === "password").map((role) => role.name),
    );
  }

  constructor(context, databases, roles) {
    if (!roles.length) throw new Error("This branch has no role that can log in. Create one under Roles & databases.");
    const memory = `login ${context.branch.id}`;
    const [lastDatabase, lastRole] = JSON.parse(sessionStorage.getItem(memory) ?? "[]");
    const onchange = () => {
      this.#typedPassword = undefined;
      sessionStorage.setItem(memory, JSON.stringify([this.database.value, this.role.value]));
      this.onchange();
    };
    const endpoints = endpointPicker(context, onchange);
    this.context = context;
    this.endpoint = endpoints.control;
    const [names, linked] = [[...databases.map((database) => database.name), "postgres"], context.query.get("database")];
    // A link to a table must not open the table of that name in another database.
    if (linked && !names.includes(linked)) names.push([linked, `${linked} (not found)`]);
    const ownerOf = () => databases.find((database) => database.name === this.database.value)?.owner_name;
    // The role follows the database's owner, unless the user has chosen another one.
    const followOwner = () => {
      if (this.role.value === owner && roles.includes(ownerOf())) this.role.value = owner = ownerOf();
      onchange();
    };
    this.database = select("database", names, linked ?? lastDatabase, { onchange: followOwner });
    let owner = ownerOf();
    this.role = select("role", roles, roles.includes(lastRole) ? lastRole : owner, { onchange });
    this.fields = [endpoints.field, field("Database", this.database), field("Role", this.role)];
  }

  get login() {
    return { database_name: this.database.value, role_name: this.role.value };
  }

  /** Asks the API each time, so that a revoked key stops working in an open page too. */
  async #knownPassword() {
    try {
      return (await get(`${this.context.branchPath}/roles/${segment(this.role.value)}/reveal_password`)).password;
    } catch (error) {
      if (error.status !== 412) throw error;
      return this.#typedPassword;
    }
  }

  async password() {
    return (await this.#knownPassword()) ?? (this.#typedPassword = await askPassword(this.role.value));
  }

  /** Whether use() works without a question to the user. */
  async knowsPassword() {
    return (await this.#knownPassword()) !== undefined;
  }

  /** The chosen endpoint as it is now. Asking neither starts it nor counts as use. */
  async readEndpoint() {
    const { endpoint } = await get(`${this.context.projectPath}/endpoints/${this.endpoint.value}`);
    if (endpoint.host_unreachable) throw new Error("The endpoint's compute host does not answer.");
    return endpoint;
  }

  /** Calls `work` with a connection string, for the present or for a past time. @param {(uri: string) => Promise<any>} work @param {number} [time] */
  async use(work, time) {
    const { branch, project } = this.context;
    const options = time ? `?options=${uriPart(`neon_timestamp:${new Date(time).toISOString()}`)}` : "";
    const target = `${time ? branch.id : this.endpoint.value}.${project.proxy_host}/${uriPart(this.database.value)}${options}`;
    try {
      return await work(`postgresql://${uriPart(this.role.value)}:${uriPart(await this.password())}@${target}`);
    } catch (error) {
      if (error.code === "28P01") this.#typedPassword = undefined;
      throw error;
    }
  }

  /** Content that needs SQL. A suspended endpoint starts only when the user asks. @param {string} what @param {() => Promise} make */
  whenRunning(what, make) {
    const place = h("div");
    const start = button("Start endpoint", () => show(place, make, loading("Starting the endpoint…")), "primary");
    this.onchange = () =>
      show(place, async () => {
        const endpoint = await this.readEndpoint();
        if (endpoint.disabled) return h(".card", disabledNotice(this.context));
        return endpoint.current_state === "active"
          ? make()
          : h(".card", empty("moon", "The endpoint is suspended", `Start it to read ${what}.`, start));
      });
    this.onchange();
    return place;
  }
}
