import { connect } from "../dialogs/connect.js";
import { newBranch } from "../dialogs/new_branch.js";
import { fill, h } from "../lib/dom.js";
import { count, duration } from "../lib/format.js";
import { searchBox, select } from "../lib/forms.js";
import { tree } from "../lib/tree.js";
import { card, empty, heading, writeButton } from "../lib/ui.js";
import { usage } from "../lib/usage.js";

const HOURS = [
  [0, "All time"],
  [720, "30 days"],
  [168, "7 days"],
  [24, "24 hours"],
  [1, "1 hour"],
];

/** @param {import("../lib/context.js").Context} context */
export default function branchesPage(context) {
  const { project, branches } = context;
  const [place, filter] = [h("div"), searchBox("Search branches", draw)];
  const range = select("", HOURS, 0, { "aria-label": "Time range", onchange: draw });
  function draw() {
    fill(
      place,
      tree(context, filter.value.trim(), Number(range.value)) ??
        empty("branches", "No branch matches", "Search for part of a name, or for an ID."),
    );
  }
  draw();
  const buttons = [
    writeButton("Connect", () => connect(context)),
    writeButton("New branch", () => newBranch(context), "primary"),
  ];
  return [
    heading(
      "Branches",
      `Postgres ${project.pg_version} · history is kept for ${duration(project.history_retention_seconds)}`,
      buttons,
    ),
    usage(project),
    card(count(branches.length, "branch", "branches"), [filter, range], place),
  ];
}
