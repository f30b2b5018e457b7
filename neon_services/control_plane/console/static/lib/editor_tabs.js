// The SQL editor's tabs, each with its own text, running query and result.

import { fill, h } from "./dom.js";
import { icon } from "./icons.js";
import { button, empty } from "./ui.js";

const TITLE_CHARACTERS = 22;
const NO_RESULT = "Run the script, or a selected part of it. That starts the endpoint if it is suspended.";

/** @param {string} text @returns {{text: string, output: HTMLElement, running?: AbortController}} */
const newTab = (text) => ({ text, output: h("section.card", { "aria-label": "Result" }, empty("sql", "No result yet", NO_RESULT)) });

export class EditorTabs {
  bar = h(".tabs");
  result = h("div");

  /** @param {import("./history.js").History} history @param {(text: string) => void} load @param {(text: string) => void} closed */
  constructor(history, load, closed) {
    const { texts, active } = history.drafts;
    this.history = history;
    this.load = load;
    this.closed = closed;
    this.all = texts.map(newTab);
    this.current = this.all[active];
    fill(this.result, this.current.output);
  }

  /** @param {string} text */
  changed(text) {
    this.current.text = text;
    this.history.drafts = { texts: this.all.map((tab) => tab.text), active: this.all.indexOf(this.current) };
    const entries = this.all.map((tab, at) => {
      const title = `${at + 1} · ${tab.text.trim().slice(0, TITLE_CHARACTERS) || "Empty"}`;
      const close = button(icon("close"), () => this.#close(at), "bare", { "aria-label": `Close tab ${at + 1}` });
      const state = { "aria-current": tab === this.current && "true" };
      return h("span", state, button(title, () => this.#open(at), "bare"), this.all.length > 1 && close);
    });
    fill(this.bar, entries, h("span", button("New tab", () => this.#open(this.all.push(newTab("")) - 1), "bare")));
  }

  /** @param {number} at */
  #open(at) {
    this.current = this.all[at];
    fill(this.result, this.current.output);
    this.load(this.current.text);
  }

  /** @param {number} at */
  #close(at) {
    const [tab] = this.all.splice(at, 1);
    tab.running?.abort();
    if (tab.text.trim()) this.closed(tab.text);
    this.#open(tab === this.current ? Math.max(0, at - 1) : this.all.indexOf(this.current));
  }
}
