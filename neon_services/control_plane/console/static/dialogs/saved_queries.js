// Named queries of a project. They are in this browser only, and unlike the history they survive a logout.

import { SAVED_PREFIX, storageOwner } from "../lib/api.js";
import { download, fill, h } from "../lib/dom.js";
import { ask, confirmLoss, field, input } from "../lib/forms.js";
import { isStorable } from "../lib/history.js";
import { icon } from "../lib/icons.js";
import { button, card, code } from "../lib/ui.js";

/** @typedef {{name: string, text: string, branch: string}} Saved */

const WHERE = "Stored in this browser only, also after you log out. Your team does not see them.";

/**
 * The list, and the action that saves the editor's text.
 * @param {import("../lib/context.js").Context} context @param {{area: HTMLTextAreaElement, set: (text: string) => void}} editor
 */
export function savedQueries(context, editor) {
  const [key, list] = [`${SAVED_PREFIX}${storageOwner()} ${context.project.id}`, h(".list")];
  /** Read each time, because another tab may have saved one. @returns {Saved[]} */
  const all = () => JSON.parse(localStorage.getItem(key) ?? "[]");
  let loadedName = "";

  /** @param {string} name @param {Saved[]} replacement */
  function replace(name, ...replacement) {
    const queries = [...all().filter((query) => query.name !== name), ...replacement];
    localStorage.setItem(key, JSON.stringify(queries.sort((a, b) => a.name.localeCompare(b.name))));
    draw();
  }

  /** @param {Saved} query */
  function entry({ name, text, branch }) {
    function onclick() {
      loadedName = name;
      editor.set(text);
    }
    const question = {
      title: `Delete ${name}`,
      losses: ["This browser has the only copy of the query."],
      label: "Delete query",
    };
    return h(
      ".entry",
      h("button", { title: text, onclick }, name, h("small.muted", `saved on ${branch}`)),
      button(icon("close"), () => confirmLoss(question, () => replace(name)), "quiet.small", {
        "aria-label": `Delete ${name}`,
      }),
    );
  }

  function draw() {
    fill(list, all().map(entry));
    list.hidden = exportButton.hidden = !all().length;
  }

  function save() {
    const text = editor.area.value;
    if (!isStorable(text))
      throw new Error("The browser stores no query with the word password, a URL with a login, or over 20,000 characters.");
    const control = input("name", { required: true, value: loadedName });
    ask("Save the query", field("Name", control, WHERE), "Save", (/** @type {any} */ values) => {
      const name = values.name.trim();
      const store = () => replace(name, { name, text, branch: context.branch.name });
      const other = all().find((query) => query.name === name && query.text !== text);
      if (!other) return store();
      const losses = [`The text that is saved as ${name} is lost:`];
      confirmLoss({ title: `Replace ${name}`, losses, more: code(other.text), label: "Replace query" }, store);
    });
  }

  const asFile = () => all().map(({ name, text }) => `-- ${name}\n${text}\n\n`);
  const exportButton = button("Download", () => download("saved-queries.sql", asFile()), "small");
  draw();
  return { save, element: card("Saved", exportButton, list, h("small.padded.muted", WHERE)) };
}
