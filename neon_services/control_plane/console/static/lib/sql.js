// The client of /sql. Values stay in Postgres's text form, so that no number loses digits.

import { send } from "./api.js";

/** @typedef {{fields: {name: string, dataTypeID: number}[], rows: (string | null)[][], tag?: string}} Result */

const ROWS_MAX = 500_000;
const BYTES_MAX = 128 * 2 ** 20;
const ERROR_FIELDS = { M: "message", C: "code", S: "severity", D: "detail", H: "hint", P: "position", W: "where" };
const NUMERIC_TYPES = new Set([20, 21, 23, 26, 700, 701, 1700]);
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

/** @param {string} name */
export const identifier = (name) => `"${name.replaceAll('"', '""')}"`;
/** @param {{dataTypeID: number}} field */
export const isNumeric = (field) => NUMERIC_TYPES.has(field.dataTypeID);

// An idle session in the proxy's pool would block DROP DATABASE.
const post = (uri, body, signal, headers) =>
  send("/sql", {
    method: "POST",
    signal,
    body: JSON.stringify(body),
    headers: { "Neon-Connection-String": uri, "Neon-Pool-Opt-In": "false", ...headers },
  });

/** Runs exactly one statement and rolls it back; its rows as objects. @param {string} uri @param {string} query @param {{params?: unknown[], signal?: AbortSignal}} [options] */
export async function lookUp(uri, query, { params, signal } = {}) {
  // The comment keeps the console's own statements off its list of slow queries.
  // Without the chained transaction, the proxy's COMMIT would put a warning into the log.
  const queries = [{ query: query.replace(/^SELECT/, "SELECT /* console */"), params }, { query: "ROLLBACK AND CHAIN" }];
  return (await (await post(uri, { queries }, signal, { "Neon-Raw-Text-Output": "true" })).json()).results[0].rows;
}

/** Collects the messages of the Postgres protocol that answer a script. */
class Outcome {
  /** @type {Result[]} */
  results = [];
  notices = [];
  error = null;
  /** From ReadyForQuery: I, or T or E in a transaction. */
  transaction = null;
  rowCount = 0;
  #current = null;
  #buffer = new Uint8Array(0);
  #filled = 0;

  feed(chunk) {
    if (this.#filled + chunk.length > this.#buffer.length) {
      const grown = new Uint8Array(2 * (this.#filled + chunk.length));
      grown.set(this.#buffer);
      this.#buffer = grown;
    }
    this.#buffer.set(chunk, this.#filled);
    this.#filled += chunk.length;
    const view = new DataView(this.#buffer.buffer);
    let at = 0;
    for (let end; at + 5 <= this.#filled && (end = at + 1 + view.getInt32(at + 1)) <= this.#filled; at = end) {
      this.#message(String.fromCharCode(this.#buffer[at]), view, at + 5, end);
    }
    this.#buffer.copyWithin(0, at, this.#filled);
    this.#filled -= at;
  }

  #text(from, to) {
    return decoder.decode(this.#buffer.subarray(from, to));
  }

  #begin(fields) {
    this.results.push((this.#current = { fields, rows: [] }));
  }

  #add(row) {
    if (++this.rowCount <= ROWS_MAX) this.#current.rows.push(row);
  }

  #message(tag, view, at, end) {
    if (tag === "D") {
      const row = [];
      for (at += 2; at < end;) {
        const length = view.getInt32(at);
        at += 4;
        row.push(length < 0 ? null : this.#text(at, (at += length)));
      }
      this.#add(row);
    } else if (tag === "T") {
      const fields = [];
      for (at += 2; at < end; at += 19) {
        fields.push({ name: this.#text(at, (at = this.#buffer.indexOf(0, at))), dataTypeID: view.getUint32(at + 7) });
      }
      this.#begin(fields);
    } else if (tag === "C") {
      if (!this.#current) this.#begin([]);
      this.#current.tag = this.#text(at, end - 1);
      this.#current = null;
    } else if (tag === "E" || tag === "N") {
      const parts = this.#text(at, end)
        .split("\0")
        .filter((part) => part[0] in ERROR_FIELDS);
      const report = Object.fromEntries(parts.map((part) => [ERROR_FIELDS[part[0]], part.slice(1)]));
      if (tag === "N") this.notices.push(`${report.severity}: ${report.message}`);
      else this.error = Object.assign(new Error(), report);
    } else if (tag === "H") this.#begin([{ name: "COPY" }]);
    else if (tag === "d") this.#add([this.#text(at, end).replace(/\n$/, "")]);
    else if (tag === "Z") this.transaction = this.#text(at, end);
  }
}

/** Runs a script; an error of Postgres is part of the outcome. @param {string} uri @param {string} query @param {AbortSignal} signal */
export async function runScript(uri, query, signal) {
  const reader = (await post(uri, { query }, signal, { Accept: "application/x-postgres-messages" })).body.getReader();
  const outcome = new Outcome();
  const lost = new Error("The connection ended before the result was complete. The statements may have taken effect.");
  for (let received = 0; ;) {
    const { value, done } = await reader.read().catch(() => Promise.reject(signal.aborted ? signal.reason : lost));
    if (done) break;
    outcome.feed(value);
    if ((received += value.length) > BYTES_MAX || outcome.rowCount > ROWS_MAX) {
      await reader.cancel();
      outcome.error = new Error("The result is cut off at 500,000 rows or 128 MiB. Add a LIMIT, or use psql.");
      outcome.error.hint = "The script was cancelled unless it had finished: check any changes that it makes.";
      break;
    }
  }
  if (!outcome.transaction) outcome.error ??= lost;
  return outcome;
}
