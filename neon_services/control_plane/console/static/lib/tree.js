// The branch tree on a time axis: a branch's line leaves the one that its data come from, at the time of that data.

import { now } from "./api.js";
import { endpointState } from "./context.js";
import { h, svg } from "./dom.js";
import { bytes, dateTime, roughly, ticks } from "./format.js";
import { badge, status } from "./ui.js";

const INDENT_MAX = 4;

/** @param {object} branch */
export const branchBadges = (branch) => [
  branch.default && badge("default", "good"),
  branch.protected && badge("protected", "warn"),
  branch.owners_only && !branch.protected && badge("owners only", "warn"),
  branch.follows && badge("follows"),
  branch.masked ? badge("masked") : branch.init_source === "schema-only" && badge("schema only"),
  branch.expires_at && badge(expiry(Date.parse(branch.expires_at) - now())),
];

const expiry = (milliseconds) => (milliseconds > 0 ? `expires in ${roughly(milliseconds / 1000)}` : "expired");

/** @param {object} branch @param {string} text */
export const branchMatches = ({ id, name, created_by: creator }, text) =>
  id === text || [name, creator?.name].some((part) => part?.toLowerCase().includes(text.toLowerCase()));

/** The rows that match, with their ancestors. Later forks come first among siblings, so that no two lines cross. */
function arrange(branches, matches) {
  const ids = new Set(branches.map((branch) => branch.id));
  const childrenOf = Map.groupBy(branches, (branch) => (ids.has(branch.origin_id) ? branch.origin_id : null));
  function node(branch) {
    const children = (childrenOf.get(branch.id) ?? []).map(node).sort((a, b) => b.start - a.start);
    const start = Date.parse(branch.origin_timestamp) || Date.parse(branch.created_at);
    return { branch, children, start, isShown: matches(branch) || children.some((child) => child.isShown) };
  }
  const rows = [];
  function add({ branch, children, start, isShown }, depth, parentRow) {
    if (!isShown) return;
    const row = rows.length;
    rows.push({ branch, start, depth, rise: row - parentRow });
    for (const child of children) add(child, depth + 1, row);
  }
  for (const root of childrenOf
    .get(null)
    .map(node)
    .sort((a, b) => a.start - b.start))
    add(root, 0, rows.length);
  return rows;
}

/** The vertical lines. They are outside the rows, so that the browser need not lay out a row that is off the screen. */
function stems(rows, from, x) {
  const forks = rows.map((row, number) => ({ ...row, number })).filter(({ start, rise }) => rise && start >= from);
  const path = (name, length) =>
    svg(name, {
      d: forks.map(({ start, rise, number }) => `M${parseFloat(x(start))} ${number - rise + 0.5}v${length(rise)}`).join(""),
    });
  const size = { viewBox: `0 0 100 ${rows.length}`, preserveAspectRatio: "none", style: { "--rows": rows.length } };
  const drawing = svg(
    "svg",
    size,
    path("path.stem", (rise) => rise - 0.5),
    path("path.ring", () => 0),
    path("path.hole", () => 0),
  );
  return h(".stems", { "aria-hidden": "true" }, h(".lane", drawing));
}

/** Null when no branch matches. @param {import("./context.js").Context} context @param {string} text @param {number} hours 0 shows all time */
export function tree(context, text, hours) {
  const rows = arrange(context.branches, (branch) => branchMatches(branch, text));
  if (!rows.length) return null;
  const to = now();
  const from = hours ? to - hours * 3_600_000 : Math.min(to - 10_000, ...rows.map((row) => row.start));
  const x = (time) => `${Math.max(0, Math.min(1, (time - from) / (to - from))) * 95}%`;
  const marks = ticks(from, to, 6);
  const endpoints = Map.groupBy(context.endpoints, (endpoint) => endpoint.branch_id);
  function line({ branch, start, depth, rise }) {
    const style = { "--start": x(start), "--depth": Math.min(depth, INDENT_MAX) };
    const title = `${branch.name}, from ${dateTime(start)}${branch.created_by ? `, created by ${branch.created_by.name}` : ""}`;
    return h(
      "a",
      { href: context.link("branch", { branch: branch.id }), title, style },
      h(".name", h("span", branch.name), branchBadges(branch)),
      h(".lane", h(start < from ? "i" : rise ? "i.fork" : "i.root")),
      h(".numeric", bytes(branch.logical_size)),
      branch.current_state === "ready" ? endpointState(endpoints.get(branch.id)?.[0]) : status("Creating", "warn"),
    );
  }
  const rules = marks.map(({ time }) => `linear-gradient(var(--raised) 0 0) ${x(time)} / 1px no-repeat`).join();
  const axis = h(
    ".axis",
    marks.map(({ time, label }) => h("span", { style: { left: x(time) } }, label)),
  );
  return h(
    ".tree",
    { style: { "--rules": rules } },
    h("div", h("span", "Branch"), axis, h(".numeric.wide", "Size"), h(".wide", "Endpoint")),
    stems(rows, from, x),
    rows.map(line),
  );
}
