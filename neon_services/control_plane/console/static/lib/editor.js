// A textarea above a highlighted copy of its text, so that typing, undo and screen readers work natively.

import { fill, h } from "./dom.js";

const HIGHLIGHT_MAX = 20_000;
const KEYWORDS =
  `add all alter analyze and as asc begin between by case check column commit constraint copy create cross default delete
desc distinct do drop else end exists explain extension false foreign from full function grant group having if ilike in index inner
insert into is join key left like limit not null offset on or order over partition primary references returning revoke right rollback
schema select set show table then to true truncate union unique update using vacuum values view when where with`.split(/\s/);
const TOKEN = new RegExp(String.raw`(--.*|/\*[^]*?\*/)|('[^']*'|\b\d+\b)|("[^"]*")|\b(${KEYWORDS.join("|")})\b`, "i");
const KINDS = [null, "muted", "literal", null, "keyword"];

/** @param {string} text */
export function highlight(text) {
  if (text.length > HIGHLIGHT_MAX) return text;
  return text
    .split(TOKEN)
    .map((part, index) => (part && KINDS[index % KINDS.length] ? h(`span.${KINDS[index % KINDS.length]}`, part) : part));
}

/** @param {string} text @param {{run: () => void, changed?: (text: string) => void, rows: number}} options */
export function editor(text, { run, changed, rows }) {
  const copy = h("pre", { "aria-hidden": "true" });
  const onscroll = () => (copy.style.translate = `${-area.scrollLeft}px ${-area.scrollTop}px`);
  function oninput() {
    fill(copy, highlight(area.value));
    changed?.(area.value);
  }
  function onkeydown(event) {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    run();
  }
  function set(value) {
    area.focus();
    area.select();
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
  area.value = text;
  oninput();
  return { element: h(".editor", copy, area), area, set };
}
