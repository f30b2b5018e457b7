// Busy backends over time, stacked by their waits. Dragging selects a period.

import { fill, h, svg } from "./dom.js";
import { dateTime, number, ticks } from "./format.js";
import { card } from "./ui.js";

/**
 * @typedef {{since: string, until: string}} Period
 * @typedef {{time: string, waits: Record<string, number>}} Point
 * @typedef {Period & {gaps: Period[], suspended: Period[], step_seconds: number, points: Point[]}} Activity
 */

const OTHER = "Other waits";
const NAMED_WAITS = 7;
const LEAST_DRAG_PX = 4;
const HUES = ["blue", "violet", "cyan", "pink", "olive", "brown", "navy"];

/** @param {number[]} values */
const sum = (values) => values.reduce((a, b) => a + b, 0);

/** The colors of the largest waits, from the bottom of the stack. CPU and the largest lock keep theirs. @param {Point[]} points */
function colorsOf(points) {
  /** @type {Map<string, number>} */
  const totals = new Map();
  for (const [wait, value] of points.flatMap((point) => Object.entries(point.waits))) totals.set(wait, (totals.get(wait) ?? 0) + value);
  const waits = [...totals].sort((a, b) => b[1] - a[1]).map(([wait]) => wait);
  const [lock, hues] = [waits.find((wait) => wait.startsWith("Lock:")), [...HUES]];
  const hueOf = (/** @type {string} */ wait) => (wait === "CPU" ? "good" : wait === lock ? "bad" : hues.shift());
  const colors = new Map(waits.slice(0, NAMED_WAITS).map((wait) => [wait, `var(--${hueOf(wait)})`]));
  return waits.length > NAMED_WAITS ? colors.set(OTHER, "var(--muted)") : colors;
}

/**
 * @param {Activity} activity
 * @param {(since: number, until: number) => void} onselect
 * @returns {{element: HTMLElement, mark: (since: number, until: number) => void}} `mark` shows a selection, and none for NaN
 */
export function waitChart({ since, until, gaps, suspended, step_seconds: stepSeconds, points }, onselect) {
  const [from, to, step, colors] = [Date.parse(since), Date.parse(until), stepSeconds * 1000, colorsOf(points)];
  const highest = Math.max(0, ...points.map((point) => sum(Object.values(point.waits))));
  const top = 2 ** Math.max(0, Math.ceil(Math.log2(highest)));
  const x = (/** @type {number} */ time) => Math.min(100, Math.max(0, ((time - from) / (to - from)) * 100));
  const place = (/** @type {number} */ a, /** @type {number} */ b) => ({ left: `${x(a)}%`, width: `${x(b) - x(a)}%` });
  const floors = points.map(() => 100);
  const layers = [...colors].map(([name, color]) => {
    const bars = points.map(({ time, waits }, index) => {
      const parts = Object.entries(waits).filter(([wait]) => (colors.has(wait) ? wait : OTHER) === name);
      const [height, start] = [(sum(parts.map(([, value]) => value)) / top) * 100, Date.parse(time)];
      floors[index] -= height;
      return height ? `M${x(start)} ${floors[index]}H${x(start + step)}v${height}H${x(start)}z` : "";
    });
    return svg("path.layer", { d: bars.join(""), style: { "--tone": color } });
  });
  /** @param {string} kind @param {Period[]} periods */
  const bands = (kind, periods) => periods.map((one) => h(`i.${kind}`, { style: place(Date.parse(one.since), Date.parse(one.until)) }));

  const [reading, selection] = [h("span.reading", h("span.muted", "Drag to select a period")), h("i.selection", { hidden: true })];
  /** @param {number} time */
  function describe(time) {
    const covers = (/** @type {Period} */ one) => Date.parse(one.since) <= time && time < Date.parse(one.until);
    if (gaps.some(covers)) return "Gap: nothing is known";
    if (suspended.some(covers)) return "Suspended";
    const point = points.find((one) => Date.parse(one.time) <= time && time < Date.parse(one.time) + step);
    const waits = Object.entries(point?.waits ?? {}).sort((a, b) => b[1] - a[1]);
    return waits.slice(0, 3).map(([wait, value]) => `${wait} ${number(value)}`).join(", ") || "Idle";
  }
  /** @param {number} a @param {number} b */
  function mark(a, b) {
    selection.hidden = !(a < b);
    Object.assign(selection.style, place(a, b));
  }
  /** @param {PointerEvent} event */
  function timeAt(event) {
    const box = plot.getBoundingClientRect();
    return from + Math.min(1, Math.max(0, (event.clientX - box.left) / box.width)) * (to - from);
  }
  /** @type {?{start: PointerEvent, style: string, hidden: HTMLElement["hidden"]}} */
  let drag = null;
  /** The period that the drag covers, in whole seconds. @param {PointerEvent} event @returns {?[number, number]} */
  function dragged(event) {
    if (!drag || Math.abs(event.clientX - drag.start.clientX) < LEAST_DRAG_PX) return null;
    const seconds = [timeAt(drag.start) / 1000, timeAt(event) / 1000];
    return [Math.floor(Math.min(...seconds)) * 1000, Math.ceil(Math.max(...seconds)) * 1000];
  }
  function onpointercancel() {
    if (drag) [selection.style.cssText, selection.hidden] = [drag.style, drag.hidden];
    drag = null;
  }
  const handlers = {
    onpointercancel,
    /** @param {PointerEvent} event */
    onpointerdown(event) {
      if (event.button) return;
      drag = { start: event, style: selection.style.cssText, hidden: selection.hidden };
      plot.setPointerCapture(event.pointerId);
    },
    /** @param {PointerEvent} event */
    onpointermove(event) {
      const period = dragged(event);
      if (period) mark(...period);
      fill(reading, h("span.muted", dateTime(timeAt(event))), h("strong", describe(timeAt(event))));
    },
    /** @param {PointerEvent} event */
    onpointerup(event) {
      const period = dragged(event);
      onpointercancel();
      if (period) onselect(...period);
    },
  };
  const rules = svg("path.rule", { d: "M0 0h100M0 50h100M0 100h100" });
  const plot = h(
    ".plot",
    { role: "img", "aria-label": `Busy backends: at most ${number(highest)}`, ...handlers },
    bands("suspended", suspended),
    bands("gap", gaps),
    svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, rules, layers),
    selection,
  );
  const scale = h(".scale", [top, top / 2, 0].map((value) => h("span", number(value))));
  const axis = h(".axis", ticks(from, to, 6).map(({ time, label }) => h("span", { style: { left: `${x(time)}%` } }, label)));
  const legend = h(
    ".legend",
    [...colors].map(([name, color]) => h("span", h("i", { style: { "--tone": color } }), name)),
    h("span", h("i.suspended"), "Suspended"),
    h("span", h("i.gap"), "Gap: nothing is known"),
  );
  return { element: card("Busy backends", reading, h(".chart.waits", scale, plot, axis), legend), mark };
}
