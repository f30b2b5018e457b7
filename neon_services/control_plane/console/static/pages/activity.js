// Running queries, and who blocks whom.
//
// A look is a session, which postpones scale to zero. So the page looks by itself only while other clients use the endpoint, and
// otherwise watches last_active in the API, which costs the endpoint nothing.

import { now } from "../lib/api.js";
import { Connection, disabledNotice } from "../lib/connection.js";
import { fill, h } from "../lib/dom.js";
import { highlight } from "../lib/editor.js";
import { count, dateTime, duration } from "../lib/format.js";
import { confirmLoss, inform, showText } from "../lib/forms.js";
import { lookUp } from "../lib/sql.js";
import { actions, button, card, code, empty, failure, heading, poll, show, status, table, toast } from "../lib/ui.js";

/** @typedef {{mode: string, object: string, granted: boolean}} Lock */
/**
 * @typedef {object} Session
 * @property {number} pid
 * @property {string | null} query
 * @property {string | null} state
 * @property {string | null} wait
 * @property {string} client
 * @property {string} since what identifies its statement, together with the PID
 * @property {string} transaction likewise its transaction
 * @property {number | null} seconds
 * @property {number | null} transaction_seconds
 * @property {number[]} blockers
 * @property {Lock[]} locks
 */

const POLL_S = 2;
const RECENT_MS = 10_000;
// One look, also from another browser, advances last_active in at most two polls.
const ADVANCES_OF_USE = 3;
const SINCE = "concat(extract(epoch FROM backend_start), ' ', extract(epoch FROM query_start))";
const TRANSACTION = "concat(extract(epoch FROM backend_start), ' ', extract(epoch FROM xact_start))";
// It omits the looks of this page, also those of other browsers, which would keep each other going.
const SESSIONS = `SELECT json_build_object('pid', pid, 'query', query, 'state', state, 'blockers', blockers,
  'wait', wait_event_type || ': ' || wait_event, 'since', ${SINCE}, 'transaction', ${TRANSACTION},
  'client', concat_ws(' · ', coalesce(usename::text, backend_type), datname, nullif(application_name, '')),
  'seconds', extract(epoch FROM clock_timestamp() - CASE state WHEN 'active' THEN query_start ELSE state_change END),
  'transaction_seconds', extract(epoch FROM clock_timestamp() - xact_start), 'locks', coalesce(locks[:100], '{}')) AS session
FROM (
  WITH sessions AS MATERIALIZED (
    SELECT *, CASE wait_event_type WHEN 'Lock' THEN pg_blocking_pids(pid) ELSE '{}' END AS blockers FROM pg_stat_activity)
  SELECT * FROM sessions WHERE pid IN (SELECT unnest(blockers) FROM sessions) OR (
    backend_type = 'client backend' AND state IS DISTINCT FROM 'idle' AND usename <> 'cloud_admin'
    AND query NOT LIKE 'SELECT /* console */ json_build_object(''pid''%'
    AND (query !~* '^(BEGIN|START TRANSACTION|ROLLBACK AND CHAIN)' OR state_change < now() - interval '1 s'))
  ORDER BY pid NOT IN (SELECT unnest(blockers) FROM sessions), xact_start LIMIT 200) s
LEFT JOIN (
  SELECT pid, array_agg(json_build_object('mode', mode, 'granted', granted, 'object', CASE
      WHEN locktype = 'transactionid' THEN 'the rows that transaction ' || transactionid || ' has written or locked'
      WHEN relation IS NULL THEN locktype || coalesce(' ' || (classid::bigint << 32 | objid::bigint), '')
      WHEN database NOT IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())) THEN 'a table of another database'
      ELSE CASE locktype WHEN 'tuple' THEN 'a row of ' ELSE '' END || relation::regclass END) ORDER BY granted, mode = 'AccessShareLock', relation) AS locks
  FROM pg_locks WHERE NOT (granted AND locktype = 'virtualxid') GROUP BY pid) l USING (pid)
ORDER BY xact_start`;
/** @param {string} action @param {string} identity */
const signalling = (action, identity) =>
  `SELECT ${action}(pid) AS sent FROM pg_stat_activity WHERE pid = $1 AND ${identity} = $2`;

/** Each session below the first one that blocks it. @param {Session[]} sessions */
function arrange(sessions) {
  /** @type {Map<number, Session & {depth: number, blocks: number}>} */
  const rows = new Map();
  /** @param {Session} session @param {number} depth */
  function add(session, depth) {
    if (rows.has(session.pid)) return;
    const waiting = sessions.filter((other) => other.blockers.includes(session.pid));
    rows.set(session.pid, { ...session, depth, blocks: waiting.length });
    for (const other of waiting) add(other, depth + 1);
  }
  // The second part has the sessions of a deadlock, and those that wait for a prepared transaction.
  for (const session of [...sessions.filter(({ blockers }) => !blockers.length), ...sessions]) add(session, 0);
  return [...rows.values()];
}

/** @param {Session & {blocks: number}} session */
function stateView({ state, wait, blockers, blocks, locks }) {
  const wanted = locks.find((lock) => !lock.granted);
  const names = [...new Set(blockers)].map((pid) => pid || "a prepared transaction").join(", ");
  return [
    blockers.length
      ? status(`Blocked by ${names}`, "bad")
      : status(
          state === "active" ? "Running" : (state ?? "Hidden").replace(/^./, (first) => first.toUpperCase()),
          state === "active" ? "good" : "warn",
        ),
    wanted
      ? h("small.muted", `Wants ${wanted.mode} on ${wanted.object}`)
      : state === "active" && wait && h("small.muted", wait),
    blocks > 0 && h("small.bad.toned", `Blocks ${count(blocks, "session")}`),
  ];
}

/** @param {Session} session */
function showLocks({ pid, locks }) {
  /** @type {Record<string, (lock: any) => string>} */
  const columns = {
    On: (lock) => lock.object,
    Mode: (lock) => lock.mode,
    State: (lock) => (lock.granted ? "Held" : "Waiting"),
  };
  inform(`Locks of session ${pid}`, [table(locks, columns), locks.length === 100 && h("p.muted", "These are the first 100.")]);
}

/** @param {Connection} connection @param {Session} session @param {() => unknown} reload */
function stopButtons(connection, { pid, query, state, since, transaction }, reload) {
  const { name } = connection.context.branch;
  /** @param {string} label @param {string} loss @param {string} statement @param {string} identity @param {string} done */
  const confirm = (label, loss, statement, identity, done) =>
    confirmLoss({ title: `${label} on ${name}`, losses: [loss], more: code(highlight(query ?? "")), label }, async () => {
      const [row] = await connection.use((uri) => lookUp(uri, statement, { params: [pid, identity] }));
      toast(row?.sent === "t" ? done : new Error(`Session ${pid} has finished that work meanwhile. Nothing was interrupted.`));
      await reload();
    });
  const cancel = () =>
    confirm(
      "Cancel query",
      `The statement of session ${pid} fails, and its transaction with it.`,
      signalling("pg_cancel_backend", `state = 'active' AND ${SINCE}`),
      since,
      "Asked Postgres to cancel the query",
    );
  const end = () =>
    confirm(
      "End session",
      `Session ${pid} is disconnected, and its open transaction is rolled back.`,
      signalling("pg_terminate_backend", TRANSACTION),
      transaction,
      "Asked Postgres to end the session",
    );
  return [
    state === "active" && button("Cancel", cancel, "small.bad", { id: `cancel-${pid}` }),
    button("End session", end, "small.bad", { id: `end-${pid}` }),
  ];
}

/** @param {Connection} connection @param {Session[]} sessions @param {() => unknown} reload */
function sessionsTable(connection, sessions, reload) {
  /** @type {Record<string, (row: any) => import("../lib/dom.js").Content>} */
  const columns = {
    Query: ({ pid, query, client, depth }) =>
      h(
        depth ? ".nested" : "div",
        { style: { "--depth": Math.min(depth, 4) } },
        h(
          "button.statement",
          { id: `query-${pid}`, onclick: () => showText("Query", query ?? "") },
          h("code", highlight(query?.slice(0, 300) || "No statement")),
        ),
        h("small.muted", `Session ${pid} · ${client}`),
      ),
    State: stateView,
    For: ({ seconds, transaction_seconds: longer }) => [
      duration(seconds),
      longer > seconds + 1 && h("small.muted", `transaction: ${duration(longer)}`),
    ],
    Actions: (session) =>
      actions(
        session.locks.length > 0 && button("Locks", () => showLocks(session), "small", { id: `locks-${session.pid}` }),
        stopButtons(connection, session, reload),
      ),
  };
  return h(".sessions", table(arrange(sessions), columns));
}

/** @param {import("../lib/context.js").Context} context */
export default async function activityPage(context) {
  const connection = await Connection.open(context);
  const [place, checked] = [h("div"), h("span.muted")];
  /** @type {{lastActive?: string, advances: number, isBusy: boolean, isFirst: boolean, obstacle?: HTMLElement}} */
  let seen;

  /** @param {boolean} isAsked whether the user wants a look, whatever it costs @returns {Promise<import("../lib/dom.js").Content>} */
  async function content(isAsked) {
    const [mine, endpoint] = [seen, await connection.readEndpoint()];
    const isRecent = mine.isFirst && now() - Date.parse(endpoint.last_active) < RECENT_MS;
    mine.advances = !mine.isFirst && endpoint.last_active !== mine.lastActive ? mine.advances + 1 : 0;
    Object.assign(mine, { lastActive: endpoint.last_active, isFirst: false });
    fill(checked, `As of ${new Date(now()).toLocaleTimeString("en-GB")}`);
    if (endpoint.current_state !== "active") {
      mine.isBusy = false;
      if (endpoint.disabled) return disabledNotice(context);
      return empty("moon", "The endpoint is suspended", "No query is running. This page does not start it.");
    }
    if (isAsked || isRecent || mine.isBusy || mine.advances >= ADVANCES_OF_USE) {
      [mine.advances, mine.isBusy, mine.obstacle] = [0, false, undefined];
      if (!isAsked && !(await connection.knowsPassword()))
        return (mine.obstacle = empty("lock", "This role needs its password", "Choose Refresh to enter it."));
      /** @type {{session: string}[]} */
      const rows = await connection
        .use((uri) => lookUp(uri, SESSIONS, { signal: context.signal }))
        .catch((error) => {
          mine.obstacle = failure(error, refresh);
          return [];
        });
      mine.isBusy = rows.length > 0;
      if (rows.length)
        return sessionsTable(
          connection,
          rows.map((row) => JSON.parse(row.session)),
          refresh,
        );
    }
    if (mine.obstacle) return mine.obstacle;
    const last = endpoint.last_active && ` The endpoint was last used at ${dateTime(endpoint.last_active)}.`;
    return empty("activity", "No running query seen", [
      "One that has just begun appears within ten seconds, or on Refresh.",
      last,
    ]);
  }

  const refresh = () => show(place, () => content(true), null);
  connection.onchange = () => {
    seen = { advances: 0, isBusy: false, isFirst: true };
    show(place, () => content(false));
  };
  connection.onchange();
  // A redraw would swallow a click, and with a dialog open the user reads no list.
  const isInUse = () => document.querySelector("dialog") || place.querySelector(":active, .loading");
  poll(POLL_S, context.signal, async () => void (isInUse() || (await show(place, () => content(false), null))));
  return [
    heading("Running queries", "In all databases. Watching does not keep the endpoint from suspending.", connection.fields),
    card("Sessions at work", [checked, button("Refresh", refresh, "small")], place),
    h("p.muted", "A role that SQL has created sees only its own sessions, unless it has pg_read_all_stats."),
  ];
}
