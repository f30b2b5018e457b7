// What a page knows: the project and branch of its address. Loading it starts no endpoint.

import { get, getAll, search, segment, session } from "./api.js";
import { fill, h } from "./dom.js";
import { requireUnchanged } from "./forms.js";
import { status, toast } from "./ui.js";

const STATES = {
  active: ["Active", "good"],
  idle: ["Suspended", ""],
  disabled: ["Disabled", "warn"],
  unknown: ["Unknown", "warn"],
};

export class Context {
  /** @type {any} */ project;
  /** @type {any} */ branch;
  /** @type {any[]} */ branches;
  /** @type {any[]} */ deletedBranches;
  /** @param {string} hash @param {AbortSignal} signal aborts when the page is left @param {() => Promise<void>} render */
  constructor(hash, signal, render) {
    const [path, query] = hash.split("?");
    const [, first, projectId, page] = path.split("/");
    this.projectId = first === "projects" && projectId;
    this.page = this.projectId ? page || "branches" : first || "projects";
    this.query = new URLSearchParams(query);
    this.signal = signal;
    this.render = render;
  }

  async load() {
    if (!this.projectId) return;
    this.projectPath = `/projects/${segment(this.projectId)}`;
    [{ project: this.project }, this.branches, { endpoints: this.endpoints }] = await Promise.all([
      get(this.projectPath),
      getAll(`${this.projectPath}/branches`, "branches", {
        limit: 10000,
        sort_order: "asc",
        include_deleted: this.page === "branches",
      }),
      get(`${this.projectPath}/endpoints`),
    ]);
    this.deletedBranches = this.branches.filter((branch) => branch.recovery);
    this.branches = this.branches.filter((branch) => !branch.recovery);
    const wanted = this.query.get("branch") ?? session.branch_id;
    this.branch = this.branches.find((branch) => (wanted ? branch.id === wanted : branch.default));
    // Falling back to the default branch would run a user's SQL on production.
    if (!this.branch)
      throw Object.assign(new Error(`The branch ${wanted} does not exist. It may have been deleted.`), { status: 404 });
  }

  get branchPath() {
    return `${this.projectPath}/branches/${this.branch.id}`;
  }

  /** The same context for another branch. @param {string} id */
  ofBranch(id) {
    return Object.assign(Object.create(this), { branch: this.branches.find((branch) => branch.id === id) });
  }

  /** The branch's endpoints, the read-write one first. */
  get branchEndpoints() {
    return this.endpoints.filter((endpoint) => endpoint.branch_id === this.branch.id);
  }

  /** @param {string} page */
  link(page, query = {}) {
    return `#${this.projectPath}/${page}?${search({ branch: this.branch?.id, ...query })}`;
  }

  /** Puts choices into the address without loading the page again; an empty value removes one. @param {object} values */
  remember(values, how = "replaceState") {
    if (this.signal.aborted) return;
    this.query = search({ ...Object.fromEntries(this.query), ...values });
    history[how](null, "", this.link(this.page, Object.fromEntries(this.query)));
  }

  /** Reports a change and shows its result, unless the user has gone elsewhere. @param {string} message @param {string} [link] */
  async done(message, link) {
    toast(message);
    if (this.signal.aborted) return;
    if (link) history.pushState(null, "", link);
    await this.render();
  }

  /** Throws unless the project and these branches still have the names and the state that the user has confirmed. @param {any[]} branches */
  async requireFresh(branches = [this.branch]) {
    const present = Object.create(this);
    await present.load();
    const byId = new Map([...present.branches, ...present.deletedBranches].map((branch) => [branch.id, branch]));
    /** @param {any} branch */
    const facts = (branch) => [branch?.name, branch?.default, branch?.last_reset_at, branch?.recovery?.deleted_at];
    requireUnchanged("the project's name", this.project.name, present.project.name);
    for (const branch of branches) requireUnchanged(`the branch ${branch.name}`, facts(branch), facts(byId.get(branch.id)));
  }

  /** Updates every endpointState() on the page. */
  async refreshStates() {
    const endpoints = await get(`${this.projectPath}/endpoints`).then(
      (answer) => answer.endpoints,
      () => this.endpoints.map((endpoint) => ({ ...endpoint, current_state: "unknown" })),
    );
    const byId = new Map(endpoints.map((endpoint) => [endpoint.id, endpoint]));
    this.endpoints = endpoints;
    for (const element of document.querySelectorAll("[data-endpoint]")) {
      if (byId.has(element.dataset.endpoint)) showState(element, byId.get(element.dataset.endpoint));
    }
  }
}

function showState(element, endpoint) {
  const state = endpoint.host_unreachable ? "unknown" : endpoint.disabled ? "disabled" : endpoint.current_state;
  if (element.dataset.state !== state) fill(element, status(...(STATES[state] ?? STATES.unknown))).dataset.state = state;
  return element;
}

/** @param {object} [endpoint] */
export const endpointState = (endpoint) =>
  endpoint ? showState(h("span", { "data-endpoint": endpoint.id }), endpoint) : h("span.muted", "No endpoint");

/** @param {object} endpoint */
export const endpointName = (endpoint) =>
  endpoint.name || (endpoint.type === "read_write" ? "Primary" : `Replica ${endpoint.id}`);
