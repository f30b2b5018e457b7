import { get, now } from "../lib/api.js";
import { chart, RANGES } from "../lib/chart.js";
import { endpointPicker } from "../lib/connection.js";
import { h } from "../lib/dom.js";
import { bytes, duration, number, percent } from "../lib/format.js";
import { field, select } from "../lib/forms.js";
import { empty, heading, poll, show, warning } from "../lib/ui.js";

const FIGURES = {
  cpu_cores: { title: "CPU cores", format: number, least: 0.02, limit: "cpu_limit_cores" },
  memory_bytes: { title: "Memory", format: bytes, least: 2 ** 26, limit: "memory_limit_bytes" },
  connections: { title: "Connections", format: number, least: 2, limit: "connections_limit" },
  cache_hit_ratio: { title: "Shared buffer hit rate", format: percent, least: 1 },
  lag_bytes: { title: "WAL lag", format: bytes, least: 2 ** 14 },
};
// The week's history does not have these.
const RECENT_FIGURES = {
  local_cache_hit_ratio: { title: "Local cache hit rate", format: percent, least: 1 },
  working_set_bytes: { title: "Working set", format: bytes, least: 2 ** 20 },
  rows_per_second: { title: "Rows written per second", format: number, least: 1 },
  deadlocks: { title: "Deadlocks", format: number, least: 2 },
  size_bytes: { title: "Size of the databases", format: bytes, least: 2 ** 20 },
};

/** Misses alone are no reason: a cache that is still filling has many. @param {Record<string, any>[]} samples */
function cacheAdvice(samples) {
  const short = samples.slice(-30).findLast((one) => one.working_set_bytes > one.cache_limit_bytes && (one.local_cache_hit_ratio ?? 1) < 0.9);
  if (!short) return null;
  const sizes = `The working set is ${bytes(short.working_set_bytes)}, and the local cache keeps ${bytes(short.cache_limit_bytes)}.`;
  return warning(`${sizes} A larger cache would help if these pages are read repeatedly.`);
}

/** The status of the cluster has the same rule: three of the last thirty samples. @param {Record<string, any>[]} samples */
function sizeAdvice(samples) {
  if (samples.slice(-30).filter((one) => one.held_back).length < 3) return null;
  return warning("This endpoint waits for its CPU limit while its host has idle cores. Raise its maximum size on the branch's page.");
}

/** @param {import("../lib/context.js").Context} context */
export default function monitoringPage(context) {
  const [place, endpoints] = [h("div"), endpointPicker(context, () => show(place, charts))];
  const range = select("hours", RANGES, context.query.get("hours"), { onchange });
  function onchange() {
    context.remember({ hours: range.value });
    show(place, charts);
  }
  async function charts() {
    const hours = Number(range.value);
    const { samples, interval_seconds: interval } = await get(
      `${context.projectPath}/endpoints/${endpoints.control.value}/metrics`,
      { hours },
    );
    if (!samples.length)
      return h(
        ".card",
        empty(
          "monitoring",
          "No measurements in this range",
          "A longer range may have some. New ones appear while the endpoint runs; this page does not start it.",
        ),
      );
    const from = hours > 1 ? now() - hours * 3_600_000 : now() - 120_000;
    const span = { from: Math.min(Date.parse(samples[0].time), from), to: now(), gap: (interval + 15) * 1000 };
    const points = (name, limit) =>
      samples
        .filter((sample) => sample[name] != null)
        .map((sample) => ({ time: Date.parse(sample.time), value: sample[name], limit: sample[limit] }));
    const merged = interval > 10 && ": the mean of CPU and hit rate, and the peak of the others";
    return h(
      ".stack",
      sizeAdvice(samples),
      cacheAdvice(samples),
      h(
        ".columns",
        Object.entries({ ...FIGURES, ...(hours === 1 && RECENT_FIGURES) }).map(([name, figure]) => chart(figure, points(name, figure.limit), span)),
      ),
      h(
        "p.muted",
        `A point stands for ${duration(interval)}`,
        merged,
        ". The history starts again when the endpoint moves to another host.",
      ),
    );
  }
  show(place, charts);
  poll(10, context.signal, () => range.value === "1" && show(place, charts, null));
  poll(60, context.signal, () => range.value !== "1" && show(place, charts, null));
  const subtitle = "A dashed line is a limit that is near. Lines break while the endpoint is suspended.";
  return [heading("Monitoring", subtitle, endpoints.field, field("Range", range)), place];
}
