// Changes to the branch of a page.

import { change, now, session } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, dateTime, localTime, stamp } from "../lib/format.js";
import { ask, checkbox, confirmLoss, field, input, select } from "../lib/forms.js";
import { isRestricted } from "../lib/rights.js";
import { warning } from "../lib/ui.js";

/** @typedef {import("../lib/context.js").Context} Context */

export const AFTER_DELETION = "You can undo this on the page Branches for as long as history is kept, and for at least a day.";

/** @param {object} branch */
export const deletionObstacle = (branch) =>
  (branch.default && "The default branch cannot be deleted.") ||
  (branch.protected && "A protected branch cannot be deleted.") ||
  (branch.follows && "A branch that follows a database cannot be deleted.");

/** @param {Context} context */
export function setExpiry(context) {
  const { name, expires_at: expiry } = context.branch;
  const value = localTime(expiry ? Date.parse(expiry) : now() + 86_400_000).slice(0, 16);
  const control = field(
    `Delete at (${Intl.DateTimeFormat().resolvedOptions().timeZone})`,
    input("time", { type: "datetime-local", required: true, value, min: localTime(now() + 60_000).slice(0, 16) }),
    "The branch is then deleted with its data, unless it has children. A reset or restore starts this period again.",
  );
  ask(`Expiry of ${name}`, control, "Set expiry", ({ time }) =>
    update(context, { expires_at: new Date(time) }, `${name} expires at ${dateTime(time)}`),
  );
}

/** @param {Context} context @param {object} branch @param {string} message */
export const update = (context, branch, message) =>
  change("PATCH", context.branchPath, { branch }).then(() => context.done(message));

/** @param {Context} context */
export function rename(context) {
  const control = field("Name", input("name", { required: true, value: context.branch.name }));
  ask(`Rename ${context.branch.name}`, control, "Rename", ({ name }) =>
    update(context, { name: name.trim() }, `Renamed to ${name}`),
  );
}

/** @param {Context} context */
export function open(context) {
  const { name } = context.branch;
  const losses = [`All developers of the project can then read, change and delete ${name}, with its real data and its history.`];
  confirmLoss({ title: `Open ${name} to developers`, losses, label: "Open" }, () =>
    update(context, { owners_only: false }, `Developers can use ${name}`),
  );
}

/** @param {Context} context */
export function unprotect(context) {
  const { name } = context.branch;
  const losses = [`${name} can then be reset or deleted. It stays closed to developers.`];
  confirmLoss({ title: `Unprotect ${name}`, losses, label: "Unprotect" }, () =>
    update(context, { protected: false }, `${name} is no longer protected`),
  );
}

/** Masked and unmasked data never replace each other. @param {Context} context */
export const resetSources = ({ branch, branches }) =>
  branches.filter((other) => other !== branch && other.init_source === branch.init_source && other.masked === branch.masked);

/** @param {Context} context */
export function reset(context) {
  const { branch, branches } = context;
  const sources = [["", "Choose…"], ...resetSources(context).map(({ id, name }) => [id, name])];
  const kept = `${branch.name.slice(0, 200)}_old_${stamp(now())}`;
  const losses = [
    `All data in ${branch.name} is replaced. Its own changes since ${dateTime(branch.last_reset_at ?? branch.created_at)} stay only in its history, unless you keep them.`,
    "Its connections are closed.",
    !isRestricted(branch) && branches.some(isRestricted) && "Developers can read what it gets, also from a protected branch.",
    branch.expires_at && "Its time until expiry starts again.",
  ];
  const more = [
    field("Copy the current data of", select("source", sources, branch.parent_id, { required: true })),
    checkbox("keep", `Keep the present state as ${kept}`, branch.default),
  ];
  confirmLoss({ title: `Reset ${branch.name}`, losses, more, label: "Reset branch" }, async ({ source, keep }) => {
    await context.requireFresh(branches.filter(({ id }) => [branch.id, source].includes(id)));
    await change("POST", `${context.branchPath}/restore`, { source_branch_id: source, preserve_under_name: keep && kept });
    await context.done(`Reset ${branch.name}`);
  });
}

/** @param {Context} context */
export function upgrade(context) {
  const { name, pg_version: major } = context.branch;
  const effects = warning(
    `Connections close and writes pause briefly. Statistics are lost. The Postgres ${major} data stays as another branch.`,
  );
  effects.hidden = true;
  const modes = [
    ["", "Rehearse on a new branch"],
    ["finalize", `Upgrade ${name} itself`],
  ];
  const fields = h(
    ".fields",
    field("Postgres version", select("target", session.pg_versions.filter((other) => other > major).reverse())),
    field("Mode", select("finalize", modes, "", { onchange: (event) => (effects.hidden = !event.target.value) })),
  );
  ask(`Upgrade ${name} from Postgres ${major}`, [fields, effects], "Upgrade", async ({ target, finalize }) => {
    const mode = finalize ? { finalize: true } : { name: `${name.slice(0, 200)}_pg${target}_${stamp(now())}` };
    const answer = await change("POST", `${context.branchPath}/upgrade`, { pg_version: Number(target), ...mode });
    await context.done(
      finalize ? `Upgraded ${name}` : `Created ${mode.name}`,
      answer.branch ? context.link("branch", { branch: answer.branch.id }) : context.link("branches"),
    );
  });
}

/** @param {Context} context */
export function remove(context) {
  const { name, logical_size: size } = context.branch;
  const losses = [
    `All databases of ${name}${size ? ` (${bytes(size)})` : ""} and their history are deleted. ${AFTER_DELETION}`,
    ...context.branchEndpoints.map((endpoint) => `Connection strings for ${endpoint.id} stop working.`),
  ];
  confirmLoss({ title: `Delete ${name}`, losses, typed: name, label: "Delete branch" }, async () => {
    await context.requireFresh();
    await change("DELETE", context.branchPath);
    await context.done(`Deleted ${name}`, context.link("branches", { branch: null }));
  });
}
