// Draws the output of EXPLAIN (FORMAT JSON) as a tree, with each node's own share of the time or cost.

import { h } from "./dom.js";
import { count, duration, number, percent } from "./format.js";
import { showText } from "./forms.js";
import { actions, badge, button } from "./ui.js";

/** @typedef {Record<string, any>} Plan one node, with Postgres's field names */
/** @typedef {{plan: Plan, own: number, processes: number, children: Measured[]}} Measured */

const CONDITIONS = /(^Filter|Join Filter|One-Time Filter|Cond|(Sort|Group|Cache) Key|^Sort Method|^Rows Removed.*)$/;
/** @type {Record<string, string>} */
const AGGREGATES = { Hashed: "HashAggregate", Sorted: "GroupAggregate", Mixed: "MixedAggregate" };

/** As the text format names it. @param {Plan} plan */
function title(plan) {
  const type = plan["Node Type"];
  const name = type === "ModifyTable" ? plan.Operation : (type === "Aggregate" && AGGREGATES[plan.Strategy]) || type;
  const target = plan["Relation Name"] ?? plan["CTE Name"] ?? plan["Function Name"];
  const words = [
    plan["Parallel Aware"] && "Parallel",
    plan["Partial Mode"] !== "Simple" && plan["Partial Mode"],
    name,
    plan["Join Type"] && plan["Join Type"] !== "Inner" && `(${plan["Join Type"]})`,
    plan["Index Name"] && `using ${plan["Index Name"]}`,
    target && `on ${target}`,
    plan.Alias !== target && plan.Alias,
  ];
  return words.filter(Boolean).join(" ");
}

/** @param {Plan} plan */
const isInitPlan = (plan) => plan["Parent Relationship"] === "InitPlan";

/** Postgres reports the mean time of a loop, and parallel processes run their loops at once. @param {Plan} plan @param {number} processes */
function totalOf(plan, processes) {
  const loops = plan["Actual Loops"];
  return loops === undefined ? plan["Total Cost"] : (plan["Actual Total Time"] * loops) / Math.min(processes, loops || 1);
}

/** Rounding and parallel work can give children more time than their parent has, which `scale` corrects. @param {Plan} plan @returns {Measured} */
function measure(plan, processes = 1, scale = 1) {
  const below = "Workers Launched" in plan ? plan["Workers Launched"] + 1 : processes;
  const [plans, isTimed] = [/** @type {Plan[]} */ (plan.Plans ?? []), "Actual Loops" in plan];
  const total = scale * totalOf(plan, processes);
  const inner = plans.reduce((sum, child) => sum + (isTimed && isInitPlan(child) ? 0 : totalOf(child, below)), 0);
  const fit = isTimed && inner ? Math.min(scale, total / inner) : scale;
  const children = plans.map((child) => (isInitPlan(child) ? measure(child, processes, scale) : measure(child, below, fit)));
  return { plan, processes, children, own: Math.max(0, total - fit * inner) };
}

/** Children first, which is the order in which they return their first rows. @param {Measured} node @returns {Measured[]} */
const nodesOf = (node) => [...node.children.flatMap(nodesOf), node];

/**
 * The time of an InitPlan or a CTE is part of the step that first needs its result, which need not be its parent.
 * @param {Measured} parent @param {Measured} init
 */
function subtract(parent, init) {
  const [label, inside] = [String(init.plan["Subplan Name"]), nodesOf(init)];
  const isCte = label.startsWith("CTE ");
  // Up to Postgres 16 a step refers to "InitPlan 1 (returns $0)" as $0, and later to "InitPlan 1" as (InitPlan 1).col1.
  /** @type {string[]} */
  const names = label.match(/\$\d+/g) ?? [label];
  /** @param {Measured} node */
  function isUser({ plan, processes }) {
    if (isCte) return `CTE ${plan["CTE Name"]}` === label;
    const fields = JSON.stringify("Workers Launched" in plan ? plan : { ...plan, Plans: null });
    return processes === init.processes && fields.match(/\$\d+|InitPlan \w+/g)?.some((name) => names.includes(name));
  }
  const others = nodesOf(parent).filter((node) => !inside.includes(node)).sort((a, b) => b.own - a.own);
  let left = totalOf(init.plan, init.processes);
  // A CTE that writes, and that no step reads, runs after all steps.
  for (const node of [...others.filter(isUser), ...(isCte ? [] : others)]) {
    const part = Math.min(left, node.own);
    node.own -= part;
    left -= part;
  }
}

/** Corrects the steps' times, and returns the other parts of the execution time. @param {Plan} explained @param {Measured[]} nodes */
function settle({ JIT: jit, "Execution Time": whole }, nodes) {
  for (const node of nodes) for (const child of node.children) if (isInitPlan(child.plan)) subtract(node, child);
  // The code is compiled within the first step that runs some of it.
  const compiling = jit?.Timing ? jit.Timing.Inlining + jit.Timing.Optimization + jit.Timing.Emission : 0;
  const startup = (/** @type {Measured} */ { plan, own }) => Math.min(own, plan["Actual Startup Time"] * plan["Actual Loops"]);
  // A part of it can happen before any step, and so no step may have enough time. Parallel workers' times are added up.
  const slowest = !nodes.some(({ plan }) => plan["Workers Launched"]) && [...nodes].sort((a, b) => startup(b) - startup(a))[0];
  const first = nodes.find((node) => startup(node) >= compiling) ?? slowest;
  if (first) first.own -= Math.min(compiling, startup(first));
  const steps = nodes.reduce((sum, node) => sum + node.own, 0);
  return [
    ["Execution Time", whole],
    ["Steps", steps],
    ...(compiling ? [[first ? "JIT compilation" : "JIT compilation, summed over parallel processes and included above", compiling]] : []),
    ["Outside the steps", Math.max(0, whole - steps - (first ? compiling : 0))],
  ];
}

/** @param {Plan} plan */
const excess = (plan) => plan["Actual Rows"] / Math.max(1, plan["Plan Rows"]);

/** @param {Plan} plan */
function rowsText(plan) {
  const [loops, estimate] = [plan["Actual Loops"], plan["Plan Rows"]];
  if (loops === undefined) return `about ${count(estimate, "row")}`;
  if (!loops) return "never executed";
  return `${count(plan["Actual Rows"], "row")}${loops > 1 ? ` × ${number(loops)} loops` : ""} · ${number(estimate)} estimated`;
}

/** @param {Measured} node @param {number} whole @returns {HTMLElement} */
function nodeView({ plan, own, children }, whole) {
  const [share, factor] = [whole ? own / whole : 0, excess(plan)];
  // The nodes above a wrong estimate inherit it, so only its origin is marked.
  const isMisjudged = factor >= 10 && !children.some((child) => excess(child.plan) >= 10);
  const fields = Object.entries(plan).filter(([name]) => name !== "Plans");
  /** @param {[string, any]} field */
  const line = ([name, value]) =>
    `${name}: ${[value]
      .flat()
      .map((part) => (typeof part === "object" ? JSON.stringify(part) : part))
      .join(", ")}`;
  const step = h(
    "button.step",
    { onclick: () => showText(title(plan), fields.map(line).join("\n")) },
    h(
      "span",
      h("strong", title(plan)),
      plan["Subplan Name"] && badge(plan["Subplan Name"]),
      isMisjudged && badge(`${number(Math.round(factor))} × the estimated rows`, "warn"),
      (plan["Sort Space Type"] === "Disk" || plan["Hash Batches"] > 1 || plan["Disk Usage"] > 0) &&
        badge("spilled to disk", "warn"),
      h("small.muted", rowsText(plan)),
      fields.filter(([name, value]) => value && CONDITIONS.test(name)).map((field) => h("code.muted", line(field))),
    ),
    h(
      "span.share",
      `${"Actual Loops" in plan ? duration(own / 1000) : `cost ${number(own)}`} · ${percent(Math.round(share * 100) / 100)}`,
      h(`span.meter.${share >= 0.5 ? "warn" : ""}`, { style: { "--part": `${share * 100}%` } }),
    ),
  );
  return h(
    "li",
    step,
    children.length > 0 &&
      h(
        "ul",
        children.map((child) => nodeView(child, whole)),
      ),
  );
}

/** @param {string} json @param {string} note */
export function planView(json, note) {
  // A rule can turn one statement into several, or into none.
  const plans = /** @type {Plan[]} */ (JSON.parse(json)).filter((explained) => explained.Plan);
  const trees = plans.map((explained) => {
    const root = measure(explained.Plan);
    const nodes = nodesOf(root);
    const times = [
      ...("Execution Time" in explained ? [["Planning Time", explained["Planning Time"]], ...settle(explained, nodes)] : []),
      .../** @type {Plan[]} */ (explained.Triggers ?? []).map((one) => [
        `Trigger ${one["Constraint Name"] ?? one["Trigger Name"]}, included above`,
        one.Time,
      ]),
    ];
    return [
      h("ul.plan", { "aria-label": "Query plan" }, nodeView(root, explained["Execution Time"] ?? nodes.reduce((sum, node) => sum + node.own, 0))),
      times.length > 0 &&
        h(
          ".toolbar.muted",
          times.map(([name, time]) => h("span", `${name}: ${duration(time / 1000)}`)),
        ),
    ];
  });
  const raw = button("Show JSON", () => showText("Query plan", json), "small");
  return [
    h("header", h("div", h("h2", "Query plan"), h("small.muted", note, " A figure omits the steps below it.")), actions(raw)),
    plans.length ? trees : h("p.padded.muted", "This statement has no plan."),
  ];
}
