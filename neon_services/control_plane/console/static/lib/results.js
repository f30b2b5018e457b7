// What a script has returned: its rows, notices and error.

import { csv, isEscaped } from "./csv.js";
import { download, fill, h } from "./dom.js";
import { count, duration } from "./format.js";
import { inform, select } from "./forms.js";
import { grid } from "./grid.js";
import { actions, button, code, failure, status, warning } from "./ui.js";

const NOTICES_MAX = 1000;

/** @param {import("./sql.js").Result} result @param {string} name */
export function csvButton(result, name, label = "Download CSV") {
  function save() {
    download(`${name}.csv`, csv(result), "text/csv");
    if (!result.rows.some((row) => row.some(isEscaped))) return;
    const text =
      "Values that begin with =, +, - or @ have a leading ' in the file, so that no spreadsheet runs them as formulas.";
    inform("The file is not an exact copy", h("p", text, " To move data, use psql's ", h("code", "\\copy"), "."));
  }
  return button(label, save, "small");
}

/** @param {Awaited<ReturnType<import("./sql.js").runScript>>} outcome @param {number} [seconds] */
export function outcomeView({ results, notices, error, transaction }, seconds) {
  const [summary, buttons, rows] = [h("span", { role: "status" }), actions(), h("div")];
  function choose(index) {
    const result = results[index];
    const hasRows = result.fields.length > 0;
    fill(
      summary,
      status(hasRows ? count(result.rows.length, "row") : result.tag, transaction === "I" && !error ? "good" : "warn"),
    );
    fill(buttons, hasRows && csvButton(result, "result"));
    fill(rows, hasRows && grid(result));
  }
  const withRows = results.findLastIndex((result) => result.fields.length);
  const chosen = withRows < 0 ? results.length - 1 : withRows;
  if (results.length) choose(chosen);
  const options = results.map((result, index) => [index, `${index + 1}: ${result.tag ?? "incomplete"}`]);
  const picker =
    results.length > 1 && select("", options, chosen, { "aria-label": "Statement", onchange: () => choose(picker.value) });
  const omitted = notices.length > NOTICES_MAX && `${count(notices.length - NOTICES_MAX, "earlier notice")} omitted\n`;
  return [
    error && failure(error),
    error &&
      transaction &&
      results[0]?.tag &&
      warning("The earlier statements were rolled back, except those before a COMMIT."),
    transaction === "T" &&
      warning("The open transaction was rolled back. Each run has its own session: end the script with COMMIT."),
    results.length > 0 && [h(".toolbar", picker, summary, seconds && h("span.muted", duration(seconds)), buttons), rows],
    !results.length && !error && h("p.padded.muted", "The script has no statement."),
    notices.length > 0 && code([omitted, notices.slice(-NOTICES_MAX).join("\n")]),
  ];
}
