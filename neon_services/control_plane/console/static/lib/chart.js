// One figure over time. The line breaks where the endpoint was suspended or the figure is unknown.

import { fill, h, svg } from "./dom.js";
import { dateTime, ticks } from "./format.js";
import { card } from "./ui.js";

/** In hours. */
export const RANGES = [
  ["1", "Last hour"],
  ["6", "Last 6 hours"],
  ["24", "Last 24 hours"],
  ["168", "Last 7 days"],
];

/**
 * @param {{title: string, format: (value: ?number) => string, least: number}} figure `least` is the smallest top of the axis
 * @param {{time: number, value: number, limit?: ?number}[]} points
 * @param {{from: number, to: number, gap: number}} span
 */
export function chart({ title, format, least }, points, { from, to, gap }) {
  const highest = points.length ? Math.max(...points.map((point) => point.value)) : null;
  const ceiling = Math.max(0, ...points.map((point) => point.limit ?? 0));
  const isNearLimit = highest > ceiling / 4 && highest <= ceiling; // a limit far above would flatten the line
  const top = isNearLimit ? ceiling : least * 2 ** Math.max(0, Math.ceil(Math.log2(highest / least)));
  const limits = ceiling <= top ? points.filter((point) => point.limit) : [];
  const y = (value) => 100 - (value / top) * 100;
  const x = (time) => ((time - from) / (to - from)) * 100;
  const runs = [];
  points.forEach((point, index) =>
    index && point.time - points[index - 1].time <= gap ? runs.at(-1).push(point) : runs.push([point]),
  );
  const shapes = runs.map((run) => {
    const line = `M${run.map(({ time, value }) => `${x(time)} ${y(value)}`).join("L")}h0`;
    return [svg("path.area", { d: `${line}V100H${x(run[0].time)}z` }), svg("path.line", { d: line })];
  });
  const steps = limits.filter((point, index) => point.limit !== limits[index - 1]?.limit);
  const limitPath = steps.map(({ time, limit }, index) => (index ? `H${x(time)}V${y(limit)}` : `M${x(time)} ${y(limit)}`));
  const limitLine = steps.length > 0 && svg("path.limit", { d: `${limitPath.join("")}H100` });
  const [reading, cursor] = [h("span.reading"), svg("path.cursor")];
  function read(point) {
    if (!point) return fill(reading, h("span.muted", "Not measured"));
    const time = to - from > 3_700_000 ? dateTime(point.time) : new Date(point.time).toLocaleTimeString("en-GB");
    const limit = point.limit ? h("span.limit", `limit ${format(point.limit)}`) : null;
    fill(reading, h("span.muted", time), h("strong", format(point.value)), limit);
  }
  function onpointermove(event) {
    const box = plot.getBoundingClientRect();
    const distance = (point) => Math.abs(x(point.time) - ((event.clientX - box.left) / box.width) * 100);
    const [nearest] = points.toSorted((a, b) => distance(a) - distance(b));
    if (nearest) cursor.setAttribute("d", `M${x(nearest.time)} 0v100`);
    read(nearest);
  }
  read(points.at(-1));
  const label = `${title}: at most ${format(highest)}`;
  const attributes = { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label, onpointermove };
  const plot = svg("svg", attributes, svg("path.rule", { d: "M0 0h100M0 50h100M0 100h100" }), limitLine, shapes, cursor);
  const axis = h(
    ".axis",
    ticks(from, to, 4).map(({ time, label }) => h("span", { style: { left: `${x(time)}%` } }, label)),
  );
  return card(
    title,
    reading,
    h(
      ".chart",
      h(
        ".scale",
        [top, top / 2, 0].map((value) => h("span", format(value))),
      ),
      plot,
      axis,
    ),
  );
}
