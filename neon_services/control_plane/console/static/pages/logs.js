import { get } from "../lib/api.js";
import { endpointPicker } from "../lib/connection.js";
import { download, fill, h } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { field, input, searchBox, select } from "../lib/forms.js";
import { actions, button, code, empty, heading, show } from "../lib/ui.js";

const PAGE_LINES = 500;
const SEARCHED_PAGES = 20;
const SEVERITIES = [
  ["", "All"],
  ["warn bad", "Warnings and errors"],
  ["bad", "Errors"],
];
const LEVEL = /\b(DEBUG|INFO|LOG|NOTICE|WARN|WARNING|ERROR|FATAL|PANIC|CRITICAL|DETAIL|HINT|CONTEXT|STATEMENT|QUERY)\b/;
const TONES = { WARN: "warn", WARNING: "warn", ERROR: "bad", FATAL: "bad", PANIC: "bad", CRITICAL: "bad" };
const CONTINUATIONS = ["DETAIL", "HINT", "CONTEXT", "STATEMENT", "QUERY"];
// Postgres logs these as FATAL at every start and suspension.
const ORDINARY = /FATAL: +(terminating .* due to administrator command|the database system is (starting up|shutting down))/;

/** A line that continues a message has that message's time and tone. @param {string[]} lines */
function parse(lines) {
  let [time, tone] = [NaN, ""];
  return lines.map((line) => {
    const [stamp, day, clock] = line.match(/^(\d{4}-\d\d-\d\d).([\d:.]+)(Z| \w+)/) ?? [""];
    const level = line.match(LEVEL)?.[0];
    if (stamp) time = Date.parse(`${day}T${clock}Z`);
    if (level && !/^\s/.test(line) && !CONTINUATIONS.includes(level)) tone = (!ORDINARY.test(line) && TONES[level]) || "";
    return { line, stamp, time, tone };
  });
}

/** The lines show UTC, so the time fields take it too. @param {HTMLInputElement} control */
const timeIn = ({ value }) => (value ? Date.parse(`${value}Z`) : NaN);

const lineView = ({ line, stamp, tone }) => h(`div.${tone}`, h("span.muted", stamp), line.slice(stamp.length));

async function log(context, endpointId, filters) {
  const [text, older, { words, severity, from, to }] = [code(), button("Load older", load, "small"), filters];
  const reach = h("small.footnote.muted");
  let [lines, cursor] = [[], undefined];
  function draw() {
    const parsed = parse(lines);
    const found = parsed.filter(
      ({ line, time, tone }) =>
        line.toLowerCase().includes(words.value.toLowerCase()) &&
        (!severity.value || severity.value.split(" ").includes(tone)) &&
        !(time < timeIn(from) || time >= timeIn(to) + 1000),
    );
    fill(text, found.length ? found.map(lineView) : h("span.muted", "No line matches."));
    const oldest = parsed.find(({ stamp }) => stamp)?.stamp ?? "an unknown time";
    fill(reach, cursor ? `Searched the last ${count(lines.length, "line")}, back to ${oldest}. Load older searches more.` : "Searched the whole log.");
  }
  words.oninput = draw;
  async function load() {
    const page = await get(`${context.projectPath}/endpoints/${endpointId}/logs`, { limit: PAGE_LINES, cursor });
    const height = text.scrollHeight;
    [lines, cursor] = [page.lines.concat(lines), page.pagination?.cursor];
    older.disabled = !cursor;
    draw();
    requestAnimationFrame(() => (text.scrollTop = text.scrollHeight - height - text.clientHeight));
  }
  await load();
  const beginsLater = () => parse(lines).find(({ stamp }) => stamp)?.time > timeIn(from.value ? from : to);
  for (let pages = 1; pages < SEARCHED_PAGES && cursor && (severity.value || beginsLater()); pages++) await load();
  if (!lines.length) return empty("logs", "The log is empty", "This endpoint has not run on its present host yet.");
  return [
    h(
      "header",
      words,
      actions(
        older,
        button("Download", () => download(`${endpointId}.log`, [lines.join("\n")]), "small"),
      ),
    ),
    text,
    reach,
  ];
}

/** @param {import("../lib/context.js").Context} context */
export default function logsPage(context) {
  const reload = () => show(place, () => log(context, endpoints.control.value, filters));
  const [from, to] = ["from", "to"].map((name) => input(name, { type: "datetime-local", step: 1, onchange: reload }));
  const filters = { words: searchBox("Filter loaded lines"), severity: select("severity", SEVERITIES, "", { onchange: reload }), from, to };
  const [place, endpoints] = [h(".card"), endpointPicker(context, reload)];
  reload();
  return [
    heading("Logs", "The endpoint's Postgres log, including failed starts.", endpoints.field, button("Refresh", reload)),
    h(".fields", field("Severity", filters.severity), field("From (UTC)", from), field("To (UTC)", to)),
    place,
  ];
}
