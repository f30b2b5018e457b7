// Shows the API's unified diff of two schemas.

import { h } from "./dom.js";
import { code, warning } from "./ui.js";

const BOILERPLATE =
  /^.?(--|-- (Name:|PostgreSQL database dump) .*|SET default_tablespace = '';|SET default_table_access_method = heap;)?$|^ SET /;
const LINES_MAX = 5000;

/** @param {string} diff */
export function diffView(diff) {
  const lines = diff
    .split("\n")
    .slice(2)
    // The head of a hunk names the statement above it, which matters only if the hunk begins inside that statement.
    .map((line, at, all) => (line[0] === "@" ? line.replace(/^.[\s)]/.test(all[at + 1]) ? /^@@.*?@@/ : /.*/, "⋯") : line))
    .filter((line) => !BOILERPLATE.test(line));
  const shown = lines
    .slice(0, LINES_MAX)
    .map((line) => h(`div.${{ "+": "good", "-": "bad" }[line[0]] ?? ""}`, line));
  return [
    code(shown),
    lines.length > shown.length && warning("The diff is cut off. neonctl branches schema-diff prints all of it."),
  ];
}
