import { deletionObstacle } from "../dialogs/branch.js";
import { removeBranches } from "../dialogs/bulk_delete.js";
import { connect } from "../dialogs/connect.js";
import { deletedBranches } from "../dialogs/deleted_branches.js";
import { newBranch } from "../dialogs/new_branch.js";
import { quotaWarning } from "../dialogs/quota.js";
import { session } from "../lib/api.js";
import { endpointState } from "../lib/context.js";
import { fill, h } from "../lib/dom.js";
import { bytes, count, dateTime, duration } from "../lib/format.js";
import { searchBox, select } from "../lib/forms.js";
import { mayUse } from "../lib/rights.js";
import { branchBadges, branchMatches, tree } from "../lib/tree.js";
import { actions, button, card, empty, heading, table, writeButton } from "../lib/ui.js";
import { usage } from "../lib/usage.js";

const LISTED_MAX = 500;
const HOURS = [
  [0, "All time"],
  [720, "30 days"],
  [168, "7 days"],
  [24, "24 hours"],
  [1, "1 hour"],
];

/** Null when no branch matches. A new search begins a new selection, so that no hidden branch is deleted. */
function list(context, text) {
  const matching = context.branches.filter((branch) => branchMatches(branch, text));
  if (!matching.length) return null;
  const [shown, boxes] = [matching.slice(0, LISTED_MAX), new Map()];
  const names = new Map(context.branches.map(({ id, name }) => [id, name]));
  const endpoints = Map.groupBy(context.endpoints, (endpoint) => endpoint.branch_id);
  const selected = () => new Set([...boxes].filter(([, box]) => box.checked).map(([id]) => id));
  const remove = button("Delete selected", () => removeBranches(context, selected()), "small.bad", { disabled: true });
  function onchange() {
    const { size } = selected();
    remove.disabled = !size;
    fill(remove, size ? `Delete ${count(size, "branch", "branches")}` : "Delete selected");
  }
  function selectAll() {
    const checked = selected().size < boxes.size;
    for (const box of boxes.values()) box.checked = checked;
    onchange();
  }
  function box(branch) {
    const title = deletionObstacle(branch) || (!mayUse(context.project, branch) && "Only owners may delete it.");
    const element = h("input", {
      type: "checkbox",
      "aria-label": `Select ${branch.name}`,
      title,
      disabled: Boolean(title),
      onchange,
    });
    if (!title) boxes.set(branch.id, element);
    return element;
  }
  const columns = {
    Branch: (branch) =>
      h(
        ".check",
        !session.locked && box(branch),
        actions(h("a", { href: context.link("branch", { branch: branch.id }) }, branch.name), branchBadges(branch)),
      ),
    Parent: (branch) => names.get(branch.parent_id),
    Created: (branch) => [dateTime(branch.created_at), branch.created_by && h("small.muted", `by ${branch.created_by.name}`)],
    Expires: (branch) => (branch.expires_at ? dateTime(branch.expires_at) : "Never"),
    Size: (branch) => bytes(branch.logical_size),
    Endpoint: (branch) => endpointState(endpoints.get(branch.id)?.[0]),
  };
  return [
    !session.locked && h(".toolbar", button("Select all", selectAll, "small"), remove),
    table(shown, columns),
    matching.length > shown.length && h("p.padded.muted", `These are the oldest ${LISTED_MAX}. Search to find the others.`),
  ];
}

/** @param {import("../lib/context.js").Context} context */
export default function branchesPage(context) {
  const { project, branches } = context;
  const isList = context.query.get("view") === "list";
  const [place, filter] = [h("div"), searchBox("Search name or creator", draw)];
  const range = select("", HOURS, 0, { "aria-label": "Time range", onchange: draw });
  function draw() {
    const text = filter.value.trim();
    fill(
      place,
      (isList ? list(context, text) : tree(context, text, Number(range.value))) ??
        empty("branches", "No branch matches", "Search for part of a name or of a creator's name, or for an ID."),
    );
  }
  draw();
  const buttons = [
    mayUse(project, context.branch) && writeButton("Connect", () => connect(context)),
    writeButton("New branch", () => newBranch(context), "primary"),
  ];
  const tabs = h(
    ".tabs",
    h("a", { href: context.link("branches"), "aria-current": !isList && "page" }, "Timeline"),
    h("a", { href: context.link("branches", { view: "list" }), "aria-current": isList && "page" }, "List"),
  );
  const retention = project.history_retention_seconds;
  return [
    heading(
      "Branches",
      `Postgres ${project.pg_version} · ${retention ? `history is kept for ${duration(retention)}` : "no history is kept"}`,
      buttons,
    ),
    quotaWarning(project),
    usage(project),
    card(count(branches.length, "branch", "branches"), [filter, !isList && range], tabs, place),
    deletedBranches(context),
  ];
}
