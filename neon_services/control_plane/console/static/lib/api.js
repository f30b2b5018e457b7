// The client of /api/v2. The API key is sent once and never stored.

import { dateTime } from "./format.js";

const CSRF = "csrf";
const POLL_MS = 1000;
/** Of the entries in localStorage that the user has saved on purpose, which a logout keeps. */
export const SAVED_PREFIX = "saved ";

/**
 * The answer of GET /session; empty when nobody is logged in. `locked` says why the present page offers no change and no data.
 * @type {Record<string, any>}
 */
export const session = {};
let clockOffset = 0;

/** The forms' labels for the fields and the options of the command line that messages name. @type {Record<string, string>} */
const LABELS = {
  "--confirm (confirm in the API)": "Confirm the doubts",
  "--try --confirm": "Try on a new branch",
  "--except-column": "Except these columns",
  "--fire-triggers": "Let triggers fire",
  "--table": "Only these tables",
  "settings.allowed_ips.ips": "Allowed IP addresses",
  autoscaling_limit_min_cu: "Minimum compute units",
  autoscaling_limit_max_cu: "Maximum compute units",
  history_retention_seconds: "Days of history",
};

/** Returns a message of the API with the forms' labels and the browser's time zone. @param {string} message */
export const inFormWords = (message) =>
  Object.entries(LABELS)
    .reduce((text, [name, label]) => text.replaceAll(name, `"${label}"`), message)
    .replace(/\d{4}-\d\d-\d\dT[\d:.]+Z/g, (time) => (Date.parse(time) ? dateTime(time) : time));

/** The cluster's time: a browser whose clock is wrong must not choose a wrong restore point. */
export const now = () => Date.now() + clockOffset;

/** Keeps apart what this browser stores for different people. */
export const storageOwner = () => session.user_id ?? session.key_name;

/** @param {number} milliseconds */
export const delay = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

/** A query string without the empty values. @param {object} values */
export const search = (values) => new URLSearchParams(Object.entries(values).filter(([, value]) => value));

/** A name as one part of a path. @param {string} name */
export function segment(name) {
  // The browser would resolve these, and the request would reach the parent object instead.
  if (name === "." || name === "..") throw new Error(`The name "${name}" cannot be part of a URL. Rename the object with SQL.`);
  return encodeURIComponent(name);
}

/** fetch(), which throws an Error with the server's fields unless it succeeds. @param {string} url @param {RequestInit} options */
export async function send(url, options) {
  const response = await fetch(url, options).catch((cause) => {
    options.signal?.throwIfAborted();
    const advice = options.method === "GET" ? "Check your connection." : "Check whether the change was made before you retry.";
    throw new Error(`The server did not answer. ${advice}`, { cause });
  });
  if (response.ok) return response;
  const isJson = response.headers.get("Content-Type")?.includes("json");
  const body = isJson ? await response.json() : { message: await response.text() };
  throw Object.assign(new Error(body.msg), body, { status: response.status });
}

async function request(method, path, body, headers = { "X-CSRF-Token": localStorage.getItem(CSRF) }) {
  try {
    const response = await send(`/api/v2${path}`, { method, headers, body: body && JSON.stringify(body) });
    return response.status === 204 ? {} : await response.json();
  } catch (error) {
    if (error.status === 401 && session.name)
      endSession(`Your session has expired, or ${session.key_id ? "its API key was revoked" : "an admin has removed you"}.`);
    error.message = inFormWords(error.message);
    throw error;
  }
}

/** @param {string} path */
export const get = (path, query = {}) => request("GET", `${path}?${search(query)}`);

/** All pages of a list. @param {string} path @param {string} field @param {{limit: number}} query */
export async function getAll(path, field, query) {
  const found = [];
  for (let cursor; ; ) {
    const answer = await get(path, { ...query, cursor });
    found.push(...answer[field]);
    cursor = answer.pagination?.cursor ?? answer.pagination?.next;
    if (!cursor || answer[field].length < query.limit) return found;
  }
}

/** The paths of requests that got no answer, and that would create something again. */
const unanswered = new Set();

/** Makes a change, and waits for its operations. @param {string} method @param {string} path @param {Record<string, any>} [body] */
export async function change(method, path, body) {
  const isRepeatable = method !== "POST" || (/\/(history\/\w+|start|suspend)$/.test(path) && !body?.trial);
  if (!isRepeatable && unanswered.has(path))
    throw new Error("The last such change got no answer, and may have been made. Reload the page, and check that first.");
  const answer = await request(method, path, body).catch((error) => {
    if (!isRepeatable && [undefined, 502, 504].includes(error.status)) unanswered.add(path);
    throw error;
  });
  for (let operation of answer.operations ?? []) {
    while (operation.status === "running") {
      await delay(POLL_MS);
      ({ operation } = await get(`/projects/${operation.project_id}/operations/${operation.id}`));
    }
    if (operation.status === "failed") throw new Error(operation.error);
  }
  return answer;
}

/** Whether this browser has a session. */
export async function resumeSession() {
  if (!localStorage.getItem(CSRF)) return false;
  try {
    Object.assign(session, await get("/session"));
  } catch (error) {
    if (error.status === 401) return false;
    throw error;
  }
  clockOffset = session.now_ms - Date.now();
  return true;
}

/** @param {string} key */
export async function logIn(key) {
  const unknown = new Error("This API key is unknown or was revoked. Check that you copied all of it.");
  if (!/^[!-~]+$/.test(key)) throw unknown;
  const answer = await request("POST", "/session", null, { Authorization: `Bearer ${key}` }).catch((error) => {
    throw error.status === 401 && !error.message.includes("expired") ? unknown : error;
  });
  await beginSession(answer.csrf_token);
}

/** @param {string} csrfToken */
export async function beginSession(csrfToken) {
  localStorage.setItem(CSRF, csrfToken);
  if (!(await resumeSession())) throw new Error("The browser did not keep the session cookie. Allow cookies for this site.");
}

export async function logOut() {
  await request("DELETE", "/session");
  for (const name of Object.keys(localStorage)) if (name !== "theme" && !name.startsWith(SAVED_PREFIX)) localStorage.removeItem(name);
  sessionStorage.clear();
  history.replaceState(null, "", "#");
  endSession("");
}

function endSession(reason) {
  for (const name of Object.keys(session)) delete session[name];
  dispatchEvent(new CustomEvent("sessionend", { detail: reason }));
}

// Another tab has logged in or out.
addEventListener("storage", (event) => event.key === CSRF && location.reload());
