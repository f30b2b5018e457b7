import { get } from "../lib/api.js";
import { endpointPicker } from "../lib/connection.js";
import { download, fill, h } from "../lib/dom.js";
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

const lineView = ({ line, stamp, tone }) => h(`div.${tone}`, h("span.muted", stamp), line.slice(stamp.length));

async function log(context, endpointId, filters) {
  const [text, older, { words, severity, from, to }] = [code(), button("Load older", load, "small"), filters];
  let [lines, cursor] = [[], undefined];
  function draw() {
    const found = parse(lines).filter(
      ({ line, time, tone }) =>
        line.toLowerCase().includes(words.value.toLowerCase()) &&
        (!severity.value || severity.value.split(" ").includes(tone)) &&
        !(time < Date.parse(from.value) || time >= Date.parse(to.value) + 1000),
    );
    fill(text, found.length ? found.map(lineView) : h("span.muted", "No line matches."));
  }
  words.oninput = severity.oninput = draw;
  async function load() {
    const page = await get(`${context.projectPath}/endpoints/${endpointId}/logs`, { limit: PAGE_LINES, cursor });
    const height = text.scrollHeight;
    [lines, cursor] = [page.lines.concat(lines), page.pagination?.cursor];
    older.disabled = !cursor;
    draw();
    requestAnimationFrame(() => (text.scrollTop = text.scrollHeight - height - text.clientHeight));
  }
  await load();
  const beginsLater = () => parse(lines).find(({ stamp }) => stamp)?.time > Date.parse(from.value || to.value);
  for (let pages = 1; pages < SEARCHED_PAGES && cursor && beginsLater(); pages++) await load();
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
  ];
}

/** @param {import("../lib/context.js").Context} context */
export default function logsPage(context) {
  const reload = () => show(place, () => log(context, endpoints.control.value, filters));
  const [from, to] = ["from", "to"].map((name) => input(name, { type: "datetime-local", step: 1, onchange: reload }));
  const filters = { words: searchBox("Filter loaded lines"), severity: select("severity", SEVERITIES), from, to };
  const [place, endpoints] = [h(".card"), endpointPicker(context, reload)];
  reload();
  return [
    heading("Logs", "The endpoint's Postgres log, including failed starts.", endpoints.field, button("Refresh", reload)),
    h(".fields", field("Severity", filters.severity), field("From", from), field("To", to)),
    place,
  ];
}
