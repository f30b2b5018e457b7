// What the catalog says about one table or view.

import { lookUp } from "./sql.js";

/**
 * @typedef {object} Column
 * @property {string} name
 * @property {string} type
 * @property {string} base_type without domains, and without a length or precision
 * @property {string | null} sequence its own ascending one, if the role may read and set it
 * @property {boolean} required
 * @property {string | null} default also the expression of a generated column
 * @property {boolean} generated whether only Postgres may set it
 * @property {number | null} key its place in the primary key
 * @property {boolean} needs_cast whether Postgres cannot tell the type of a literal that is compared with it
 * @property {string | null} comment
 */
/** @typedef {{schema: string, table: string, columns: string[]}} KeyEnd */
/** @typedef {{name: string, from: KeyEnd, to: KeyEnd, on_delete: string, on_update: string, valid: boolean}} ForeignKey */
/**
 * @typedef {object} Relation
 * @property {string} oid
 * @property {string} schema
 * @property {string} name
 * @property {string} kind
 * @property {boolean} has_versions whether it has xmin and ctid, and the role may read them
 * @property {boolean} has_heirs
 * @property {boolean} row_security
 * @property {boolean} forces_row_security
 * @property {boolean} is_read_only as on a replica
 * @property {Column[]} columns
 * @property {ForeignKey[]} references
 * @property {ForeignKey[]} referenced_by
 * @property {{table: string, action: string}[]} on_delete what a deletion does to other tables, at any depth
 */

/** @type {Record<string, string>} */
export const KINDS = { r: "table", p: "partitioned table", v: "view", m: "materialized view", f: "foreign table" };

/** @param {string} table @param {string} numbers */
const keyEnd = (table, numbers) => `(SELECT json_build_object('schema', nspname, 'table', relname, 'columns', ARRAY(
    SELECT attname FROM unnest(${numbers}) WITH ORDINALITY k (number, place)
    JOIN pg_attribute ON attrelid = ${table} AND attnum = number ORDER BY place))
  FROM pg_class r JOIN pg_namespace s ON s.oid = relnamespace WHERE r.oid = ${table})`;

/** It leaves out the copies that Postgres makes for each partition at the other end. @param {string} side */
const foreignKeys = (side) => `ARRAY(SELECT json_build_object('name', conname, 'from', ${keyEnd("conrelid", "conkey")},
  'to', ${keyEnd("confrelid", "confkey")}, 'on_delete', confdeltype, 'on_update', confupdtype, 'valid', convalidated)
  FROM pg_constraint f WHERE contype = 'f' AND ${side} = c.oid
    AND NOT EXISTS (SELECT FROM pg_constraint p WHERE p.oid = f.conparentid AND p.${side} = c.oid) ORDER BY conname)`;

const ON_DELETE = `ARRAY(WITH RECURSIVE reached (child, action) AS (
    SELECT conrelid, confdeltype FROM pg_constraint WHERE confrelid = c.oid
    UNION SELECT conrelid, confdeltype FROM reached JOIN pg_constraint ON confrelid = child AND action = 'c')
  SELECT DISTINCT jsonb_build_object('table', coalesce(pg_partition_root(child), child::regclass), 'action', action) FROM reached)`;
const BASE_TYPE = `(WITH RECURSIVE chain (id, depth) AS (
    SELECT atttypid, 0 UNION ALL SELECT typbasetype, depth + 1 FROM chain JOIN pg_type t ON t.oid = id AND typtype = 'd')
  SELECT format_type(id, -1) FROM chain ORDER BY depth DESC LIMIT 1)`;
const SEQUENCE = `(SELECT seqrelid::regclass FROM pg_sequence JOIN pg_depend ON classid = 'pg_class'::regclass AND objid = seqrelid
  WHERE refclassid = classid AND refobjid = attrelid AND refobjsubid = attnum AND seqincrement > 0
    AND has_sequence_privilege(seqrelid, 'SELECT') AND has_sequence_privilege(seqrelid, 'UPDATE') LIMIT 1)`;

const RELATION = `SELECT json_build_object('oid', c.oid, 'schema', nspname, 'name', relname, 'kind', relkind,
  'has_versions', relkind IN ('r', 'p') AND has_table_privilege(c.oid, 'SELECT'),
  'has_heirs', relkind = 'r' AND relhassubclass, 'row_security', relrowsecurity, 'forces_row_security', relforcerowsecurity,
  'is_read_only', current_setting('transaction_read_only')::bool,
  'columns', ARRAY(SELECT json_build_object('name', attname, 'type', format_type(atttypid, atttypmod), 'required', attnotnull,
      'base_type', ${BASE_TYPE}, 'sequence', ${SEQUENCE},
      'default', CASE WHEN attidentity <> '' THEN 'identity' ELSE pg_get_expr(adbin, adrelid) END,
      'generated', attgenerated <> '' OR attidentity = 'a', 'comment', col_description(attrelid, attnum),
      'needs_cast', (SELECT typcategory = 'C' OR typname ~ '^reg' FROM pg_type WHERE oid = atttypid),
      'key', (SELECT array_position(conkey, attnum) FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p'))
    FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
    WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum),
  'references', ${foreignKeys("conrelid")}, 'referenced_by', ${foreignKeys("confrelid")}, 'on_delete', ${ON_DELETE}) AS relation
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname = $1 AND relname = $2 AND relkind IN ('r', 'p', 'v', 'm', 'f')`;

/** @param {string} uri @param {string} schema @param {string} name @param {AbortSignal} signal @returns {Promise<Relation | undefined>} */
export async function describe(uri, schema, name, signal) {
  const [found] = await lookUp(uri, RELATION, { params: [schema, name], signal });
  return found && JSON.parse(found.relation);
}
