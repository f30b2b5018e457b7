// What an endpoint did in a period, from its query history. Reading it starts no endpoint.

import { get, now } from "../lib/api.js";
import { RANGES } from "../lib/chart.js";
import { endpointPicker } from "../lib/connection.js";
import { h } from "../lib/dom.js";
import { highlight } from "../lib/editor.js";
import { count, dateTime, duration, localTime, number } from "../lib/format.js";
import { field, input, select, showText } from "../lib/forms.js";
import { button, card, heading, show, table, warning } from "../lib/ui.js";
import { waitChart } from "../lib/wait_chart.js";

/** @typedef {import("../lib/wait_chart.js").Period} Period */

const LISTED = 50;
const ORDERS = [
  ["total", "Total time"],
  ["mean", "Mean time"],
  ["calls", "Calls"],
  ["slower", "Got slower"],
];

/** @param {number} time */
const iso = (time) => (Number.isNaN(time) ? "" : new Date(time).toISOString());
/** @param {Period} period */
const seconds = ({ since, until }) => (Date.parse(until) - Date.parse(since)) / 1000;
/** @param {Period} period */
const span = ({ since, until }) => `${dateTime(since)} to ${dateTime(until)}`;
/** @param {number} value */
const milliseconds = (value) => duration(value / 1000);
/** @param {string} text */
const remark = (text) => h("p.muted.padded", text);

function statementView({ statement: { id, database, role, text } }) {
  const whose = role ? `${id} · ${role} in ${database}` : id;
  if (!text) return [h("span.muted", "No text"), h("small.muted", whose)];
  const onclick = () => showText("Statement", text, `To find an index for it, run neon-dev advise ${id}`);
  return [h("button.statement", { onclick }, h("code", highlight(text.slice(0, 300)))), h("small.muted", whose)];
}

/** @param {string} name @param {(value: number) => string} format */
const compared = (name, format) => (query) => [
  format(query[name]),
  h("small.muted", query.previous ? `before: ${format(query.previous[name])}` : "before: none"),
];
const QUERY_COLUMNS = {
  Statement: statementView,
  "Total time": compared("total_ms", milliseconds),
  "Mean time": compared("mean_ms", milliseconds),
  Calls: compared("calls", number),
  Rows: compared("rows", number),
  Pages: compared("pages", number),
};
const BUSY_COLUMNS = {
  Statement: statementView,
  Wait: (busy) => busy.wait,
  Backends: (busy) => (busy.backends < 0.01 ? "under 0.01" : number(busy.backends)),
  Time: (busy) => duration(busy.seconds),
};
const SESSION_COLUMNS = {
  Statement: (one) => h(one.depth ? ".nested" : "div", { style: { "--depth": one.depth } }, statementView(one)),
  Sessions: (one) => [one.pid ? `Process ${one.pid}` : count(one.count, "session"), h("small.muted", one.application)],
  State: (one) => one.state,
};

/** What an answer lacks. An empty list must not pass for idleness. @param {Period & {gaps: Period[], notes: string[]}} answer */
function caveats({ gaps, notes }) {
  const total = duration(gaps.reduce((sum, gap) => sum + seconds(gap), 0));
  const where = gaps.length === 1 ? `from ${span(gaps[0])}` : `in ${gaps.length} gaps`;
  const lines = [gaps.length > 0 && `Nothing is known of ${total} of this period, ${where}.`, ...notes].filter(Boolean);
  return lines.length > 0 && warning(lines.map((line) => h("p", line)));
}

/** @param {(since: number, until: number) => void} choose */
function activityView(activity, choose) {
  const none = (text) => remark(`${text}${activity.gaps.length ? " outside the gaps" : ""}.`);
  const pileUps = activity.pile_ups.map((one) => {
    const only = button("Select this period", () => choose(Date.parse(one.since), Date.parse(one.until)), "small");
    return [h(".toolbar", h("strong", `${span(one)} (${duration(seconds(one))})`), only), h(".even.pile-up", table(one.sessions, SESSION_COLUMNS))];
  });
  const busiest = activity.busiest.length ? table(activity.busiest, BUSY_COLUMNS) : none("No backend was busy");
  return h(
    ".stack",
    card("What was busy", h("span.muted", span(activity)), caveats(activity), busiest),
    card("Who blocked whom", null, pileUps.length ? pileUps : none("No session waited for a lock")),
  );
}

function queriesView(answer, order) {
  const none = remark(order === "slower" ? "No statement got slower." : "No finished statement is recorded.");
  const footnote = h("p.muted.footnote", `From ${span(answer)}, compared with the ${duration(seconds(answer))} before.`);
  return [caveats(answer), answer.queries.length ? table(answer.queries, QUERY_COLUMNS) : none, footnote];
}

/** @param {import("../lib/context.js").Context} context */
export default function queriesPage(context) {
  const [chartPlace, activityPlace, queriesPlace] = [h("div"), h("div"), h("div")];
  const endpoints = endpointPicker(context, () => update(true));
  const range = select("hours", RANGES, context.query.get("hours"), { onchange: () => fillIn(NaN, NaN, true) });
  const order = select("sort", ORDERS, context.query.get("sort"), { "aria-label": "Sort by", onchange: showQueries });
  const onchange = () => choose(Date.parse(from.value), Date.parse(to.value));
  const [from, to] = ["from", "to"].map((name) => input(name, { type: "datetime-local", step: 1, onchange }));
  let [since, until, end, chart] = [NaN, NaN, now(), null];
  const start = () => end - Number(range.value) * 3_600_000;
  const read = (kind, query) => get(`${context.branchPath}/history/${kind}`, { endpoint_id: endpoints.control.value, ...query });
  const period = () => ({ since: iso(since || start()), until: iso(until || end) });
  const mark = () => (since || until ? chart?.mark(since || start(), until || end) : chart?.mark(NaN, NaN));

  function showQueries() {
    context.remember({ sort: order.value });
    show(queriesPlace, async () => queriesView(await read("queries", { ...period(), sort: order.value, limit: LISTED }), order.value));
  }
  async function drawChart() {
    const asked = (chart = { mark() {} });
    const drawn = waitChart(await read("activity", { since: iso(start()), until: iso(end), limit: 1 }), fillIn);
    if (chart === asked) chart = drawn;
    mark();
    return drawn.element;
  }
  /** @param {boolean} redraws */
  function update(redraws) {
    if (redraws) {
      end = now();
      show(chartPlace, drawChart);
    }
    context.remember({ hours: range.value, from: iso(since), to: iso(until), endpoint: endpoints.field && endpoints.control.value });
    mark();
    show(activityPlace, async () => activityView(await read("activity", period()), fillIn));
    showQueries();
  }
  /** The range grows to include the period, so that a link still shows it tomorrow. NaN is an open end. */
  function choose(first, last, redraws = false) {
    [since, until] = [first, last];
    const hours = range.value;
    while ((since || until) < start() && range.selectedIndex < RANGES.length - 1) range.selectedIndex++;
    update(redraws || hours !== range.value || since > end || until > end);
  }
  function fillIn(first, last, redraws = false) {
    [from.value, to.value] = [first, last].map((time) => (time ? localTime(time).slice(0, 19) : ""));
    choose(first, last, redraws);
  }
  fillIn(Date.parse(context.query.get("from")), Date.parse(context.query.get("to")), true);
  const subtitle = "What was busy, who blocked whom, and which statements got slower. This page does not start the endpoint.";
  return [
    heading("Query history", subtitle, endpoints.field, field("Range", range), button("Refresh", () => update(true))),
    chartPlace,
    h(".actions.period", field("From", from), field("To", to), button("Whole range", () => fillIn(NaN, NaN))),
    activityPlace,
    card("Statements", order, queriesPlace),
  ];
}
