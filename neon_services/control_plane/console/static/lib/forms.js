// Form fields and modal dialogs.

import { fill, h } from "./dom.js";
import { actions, button, code, copyButton, failure, toast, warning } from "./ui.js";

/** @typedef {import("./dom.js").Content} Content */

let fields = 0;

/** @param {string} label @param {HTMLElement} control @param {Content} [hint] */
export function field(label, control, hint) {
  control.id = `field-${++fields}`;
  if (hint) control.setAttribute("aria-describedby", `${control.id}-hint`);
  return h(
    ".field",
    h("label", { for: control.id }, label),
    control,
    hint && h("small.muted", { id: `${control.id}-hint` }, hint),
  );
}

/** Spaces alone do not fill a required text field. @param {string} name */
export function input(name, attributes = {}) {
  const pattern = attributes.required && !attributes.type && ".*\\S.*";
  return h("input", { name, pattern, autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...attributes });
}

/** For a value that a change replaces as a whole, or that the user has relied on. @param {string} name @param {unknown} shown @param {unknown} present */
export function requireUnchanged(name, shown, present) {
  if (JSON.stringify(shown) !== JSON.stringify(present))
    throw new Error(`Someone has changed ${name} since this page was loaded. Nothing was done. Reload the page.`);
}

/** @param {string} label @param {() => void} oninput */
export const searchBox = (label, oninput) => input("", { type: "search", placeholder: label, "aria-label": label, oninput });

/** @param {string} name @param {string} label @param {boolean} [checked] */
export const checkbox = (name, label, checked) => h("label.check", h("input", { type: "checkbox", name, checked }), label);

/** @param {string} name @param {Array} options values, or pairs of value and label @param {string | number} [chosen] @returns {HTMLSelectElement} */
export function select(name, options, chosen, attributes = {}) {
  const pairs = options.map((option) => (Array.isArray(option) ? option : [option, option]));
  return h(
    "select",
    { name, ...attributes },
    pairs.map(([value, label]) => h("option", { value, selected: value === chosen }, label)),
  );
}

/** A form that keeps its input and shows the error when `submit` fails. @param {Content} content @param {string} label @param {(values: object) => unknown} submit */
export function form(content, label, submit, { kind = "primary", cancel } = {}) {
  const [problem, send] = [h("div"), h(`button.button.${kind}`, label)];
  async function onsubmit(event) {
    event.preventDefault();
    if (send.ariaBusy) return;
    send.ariaBusy = "true";
    fill(problem);
    if (cancel) fill(cancel, "Close"); // closing does not take the request back
    try {
      await submit(Object.fromEntries(new FormData(element)));
    } catch (error) {
      if (element.isConnected) fill(problem, failure(error)).scrollIntoView({ block: "nearest" });
      else if (error.status !== 401) toast(error);
    } finally {
      send.ariaBusy = null;
      if (cancel) fill(cancel, "Cancel");
    }
  }
  const element = h("form.stack", { onsubmit }, content, problem, actions(cancel, send));
  return element;
}

function modal(title, content) {
  const element = h("dialog.stack", { "aria-label": title, onclose: () => element.remove() }, h("h2", title), content);
  document.body.append(element);
  element.showModal();
  return element;
}

/** A dialog that only shows something. @param {string} title @param {Content} content @param {...Content} buttons */
export function inform(title, content, ...buttons) {
  const element = modal(title, [
    content,
    actions(
      buttons,
      button("Close", () => element.close()),
    ),
  ]);
  return element;
}

/** @param {string} title @param {string} text @param {Content} [note] */
export const showText = (title, text, note) =>
  inform(
    title,
    [note && h("p.muted", note), code(text)],
    copyButton(() => text),
  );

/** A dialog with a form. @param {string} title @param {Content} content @param {string} label @param {(values: object) => unknown} submit */
export function ask(title, content, label, submit, kind = "primary") {
  async function finish(values) {
    await submit(values);
    element.close();
  }
  const element = modal(title, form(content, label, finish, { kind, cancel: button("Cancel", () => element.close()) }));
  return element;
}

/**
 * Confirms a destructive action by naming what is lost. With `typed`, the user must also type that name.
 * @param {{title: string, losses: Content[], more?: Content, typed?: string, label: string}} question
 * @param {(values: object) => unknown} submit
 */
export function confirmLoss({ title, losses, more, typed, label }, submit) {
  const name = typed?.trim().replace(/\s+/g, " ");
  const content = [
    warning(
      h(
        "ul",
        losses.map((loss) => loss && h("li", loss)),
      ),
    ),
    more,
    name && field(`Type ${name} to confirm`, input("typed")),
  ];
  function checked(values) {
    if (name && values.typed.trim().replace(/\s+/g, " ") !== name)
      throw new Error(`Type ${name} to confirm. Nothing was changed.`);
    return submit(values);
  }
  ask(title, content, label, checked, "danger");
}
