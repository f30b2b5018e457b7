// The SQL editor's sidebar of tables and columns.

import { fill, h } from "./dom.js";
import { searchBox } from "./forms.js";

/** @typedef {import("./completion.js").Relation} Relation */

const SHOWN_MAX = 100;

/** @param {Relation[] | string} catalog a string says why there is none @param {(sql: string) => void} insert */
export function schemaList(catalog, insert) {
  if (typeof catalog === "string") return h("p.padded.muted", catalog);
  const relations = catalog.filter(({ schema }) => schema !== "pg_catalog");
  const [list, filter] = [h(".list.schema"), /** @type {HTMLInputElement} */ (searchBox("Find a table", draw))];
  /** @param {string} sql @param {string} note */
  const name = (sql, note) => h("button", { title: `Insert ${sql}`, onclick: () => insert(sql) }, sql, h("small.muted", note));
  /** @param {Relation} relation */
  function entry({ visible, schemaSql, sql, columns }) {
    const whole = visible ? sql : `${schemaSql}.${sql}`;
    return h("details", h("summary", whole), name(whole, "table"), columns.map((column) => name(column.sql, column.note)));
  }
  function draw() {
    const found = relations.filter((one) => `${one.schema}.${one.name}`.toLowerCase().includes(filter.value.toLowerCase()));
    const note = found.length > SHOWN_MAX ? "Type a name to find the others." : !found.length && "No tables.";
    fill(list, found.slice(0, SHOWN_MAX).map(entry), note && h("p.padded.muted", note));
  }
  draw();
  return [h(".toolbar", filter), list];
}
