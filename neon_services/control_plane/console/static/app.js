// Routing: loads the page that the address names. Addresses are fragments, so the server knows only static files.

import { logIn, resumeSession, session } from "./lib/api.js";
import { Context } from "./lib/context.js";
import { fill, h } from "./lib/dom.js";
import { mayUse } from "./lib/rights.js";
import { finishSignIn } from "./lib/sign_in.js";
import { empty, failure, loading, poll } from "./lib/ui.js";
import login from "./pages/login.js";
import { PAGES, shell } from "./shell.js";

const STATE_POLL_S = 5;
const root = document.getElementById("app");
let current = new AbortController();

function leavePage() {
  current.abort();
  current = new AbortController();
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

const blocked = (symbol, title, text, label, href) => h(".card", empty(symbol, title, text, h("a.button", { href }, label)));

/** A title and a text, or nothing. */
function lockOf({ project, branch }, page) {
  const rest = "settings and figures, but no passwords, data or logs.";
  if (session.read_only) return ["This key is read-only", `It sees ${rest}`];
  if (project?.caller_role === "viewer") return ["You are a viewer of this project", `You see ${rest}`];
  if (page.group === "Branch" && !mayUse(project, branch))
    return ["Only owners may use this branch", "It has protected data. Create a masked branch of it, or ask an owner for a copy."];
}

async function content(context) {
  const page = PAGES.get(context.page);
  if (!page || (page.group !== "Account") !== Boolean(context.projectId))
    throw Object.assign(new Error("There is no such page."), { status: 404 });
  const [module] = await Promise.all([import(`./pages/${context.page}.js`), context.load()]);
  if (context.project) poll(STATE_POLL_S, context.signal, () => context.refreshStates());
  context.signal.throwIfAborted();
  session.locked = lockOf(context, page);
  if (page.data && session.locked) return blocked("lock", ...session.locked, "Branch overview", context.link("branch"));
  if (page.endpoint && !context.branchEndpoints.length) {
    return blocked(
      "moon",
      "This branch has no endpoint",
      "An endpoint is the Postgres server of a branch. Add one in the overview.",
      "Branch overview",
      context.link("branch"),
    );
  }
  return module.default(context);
}

async function render() {
  leavePage();
  const context = new Context(location.hash, current.signal, render);
  const focused = document.activeElement.id;
  if (!root.querySelector("#main")) fill(root, shell(context));
  fill(root.querySelector("#main"), loading());
  const page = await content(context).catch((error) => {
    const back = context.project ? ["All branches", context.link("branches")] : ["All projects", "#/projects"];
    if (error.status === 403) return blocked("lock", "Not allowed", error.message, ...back);
    return error.status === 404
      ? blocked("alert", "Not found", error.message, ...back)
      : failure(error, () => location.reload());
  });
  if (context.signal.aborted) return;
  document.title = [PAGES.get(context.page)?.title, context.branch?.name, context.project?.name, "Postgres console"]
    .filter(Boolean)
    .join(" · ");
  fill(root, shell(context, page));
  (document.getElementById(focused) ?? root.querySelector("#main")).focus({ preventScroll: true });
}

function showLogin(reason) {
  leavePage();
  document.title = "Log in · Postgres console";
  fill(root, login(reason, render)).querySelector("input").focus();
}

async function navigate() {
  fill(document.getElementById("toasts"));
  const key = location.hash.match(/^#login=(.*)/)?.[1];
  const code = location.hash.match(/^#code=(.*)/)?.[1];
  if (key) history.replaceState(null, "", "#/projects");
  try {
    // Only neon-local prints such links. On a shared cluster, a link could log a user in as somebody else.
    if (key && ["127.0.0.1", "localhost"].includes(location.hostname)) await logIn(key);
    if (code) await finishSignIn(decodeURIComponent(code));
    if (!session.name && !(await resumeSession())) return showLogin("");
  } catch (error) {
    return showLogin(error.message);
  }
  await render();
}

addEventListener("sessionend", (event) => showLogin(event.detail));
addEventListener("hashchange", navigate);
navigate();
