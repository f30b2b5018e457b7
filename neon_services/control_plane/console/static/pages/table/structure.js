// The tabs that show how a table is defined.

import { h } from "../../lib/dom.js";
import { highlight } from "../../lib/editor.js";
import { bytes } from "../../lib/format.js";
import { lookUp } from "../../lib/sql.js";
import { badge, code, table, warning } from "../../lib/ui.js";

/** @typedef {import("./rows.js").Place} Place */
/** @typedef {Record<string, (row: any) => import("../../lib/dom.js").Content>} Columns */

const INDEXES = `SELECT relname AS name, pg_get_indexdef(indexrelid) AS definition, pg_relation_size(indexrelid) AS size,
  CASE WHEN NOT indisvalid THEN 'invalid' END AS flaw
FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE indrelid = $1 ORDER BY 1`;
const CONSTRAINTS = `SELECT conname AS name, pg_get_constraintdef(oid, true) AS definition
FROM pg_constraint WHERE conrelid = $1 AND contype IN ('c', 'p', 'u', 'x') ORDER BY contype, 1`;
const TRIGGERS = `SELECT tgname AS name, pg_get_triggerdef(oid, true) AS definition,
  CASE tgenabled WHEN 'D' THEN 'disabled' WHEN 'R' THEN 'only in replication' END AS flaw
FROM pg_trigger WHERE tgrelid = $1 AND NOT tgisinternal ORDER BY 1`;
const POLICIES = `SELECT policyname AS name, cmd, lower(permissive) AS kind, array_to_string(roles, ', ') AS roles, qual, with_check
FROM pg_policies JOIN pg_namespace n ON nspname = schemaname JOIN pg_class c ON relnamespace = n.oid AND relname = tablename
WHERE c.oid = $1 ORDER BY 1`;
const STORAGE = "SELECT pg_total_relation_size($1::oid) AS size, pg_get_viewdef($1::oid, true) AS definition";
/** @type {Record<string, string>} */
const ACTIONS = { a: "No action", r: "Restrict", c: "Cascade", n: "Set NULL", d: "Set default" };

/** @param {string | null} text */
const sql = (text) => text && h("code", highlight(text));
/** @type {Columns} */
const DEFINED = {
  Name: ({ name, flaw }) => [h("strong", name), " ", flaw && badge(flaw, "warn")],
  Definition: (row) => sql(row.definition),
};

/** @param {Place} place @param {string} query @returns {Promise<any[]>} */
const read = ({ connection, relation, signal }, query) =>
  connection.use((uri) => lookUp(uri, query, { params: [relation.oid], signal }));

/** @param {object[]} rows @param {Columns} columns @param {string} none */
const listed = (rows, columns, none) => (rows.length ? table(rows, columns) : h("p.padded.muted", none));

/** @param {Place} place */
export async function columnsTab(place) {
  const [{ size, definition }] = await read(place, STORAGE);
  /** @type {Columns} */
  const columns = {
    Column: ({ name, key, comment }) => [
      h("strong", name),
      " ",
      key && badge("primary key"),
      comment && h("small.muted", comment),
    ],
    Type: (column) => h("code", column.type),
    Nullable: (column) => (column.required ? "No" : "Yes"),
    Default: (column) => [sql(column.default), column.generated && [" ", badge("always generated")]],
  };
  return [
    listed(place.relation.columns, columns, "It has no columns."),
    definition && code(highlight(definition)),
    size > 0 && h("p.padded.muted", `${bytes(size)} with its indexes`),
  ];
}

/** @param {Place} place */
export const indexesTab = async (place) =>
  listed(await read(place, INDEXES), { ...DEFINED, Size: (index) => bytes(index.size) }, "It has no indexes.");

/** @param {Place} place */
export const constraintsTab = async (place) =>
  listed(await read(place, CONSTRAINTS), DEFINED, "It has no check, primary key, unique or exclusion constraint.");

/** @param {Place} place */
export const triggersTab = async (place) => listed(await read(place, TRIGGERS), DEFINED, "It has no triggers.");

/** @param {Place} place */
export function foreignKeysTab({ relation, link }) {
  /** @param {import("../../lib/relations.js").KeyEnd} end */
  const end = ({ schema, table, columns }) => [
    link({ schema, table, tab: "foreign-keys" }, schema === relation.schema ? table : `${schema}.${table}`),
    h("code", ` (${columns.join(", ")})`),
  ];
  /** @type {Columns} */
  const columns = {
    Name: (key) => DEFINED.Name({ name: key.name, flaw: !key.valid && "not validated" }),
    From: (key) => end(key.from),
    To: (key) => end(key.to),
    "On delete": (key) => ACTIONS[key.on_delete],
    "On update": (key) => ACTIONS[key.on_update],
  };
  return [
    h("h2.section", "Its foreign keys"),
    listed(relation.references, columns, "It refers to no table."),
    h("h2.section", "Referenced by"),
    listed(relation.referenced_by, columns, "No table refers to it."),
  ];
}

/** @param {Place} place */
export async function policiesTab(place) {
  const [policies, { row_security: isOn, forces_row_security: isForced }] = [await read(place, POLICIES), place.relation];
  /** @type {Columns} */
  const columns = {
    Name: ({ name, kind }) => [h("strong", name), " ", badge(kind)],
    Command: (policy) => policy.cmd,
    Roles: (policy) => policy.roles,
    Using: (policy) => sql(policy.qual),
    "With check": (policy) => sql(policy.with_check),
  };
  const exempt = `${isForced ? "Superusers" : "The table's owner, superusers"} and roles with BYPASSRLS are exempt.`;
  return [
    isOn && h("p.padded.muted", `Row-level security is on. ${exempt}`),
    !isOn && policies.length > 0 && warning("Row-level security is off, so these policies have no effect."),
    listed(
      policies,
      columns,
      isOn ? "It has no policy, so other roles see no rows." : "Row-level security is off, and it has no policy.",
    ),
  ];
}
