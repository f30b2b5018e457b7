import { change, get, segment } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, count, dateTime, number } from "../lib/format.js";
import { confirmLoss } from "../lib/forms.js";
import { actions, badge, button, card, facts, heading, status, table, writeButton } from "../lib/ui.js";

const KINDS = {
  pageserver: { title: "Pageservers", work: "project", effect: "Uncached reads wait briefly during each move." },
  safekeeper: { title: "Safekeepers", work: "timeline", effect: "Its copies of their WAL are deleted afterwards." },
  compute_host: {
    title: "Compute hosts",
    work: "endpoint",
    effect: "Their connections are closed, and their caches are lost.",
  },
};

function freeSpace({ disk_free_bytes: free, disk_total_bytes: total }) {
  if (!total) return bytes(free);
  return [
    `${bytes(free)} · ${Math.round((100 * free) / total)}%`,
    h(`span.meter.${free < total / 10 ? "bad" : ""}`, { style: { "--part": `${(100 * free) / total}%` } }),
  ];
}

function nodesCard(context, { title, work, effect }, nodes) {
  const order = (node, verb, message) =>
    change("POST", `/cluster/nodes/${node.kind}/${segment(node.id)}/${verb}`).then(() => context.done(message));
  function drain(node) {
    const losses = [`This moves ${count(node.assigned, work)} from ${node.host} to other nodes.`, effect];
    confirmLoss({ title: `Drain ${node.kind.replace("_", " ")} ${node.id}`, losses, label: "Drain" }, () =>
      order(node, "drain", `Draining ${node.id}`),
    );
  }
  const columns = {
    Node: (node) => [
      h("strong", node.id),
      " ",
      node.scheduling !== "active" && badge(node.scheduling, "warn"),
      h("small.muted", [node.host, node.zone].filter(Boolean).join(" · ")),
    ],
    State: (node) => (node.reachable ? status("Up", "good") : status("Unreachable", "bad")),
    Serves: (node) => count(node.assigned, work),
    Lag: (node) => bytes(node.lag_bytes),
    "Upload backlog": (node) => bytes(node.backlog_bytes),
    "Free space": freeSpace,
    Actions: (node) =>
      actions(
        node.scheduling !== "active" && writeButton("Activate", () => order(node, "activate", `Activated ${node.id}`), "small"),
        node.scheduling !== "draining" && writeButton("Drain", () => drain(node), "small"),
      ),
  };
  return card(title, null, nodes.length ? h(".even", table(nodes, columns)) : h("p.padded.muted", "None is registered."));
}

/** @param {import("../lib/context.js").Context} context */
export default async function clusterPage(context) {
  const { nodes, recovery_drill: drill } = await get("/cluster");
  const highest = (name) =>
    nodes
      .map((node) => node[name])
      .filter((value) => value != null)
      .sort((a, b) => b - a)[0];
  const up = nodes.filter((node) => node.reachable).length;
  const summary = {
    "Nodes up": status(`${number(up)} of ${number(nodes.length)}`, up === nodes.length ? "good" : "bad"),
    "Largest lag": bytes(highest("lag_bytes")),
    "Largest upload backlog": bytes(highest("backlog_bytes")),
    "Last recovery drill": drill
      ? status(drill.passed ? "Passed" : "Failed", drill.passed ? "good" : "bad")
      : status("Never run", "warn"),
  };
  return [
    heading("Cluster", "The upload backlog is data that is not in the bucket yet.", button("Refresh", context.render)),
    facts(summary, "stats.card"),
    Object.entries(KINDS).map(([kind, about]) =>
      nodesCard(
        context,
        about,
        nodes.filter((node) => node.kind === kind),
      ),
    ),
    drill && card("Last recovery drill", h("span.muted", dateTime(drill.finished_at)), h("p.padded", drill.summary)),
  ];
}
