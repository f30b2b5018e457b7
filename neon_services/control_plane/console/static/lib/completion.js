// What may follow at the caret: names from the database's catalog, and keywords.

import { nameOf, statements, tokens } from "./lexer.js";

/** @typedef {{name: string, sql: string, note: string}} Suggestion `sql` is the name as a statement needs it */
/** @typedef {{schema: string, schemaSql: string, name: string, sql: string, visible: boolean, columns: Suggestion[]}} Relation */

const SHOWN_MAX = 50;
const BEFORE_TABLE = new Set(["from", "join", "update", "into", "table", "truncate", "references", "only"]);

export const KEYWORDS =
  `add all alter analyze and as asc begin between by case check column commit constraint copy create cross default delete
desc distinct do drop else end exists explain extension false foreign from full function grant group having if ilike in index inner
insert into is join key left like limit not null offset on or order over partition primary references returning revoke right rollback
schema select set show table then to true truncate union unique update using vacuum values view when where with`.split(/\s/);

/** Each row has a Relation as JSON. It takes no lock on a table. */
export const CATALOG = `SELECT json_build_object('schema', nspname, 'schemaSql', quote_ident(nspname), 'name', relname,
  'sql', quote_ident(relname), 'visible', pg_table_is_visible(c.oid), 'columns', ARRAY(
    SELECT json_build_object('name', attname, 'sql', quote_ident(attname), 'note', format_type(atttypid, atttypmod))
    FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum)) AS relation
FROM (SELECT c.oid, nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND nspname !~ '^pg_temp|^information_schema$' AND has_schema_privilege(n.oid, 'USAGE')
  ORDER BY nspname = 'pg_catalog', relispartition, nspname <> 'public', relname LIMIT 5000) c`;

/** The relations that a statement mentions, by name and by alias. @param {import("./lexer.js").Token[]} statement @param {Relation[]} catalog */
function mentioned(statement, catalog) {
  /** @type {Map<string | undefined, Relation>} */
  const found = new Map();
  statement.forEach((token, at) => {
    const [name, schema] = [nameOf(token), statement[at - 1]?.text === "." && nameOf(statement[at - 2])];
    const relation = name && catalog.find((one) => one.name === name && (schema ? one.schema === schema : one.visible));
    if (!relation) return;
    const alias = nameOf(statement[at + (nameOf(statement[at + 1]) === "as" ? 2 : 1)]);
    found.set(name, relation).set(alias ?? name, relation);
  });
  return found;
}

/**
 * The suggestions, and where the text begins that they replace.
 * @param {string} text @param {number} caret @param {Relation[]} catalog @returns {{start: number, found: Suggestion[]}}
 */
export function complete(text, caret, catalog) {
  const before = tokens(text.slice(0, caret));
  const last = before.at(-1);
  const touched = last && last.start + last.text.length === caret ? last : undefined;
  if (touched?.kind === "string" || touched?.kind === "comment") return { start: caret, found: [] };
  const typed = nameOf(touched) === undefined ? undefined : before.pop();
  const [start, prefix] = [typed?.start ?? caret, (nameOf(typed) ?? "").toLowerCase()];
  // Without the typed word, whose open quote would swallow the rest of the statement.
  const whole = statements(tokens(`${text.slice(0, start)} ${text.slice(caret)}`));
  const relations = mentioned(whole[statements(before).length - 1], catalog);

  /** @returns {Suggestion[]} */
  function candidates() {
    if (before.at(-1)?.text === ".") {
      const owner = nameOf(before.at(-2));
      const inSchema = catalog.filter(({ schema }) => schema === owner).map(({ name, sql }) => ({ name, sql, note: "table" }));
      return [...(relations.get(owner)?.columns ?? []), ...inSchema];
    }
    const tables = catalog.flatMap(({ schema, schemaSql, name, sql, visible }) => [
      { name, sql: visible ? sql : `${schemaSql}.${sql}`, note: "table" },
      { name: schema, sql: schemaSql, note: "schema" },
    ]);
    if (BEFORE_TABLE.has(nameOf(before.at(-1)) ?? "")) return tables;
    const isLower = /^[a-z]/.test(typed?.text ?? "");
    const keywords = KEYWORDS.map((name) => ({ name, sql: isLower ? name : name.toUpperCase(), note: "keyword" }));
    return [...[...relations.values()].flatMap(({ columns }) => columns), ...keywords, ...tables];
  }

  const matching = candidates().filter(({ name }) => name.toLowerCase().startsWith(prefix));
  return { start, found: [...new Map(matching.map((one) => [one.sql, one])).values()].slice(0, SHOWN_MAX) };
}
