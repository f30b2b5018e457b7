// Compares the schema of a branch with that of another.

import { get, segment } from "../lib/api.js";
import { diffView } from "../lib/diff.js";
import { download, h } from "../lib/dom.js";
import { field, select } from "../lib/forms.js";
import { button, empty, heading, loading, show } from "../lib/ui.js";

/** @param {import("../lib/context.js").Context} context */
export default async function diffPage(context) {
  const { branch, query } = context;
  const others = context.branches.filter((other) => other !== branch);
  const subtitle = `How the definitions on ${branch.name} differ from those on another branch. Rows are not compared.`;
  if (!others.length)
    return [
      heading("Schema diff", subtitle),
      h(".card", empty("diff", "There is no other branch", "Create one to compare it with this one.")),
    ];
  /** @type {{databases: {name: string}[]}} */
  const { databases } = await get(`${context.branchPath}/databases`);
  const place = h("section.card", { "aria-label": "Differences" });
  const names = others.map(({ id, name }) => [id, id === branch.parent_id ? `${name} (parent)` : name]);
  const wanted = query.get("base") ?? branch.parent_id ?? others[0].id;
  if (!others.some(({ id }) => id === wanted)) names.push([wanted, `${wanted} (deleted)`]);
  const [base, database] = /** @type {HTMLSelectElement[]} */ ([
    select("base", names, wanted, { onchange }),
    select("database", [...databases.map(({ name }) => name), "postgres"], query.get("database") ?? "", { onchange }),
  ]);

  async function compare() {
    const other = others.find(({ id }) => id === base.value)?.name;
    /** @type {{databases: {name: string}[]}} */
    const theirs = await get(`${context.projectPath}/branches/${segment(base.value)}/databases`);
    if (database.value !== "postgres" && !theirs.databases.some(({ name }) => name === database.value))
      return empty("diff", `${other} has no database ${database.value}`, "Choose another branch or database.");
    const { diff } = await get(`${context.branchPath}/compare_schema`, { base_branch_id: base.value, db_name: database.value });
    context.refreshStates();
    if (!diff)
      return empty(
        "diff",
        "The schemas are the same",
        `${database.value} has the same definitions on ${branch.name} and ${other}.`,
      );
    const legend = h(".actions", h("span.good.toned", `+ only on ${branch.name}`), h("span.bad.toned", `− only on ${other}`));
    return [
      h(
        "header",
        legend,
        button("Download", () => download("schema.diff", [diff]), "small"),
      ),
      diffView(diff),
    ];
  }

  function offer() {
    const start = button("Compare", () => show(place, compare, loading("Comparing the schemas…")), "primary");
    show(
      place,
      () => empty("diff", "Compare the schemas", "This starts the endpoints of both branches if they are suspended.", start),
      null,
    );
  }

  function onchange() {
    context.remember({ base: base.value, database: database.value });
    offer();
  }

  offer();
  return [heading("Schema diff", subtitle, field("Compare with", base), field("Database", database)), place];
}
