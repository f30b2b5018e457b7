// What the console offers to whom. The API decides; this only spares users the refusals.

import { getAll } from "./api.js";

export const ORGANIZATION = "/organizations/org-default";
export const ROLES = [
  ["viewer", "Viewer: settings and figures, no data"],
  ["developer", "Developer: all but protected branches"],
  ["owner", "Owner: everything in the project"],
];

/** @param {{caller_role: string}} project */
export const isOwner = (project) => ["owner", "admin"].includes(project.caller_role);

/** @param {{protected: boolean, owners_only?: boolean}} branch */
export const isRestricted = (branch) => Boolean(branch.protected || branch.owners_only);

/** @param {any} project @param {any} branch */
export const mayUse = (project, branch) => isOwner(project) || (project.caller_role === "developer" && !isRestricted(branch));

/** @returns {Promise<any[]>} */
export const members = () => getAll(`${ORGANIZATION}/members`, "members", { limit: 500 });
