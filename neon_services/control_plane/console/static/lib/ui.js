// The parts that pages are made of, including their empty, loading and error states.

import { session } from "./api.js";
import { fill, h } from "./dom.js";
import { icon } from "./icons.js";

/** @typedef {import("./dom.js").Content} Content */

/** An error stays until it is dismissed. @param {string | Error} message */
export function toast(message) {
  const failed = message instanceof Error;
  const element = failed
    ? h(
        ".toast.bad",
        h("span", message.message),
        button("Dismiss", () => element.remove(), "small"),
      )
    : h(".toast", message);
  document.getElementById("toasts").append(element);
  if (!failed) setTimeout(() => element.remove(), 4000);
}

/** It acts once on a double click, is busy while its action runs, and shows a failure. @param {Content} label @param {() => unknown} action */
export function button(label, action, kind = "", attributes = {}) {
  async function onclick(event) {
    if (element.ariaBusy || event.detail > 1) return;
    element.ariaBusy = "true";
    try {
      await action();
    } catch (error) {
      if (error.name !== "AbortError" && error.status !== 401) toast(error);
    } finally {
      element.ariaBusy = null;
    }
  }
  const element = h(`button.button.${kind}`, { type: "button", onclick, ...attributes }, label);
  return element;
}

/** A button that is left out where the user may change nothing. @type {typeof button} */
export const writeButton = (...parts) => !session.locked && button(...parts);

/** @param {() => string} text */
export function copyButton(text) {
  const element = button("Copy", async () => {
    await navigator.clipboard.writeText(text());
    fill(element, "Copied");
    setTimeout(() => fill(element, "Copy"), 1500);
  });
  return element;
}

/** @param {...Content} content */
export const actions = (...content) => h(".actions", content);
/** @param {string} text */
export const badge = (text, kind = "") => h(`span.badge.${kind}`, text);
/** @param {string} text @param {"good" | "warn" | "bad" | ""} kind */
export const status = (text, kind) => h(`span.status.${kind}`, text);
/** @param {Content} text */
export const code = (text) => h("pre.code", { tabindex: 0 }, text);
/** @param {...Content} content */
export const warning = (...content) => h(".notice.warn", icon("alert"), h("div", content));

/** @param {Content} title @param {Content} subtitle @param {...Content} buttons */
export const heading = (title, subtitle, ...buttons) =>
  h(".heading", h("div", h("h1", title), h("p.muted", subtitle)), actions(buttons));

/** @param {string} title @param {Content} buttons @param {...Content} content */
export const card = (title, buttons, ...content) =>
  h("section.card", { "aria-label": title }, h("header", h("h2", title), actions(buttons)), content);

/** @param {Record<string, Content>} values */
export const facts = (values, kind = "facts") =>
  h(
    `dl.${kind}`,
    Object.entries(values).map(([name, value]) => value && h("div", h("dt", name), h("dd", value))),
  );

/** @param {string} symbol @param {string} title @param {Content} text @param {...Content} buttons */
export const empty = (symbol, title, text, ...buttons) =>
  h(".empty", icon(symbol), h("h2", title), h("p.muted", text), actions(buttons));

export const loading = (text = "Loading…") => h(".loading", { role: "status" }, h("span.muted", text), h("i"), h("i"), h("i"));

/** @param {Error & {detail?: string, hint?: string}} error @param {() => unknown} [retry] */
export function failure(error, retry) {
  const more = [error.detail, error.hint, error.where].map((text) => text && h("p", text));
  return h(
    ".notice.bad",
    { role: "alert" },
    icon("alert"),
    h("div", error.message, more),
    retry && button("Try again", retry, "small"),
  );
}

const latest = new WeakMap();

/** Shows what `make` returns, or its error; a later call supersedes this one. @param {Element} place @param {() => Content | Promise<Content>} make @param {Content} [meanwhile] */
export async function show(place, make, meanwhile = loading()) {
  const turn = Symbol();
  latest.set(place, turn);
  if (meanwhile) fill(place, meanwhile);
  let content;
  try {
    content = await make();
  } catch (error) {
    content = failure(error, () => show(place, make, meanwhile ?? undefined));
  }
  if (latest.get(place) !== turn) return;
  const focused = place.querySelector(":focus")?.id;
  fill(place, content);
  if (focused) document.getElementById(focused)?.focus({ preventScroll: true });
}

/** An element that loads its own content. @param {() => Promise<Content>} make */
export function deferred(make) {
  const place = h("div");
  show(place, make);
  return place;
}

/** Repeats an action while the tab is visible. @param {number} seconds @param {AbortSignal} signal @param {() => Promise<void>} action */
export function poll(seconds, signal, action) {
  setTimeout(async () => {
    if (signal.aborted) return;
    if (!document.hidden) await action();
    poll(seconds, signal, action);
  }, seconds * 1000);
}

/** On a phone each row becomes a block. The column "Actions" has no visible title. @param {object[]} rows @param {Record<string, (row: object) => Content>} columns */
export function table(rows, columns) {
  const titles = Object.keys(columns);
  const head = h(
    "tr",
    titles.map((title) => h("th", { scope: "col" }, title === "Actions" ? h("span.hidden", title) : title)),
  );
  const body = rows.map((row) =>
    h(
      "tr",
      titles.map((title) => h("td", { "data-title": title }, columns[title](row))),
    ),
  );
  return h(".scroll", h("table", h("thead", head), h("tbody", body)));
}
