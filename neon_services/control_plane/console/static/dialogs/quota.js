// A project's quotas, with what it has used of them.

import { change, session } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";
import { ask, field, input } from "../lib/forms.js";
import { card, table, toast, warning, writeButton } from "../lib/ui.js";

/** @typedef {import("../lib/context.js").Context} Context */

const QUOTAS = [
  { name: "logical_size_bytes", label: "Size of each branch", unit: "GiB", factor: 2 ** 30 },
  { name: "branches_limit", label: "Branches and snapshots", unit: "", factor: 1 },
  { name: "compute_time_seconds", label: "Compute time a month", unit: "unit-hours", factor: 3600 },
  { name: "active_time_seconds", label: "Time running a month", unit: "hours", factor: 3600 },
  { name: "written_data_bytes", label: "WAL written a month", unit: "GiB", factor: 2 ** 30 },
  { name: "data_transfer_bytes", label: "Data sent a month", unit: "GiB", factor: 2 ** 30 },
];

/** @param {Context} context @param {HTMLElement} shown the card, which alone is redrawn so that other forms keep their input */
function edit(context, shown) {
  const quota = context.project.settings.quota ?? {};
  const fields = QUOTAS.map(({ name, label, unit, factor }) => {
    const value = quota[name] ? quota[name] / factor : "";
    const control = input(name, { type: "number", min: 0, step: unit ? "any" : 1, value, placeholder: "No limit" });
    return field(unit ? `${label}, in ${unit}` : label, control);
  });
  const effect = warning("A monthly quota that is used up suspends all endpoints, also those of protected branches.");
  ask("Quotas", [effect, h(".fields", fields)], "Save", async (/** @type {any} */ values) => {
    const entered = QUOTAS.map(({ name, factor }) => [name, Math.round(values[name] * factor)]);
    const changed = Object.fromEntries(entered.filter(([name, value]) => value !== (quota[name] ?? 0)));
    context.project = (await change("PATCH", `${context.projectPath}`, { project: { settings: { quota: changed } } })).project;
    shown.replaceWith(quotaCard(context));
    toast("Saved the quotas");
  });
}

/** @param {any} project */
export function quotaWarning({ quota_exceeded: name, quota_reset_at: until }) {
  const label = QUOTAS.find((quota) => quota.name === name)?.label;
  return name && warning(`The quota "${label}" is used up. No endpoint runs until `, dateTime(until), ", unless an admin raises it.");
}

/** @param {Context} context @returns {HTMLElement} */
export function quotaCard(context) {
  const { settings, quota_usage: month } = context.project;
  const used = { ...month, logical_size_bytes: Math.max(...context.branches.map((branch) => branch.logical_size ?? 0)) };
  const limited = QUOTAS.filter(({ name }) => settings.quota?.[name]);
  /** @param {number} amount @param {{unit: string, factor: number}} quota */
  const text = (amount, { unit, factor }) => `${(amount / factor).toLocaleString("en", { maximumSignificantDigits: 4 })} ${unit}`;
  /** @type {Record<string, (quota: any) => any>} */
  const columns = {
    Quota: (quota) => quota.label,
    Used: (quota) => quota.name in used && text(used[quota.name], quota),
    Limit: (quota) => text(settings.quota[quota.name], quota),
  };
  const element = card(
    "Quotas",
    session.is_admin && writeButton("Edit quotas", () => edit(context, element), "small"),
    limited.length ? table(limited, columns) : h("p.padded.muted", "None. An admin can limit sizes, branches and usage."),
  );
  return element;
}
