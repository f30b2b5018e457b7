import { get } from "../lib/api.js";
import { endpointPicker } from "../lib/connection.js";
import { download, fill, h } from "../lib/dom.js";
import { searchBox } from "../lib/forms.js";
import { actions, button, code, empty, heading, show } from "../lib/ui.js";

const PAGE_LINES = 500;
const tone = (line) => (/\b(ERROR|FATAL|PANIC)\b/.test(line) ? "bad" : /\bWARN(ING)?\b/.test(line) ? "warn" : "");

function lineView(line) {
  const [time] = line.match(/^(\d{4}-\d\d-\d\d.[\d:.]+(Z| \w+))?/);
  return h(`div.${tone(line)}`, h("span.muted", time), line.slice(time.length));
}

async function log(context, endpointId) {
  const [text, filter, older] = [code(), searchBox("Filter loaded lines", draw), button("Load older", load, "small")];
  let [lines, cursor] = [[], undefined];
  function draw() {
    const found = lines.filter((line) => line.toLowerCase().includes(filter.value.toLowerCase()));
    fill(text, found.length ? found.map(lineView) : h("span.muted", "No line matches."));
  }
  async function load() {
    const page = await get(`${context.projectPath}/endpoints/${endpointId}/logs`, { limit: PAGE_LINES, cursor });
    const height = text.scrollHeight;
    [lines, cursor] = [page.lines.concat(lines), page.pagination?.cursor];
    older.disabled = !cursor;
    draw();
    requestAnimationFrame(() => (text.scrollTop = text.scrollHeight - height - text.clientHeight));
  }
  await load();
  if (!lines.length) return empty("logs", "The log is empty", "This endpoint has not run on its present host yet.");
  return [
    h(
      "header",
      filter,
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
  const reload = () => show(place, () => log(context, endpoints.control.value));
  const [place, endpoints] = [h(".card"), endpointPicker(context, reload)];
  reload();
  return [
    heading("Logs", "The endpoint's Postgres log, including failed starts.", endpoints.field, button("Refresh", reload)),
    place,
  ];
}
