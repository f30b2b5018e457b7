// A textarea above a highlighted copy of its text, so that typing, undo and screen readers work natively.

import { KEYWORDS } from "./completion.js";
import { fill, h } from "./dom.js";
import { tokens } from "./lexer.js";
import { suggestions } from "./suggestions.js";

const HIGHLIGHT_MAX = 20_000;
const STYLES = { comment: "muted", string: "literal", number: "literal" };

/** @param {string} text */
export function highlight(text) {
  if (text.length > HIGHLIGHT_MAX) return text;
  const parts = [];
  let end = 0;
  for (const token of tokens(text)) {
    const style = KEYWORDS.includes(token.text.toLowerCase()) ? "keyword" : STYLES[token.kind];
    if (!style) continue;
    parts.push(text.slice(end, token.start), h(`span.${style}`, token.text));
    end = token.start + token.text.length;
  }
  return [...parts, text.slice(end)];
}

/** @param {string} text @param {{run: () => void, changed?: (text: string) => void, rows: number, catalog?: () => Promise<any>}} options */
export function editor(text, { run, changed, rows, catalog }) {
  const [copy, numbers] = [h("pre", { "aria-hidden": "true" }), h("pre")];
  function onscroll() {
    copy.style.translate = `${-area.scrollLeft}px ${-area.scrollTop}px`;
    numbers.style.translate = `0 ${-area.scrollTop}px`;
  }
  function positionOf(index) {
    const marker = h("span", " ");
    fill(copy, area.value.slice(0, index), marker);
    onscroll();
    const position = marker.getBoundingClientRect();
    fill(copy, highlight(area.value));
    return position;
  }
  function oninput() {
    const lines = area.value.split("\n");
    fill(copy, highlight(area.value));
    fill(numbers, lines.map((_, index) => index + 1).join("\n"));
    element.style.setProperty("--digits", Math.max(2, String(lines.length).length));
    changed?.(area.value);
  }
  function onkeydown(event) {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    run();
  }
  function set(value) {
    area.select();
    insert(value);
  }
  function load(value) {
    area.value = value;
    oninput();
  }
  function insert(value) {
    area.focus();
    document.execCommand("insertText", false, value); // unlike an assignment, it can be undone
  }
  const area = h("textarea", {
    "aria-label": "SQL",
    rows,
    wrap: "off",
    spellcheck: "false",
    autocapitalize: "off",
    oninput,
    onscroll,
    onkeydown,
  });
  const gutter = h(".gutter", { "aria-hidden": "true" }, numbers);
  const element = h(".editor", gutter, h(".text", copy, area), catalog && suggestions(area, positionOf, catalog));
  load(text);
  return { element, area, set, insert, load };
}
