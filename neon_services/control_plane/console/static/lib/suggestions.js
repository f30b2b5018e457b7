// The list of completions below the caret of a textarea.

import { complete } from "./completion.js";
import { fill, h } from "./dom.js";

const TEXT_MAX = 100_000;
const WIDTH_PX = 320;

/**
 * @param {HTMLTextAreaElement} area
 * @param {(index: number) => {left: number, bottom: number}} positionOf a character's place in the window
 * @param {() => Promise<import("./completion.js").Relation[] | string>} loadCatalog a string says why there is none
 */
export function suggestions(area, positionOf, loadCatalog) {
  const list = h("div", { id: "suggestions", role: "listbox", "aria-label": "Suggestions" });
  const note = h("small.muted");
  const element = h(
    ".suggestions",
    { hidden: true, onmousedown: (/** @type {Event} */ event) => event.preventDefault() },
    list,
    note,
  );
  /** @type {ReturnType<typeof complete>} */
  let offer = { start: 0, found: [] };
  // Enter stays a line break until the user has asked for the list or moved in it.
  let [active, isEngaged, turns] = [0, false, 0];
  /** @type {Awaited<ReturnType<typeof loadCatalog>>} */
  let catalog = "Loading the names…";

  function close() {
    turns++;
    element.hidden = true;
    area.removeAttribute("aria-activedescendant");
  }

  /** @param {number} index */
  function accept(index) {
    area.setSelectionRange(offer.start, area.selectionEnd);
    document.execCommand("insertText", false, offer.found[index].sql); // unlike an assignment, it can be undone
    close();
  }

  /** @param {number} index */
  function activate(index) {
    active = (index + offer.found.length) % offer.found.length;
    [...list.children].forEach((option, at) => (option.ariaSelected = String(at === active)));
    area.setAttribute("aria-activedescendant", list.children[active].id);
    list.children[active].scrollIntoView({ block: "nearest" });
  }

  function draw() {
    offer = complete(area.value, area.selectionEnd, typeof catalog === "string" ? [] : catalog);
    const typed = area.value.slice(offer.start, area.selectionEnd);
    const isFinished = offer.found.length === 1 && offer.found[0].sql === typed;
    element.hidden = !isEngaged && (!offer.found.length || isFinished);
    if (element.hidden) return;
    fill(
      list,
      offer.found.map(({ sql, note }, at) =>
        h("div", { role: "option", id: `suggestion-${at}`, onclick: () => accept(at) }, h("code", sql), h("small.muted", note)),
      ),
    );
    fill(note, typeof catalog === "string" ? catalog : offer.found.length ? "Tab inserts · Esc closes" : "Nothing matches.");
    const { left, bottom } = positionOf(offer.start);
    element.style.left = `${Math.max(8, Math.min(left - 10, innerWidth - WIDTH_PX - 8))}px`;
    element.style.top = `${bottom + 4}px`;
    if (offer.found.length) activate(0);
  }

  /** @param {boolean} isAsked */
  async function open(isAsked) {
    if (area.value.length > TEXT_MAX) return;
    const turn = ++turns;
    isEngaged = isAsked;
    draw();
    const [known, loaded] = [catalog, await loadCatalog()];
    catalog = loaded;
    if (turn === turns && loaded !== known) draw();
  }

  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    const hasOptions = !element.hidden && offer.found.length > 0;
    const isPlain = !(event.ctrlKey || event.metaKey || event.shiftKey || event.altKey || event.isComposing);
    if (event.ctrlKey && event.key === " ") open(true);
    else if (hasOptions && isPlain && (event.key === "ArrowDown" || event.key === "ArrowUp")) {
      isEngaged = true;
      activate(active + (event.key === "ArrowDown" ? 1 : -1));
    } else if (hasOptions && isPlain && (event.key === "Tab" || (event.key === "Enter" && isEngaged))) accept(active);
    else return void (event.key !== "Shift" && event.key.length > 1 && close());
    event.preventDefault();
  }

  area.ariaAutoComplete = "list";
  area.setAttribute("aria-controls", list.id);
  area.addEventListener("keydown", onkeydown);
  area.addEventListener("input", (event) => {
    const { data, inputType } = /** @type {InputEvent} */ (event);
    const isTyping = data?.length === 1 || inputType === "deleteContentBackward";
    const isInName = /(\.|[\p{L}_."][\p{L}\d_]+)$/u.test(
      area.value.slice(Math.max(0, area.selectionEnd - 64), area.selectionEnd),
    );
    if (isTyping && isInName) open(false);
    else close();
  });
  for (const name of ["blur", "pointerdown", "wheel"]) area.addEventListener(name, close);
  return element;
}
