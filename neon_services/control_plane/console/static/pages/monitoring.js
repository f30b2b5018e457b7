import { get, now } from "../lib/api.js";
import { chart } from "../lib/chart.js";
import { endpointPicker } from "../lib/connection.js";
import { h } from "../lib/dom.js";
import { bytes, number, percent } from "../lib/format.js";
import { empty, heading, poll, show } from "../lib/ui.js";

const FIGURES = {
  cpu_cores: { title: "CPU cores", format: number, least: 0.5 },
  memory_bytes: { title: "Memory", format: bytes, least: 2 ** 26 },
  connections: { title: "Connections", format: number, least: 10 },
  cache_hit_ratio: { title: "Cache hit rate", format: percent, least: 1 },
  lag_bytes: { title: "WAL lag", format: bytes, least: 2 ** 20 },
};

/** @param {import("../lib/context.js").Context} context */
export default function monitoringPage(context) {
  const [place, endpoints] = [h("div"), endpointPicker(context, () => show(place, charts))];
  async function charts() {
    const { samples, interval_seconds: interval } = await get(
      `${context.projectPath}/endpoints/${endpoints.control.value}/metrics`,
    );
    if (!samples.length)
      return h(
        ".card",
        empty(
          "monitoring",
          "No measurements in the last hour",
          "Charts appear while the endpoint runs. This page does not start it.",
        ),
      );
    const span = { from: Math.min(Date.parse(samples[0].time), now() - 120_000), to: now(), gap: 2500 * interval };
    const points = (name) =>
      samples
        .filter((sample) => sample[name] != null)
        .map((sample) => ({ time: Date.parse(sample.time), value: sample[name] }));
    return h(
      ".columns",
      Object.entries(FIGURES).map(([name, figure]) => chart(figure, points(name), span)),
    );
  }
  show(place, charts);
  poll(10, context.signal, () => show(place, charts, null));
  return [heading("Monitoring", "The last hour. Lines break while the endpoint is suspended.", endpoints.field), place];
}
