// Compares the rows of a branch with those of another branch or an earlier moment.

import { Connection } from "../lib/connection.js";
import { h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";
import { field, form, input, select } from "../lib/forms.js";
import { changedTables, moment, onlyTable, showJob } from "../lib/row_history.js";
import { heading, show } from "../lib/ui.js";

/** @param {import("../lib/context.js").Context} context */
export default async function changesPage(context) {
  const [{ branch }, connection, place] = [context, await Connection.open(context), h("div")];
  const forget = () => void show(place, () => null, null);
  connection.onchange = forget;
  const names = context.branches.map(({ id, name }) => [id, id === branch.parent_id ? `${name} (parent)` : name]);
  if (branch.parent_id) names.unshift(["", `${branch.name} when it ${branch.last_reset_at ? "was last reset" : "began"}`]);
  const fields = h(
    ".fields",
    { oninput: forget },
    field("Compare with", select("base", names, branch.parent_id ?? branch.id)),
    field("As it was at", input("time", { type: "datetime-local", step: 1 }), "Empty: now."),
    field("Table", input("table", { placeholder: "All" })),
  );
  /** @param {Record<string, any>} values */
  function compare({ base, time, table }) {
    if (base === branch.id && !time) throw new Error("Choose another branch, or an earlier time.");
    if (!base && time) throw new Error('Empty "As it was at", or choose a branch.');
    const other = `${names.find(([value]) => value === base)?.[1]}${time && ` at ${dateTime(time)}`}`;
    const legend = h("p.muted", `An inserted row is only on ${branch.name} now, and a deleted row is only on ${other}.`);
    const from = base ? { base_branch_id: base, base_timestamp: moment(time) } : { since_branching: true };
    const body = { ...connection.login, ...from, tables: onlyTable(table) };
    return showJob(context, place, "diff", body, (report) => [report.tables.length > 0 && legend, changedTables(report)]);
  }
  const subtitle = `How the rows on ${branch.name} differ from those of a related branch, or from its own past.`;
  return [heading("Data diff", subtitle, connection.fields.slice(1)), h(".card.padded", form(fields, "Compare", compare)), place];
}
