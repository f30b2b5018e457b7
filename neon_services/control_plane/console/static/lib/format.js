// Numbers and times as people read them. An unknown figure is a dash, never 0.

const UNKNOWN = "–";
const numbers = new Intl.NumberFormat("en", { maximumFractionDigits: 2 });
const short = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const dates = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/** @param {?number} value */
export const number = (value) => (value == null ? UNKNOWN : numbers.format(value));
/** @param {?number} ratio */
export const percent = (ratio) => (ratio == null ? UNKNOWN : `${short.format(ratio * 100)}%`);
/** @param {number} value @param {string} noun */
export const count = (value, noun, plural = `${noun}s`) => `${number(value)} ${value === 1 ? noun : plural}`;
/** @param {string | number | undefined} time */
export const dateTime = (time) => (time ? dates.format(new Date(time)) : UNKNOWN);
/** For the names of branches and snapshots. @param {number} time */
export const stamp = (time) => new Date(time).toISOString().slice(0, 19).replace("T", "_").replaceAll(":", "");

function scaled(value, units) {
  if (value == null) return UNKNOWN;
  const [name, size] = Object.entries(units).findLast(([, size], index) => !index || value >= size);
  return `${short.format(value / size)} ${name}`;
}

/** @param {?number} value */
export const bytes = (value) => scaled(value, { B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 });
/** @param {?number} seconds */
export function duration(seconds) {
  if (seconds >= 86400) return count(Math.round(seconds / 8640) / 10, "day");
  if (!(seconds >= 60)) return seconds === 0 ? "0 s" : scaled(seconds, { ms: 1e-3, s: 1 });
  const [total, large, small] = seconds < 3600 ? [Math.round(seconds), "min", "s"] : [Math.round(seconds / 60), "h", "min"];
  return `${Math.floor(total / 60)} ${large}${total % 60 ? ` ${total % 60} ${small}` : ""}`;
}

/** In one unit. @param {number} seconds */
export function roughly(seconds) {
  if (seconds >= 47.5 * 3600) return `${Math.round(seconds / 86400)} days`;
  return seconds >= 3540 ? `${Math.round(seconds / 3600)} h` : `${Math.ceil(seconds / 60)} min`;
}

/** A time as a datetime-local field takes it, to the millisecond. @param {number} time */
export const localTime = (time) => new Date(time - new Date(time).getTimezoneOffset() * 60_000).toISOString().slice(0, -1);

const STEPS_S = [5, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 10800, 21600, 43200, 86400, 172800, 604800];

/** Round local times for an axis. @param {number} from @param {number} to @param {number} most */
export function ticks(from, to, most) {
  const wanted = (to - from) / most / 1000;
  const seconds = STEPS_S.find((step) => step >= wanted) ?? Math.ceil(wanted / 604800) * 604800;
  const [step, offset] = [seconds * 1000, new Date(to).getTimezoneOffset() * 60_000];
  const found = [];
  for (let time = Math.ceil((from - offset) / step) * step + offset; time <= to; time += step) {
    const isDay = (time - offset) % 86_400_000 === 0;
    const style = isDay ? { day: "numeric", month: "short" } : { timeStyle: seconds < 60 ? "medium" : "short" };
    found.push({ time, label: new Date(time).toLocaleString("en-GB", style) });
  }
  return found;
}
