// The frame around every page: navigation, the branch switcher, theme and logout.

import { logOut, session } from "./lib/api.js";
import { endpointState } from "./lib/context.js";
import { h } from "./lib/dom.js";
import { select } from "./lib/forms.js";
import { icon } from "./lib/icons.js";
import { isOwner } from "./lib/rights.js";
import { actions, badge, button } from "./lib/ui.js";

/** By file name in pages/. A page may need `data` access, an `endpoint`, or to be `offered`. */
export const PAGES = new Map([
  ["branches", { group: "Project", title: "Branches" }],
  ["access", { group: "Project", title: "Access", offered: ({ project }) => isOwner(project) }],
  ["settings", { group: "Project", title: "Settings" }],
  ["branch", { group: "Branch", title: "Overview" }],
  ["sql", { group: "Branch", title: "SQL editor", data: true, endpoint: true }],
  ["tables", { group: "Branch", title: "Tables", data: true, endpoint: true }],
  ["diff", { group: "Branch", title: "Schema diff", offered: ({ project }) => project.caller_role !== "viewer" }],
  ["changes", { group: "Branch", title: "Data diff", data: true }],
  ["transactions", { group: "Branch", title: "Transactions", data: true }],
  ["restore", { group: "Branch", title: "Restore", data: true }],
  ["snapshots", { group: "Branch", title: "Snapshots" }],
  ["roles", { group: "Branch", title: "Roles & databases" }],
  ["monitoring", { group: "Branch", title: "Monitoring", endpoint: true }],
  ["activity", { group: "Branch", title: "Running queries", data: true, endpoint: true }],
  ["queries", { group: "Branch", title: "Query history", data: true, endpoint: true }],
  ["logs", { group: "Branch", title: "Logs", data: true, endpoint: true }],
  ["projects", { group: "Account", title: "Projects" }],
  ["people", { group: "Account", title: "People", offered: () => session.is_admin }],
  ["keys", { group: "Account", title: "API keys", offered: () => session.is_admin || !session.key_id }],
  ["audit", { group: "Account", title: "Audit log", offered: ({ project }) => !project || isOwner(project) }],
  ["cluster", { group: "Account", title: "Cluster", offered: () => session.is_admin }],
]);

const { style } = document.documentElement;
style.colorScheme = localStorage.getItem("theme");

function switchTheme() {
  const isDark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.setItem("theme", (style.colorScheme = isDark ? "light" : "dark"));
}

function links(context, group) {
  const pages = [...PAGES].filter(([, page]) => page.group === group && (page.offered?.(context) ?? true));
  return pages.map(([name, { title }]) => {
    const href = group === "Account" ? `#/${name}` : context.link(name);
    const onclick = () => href === location.hash && context.render();
    return h("a", { href, onclick, "aria-current": name === context.page && "page" }, icon(name), title);
  });
}

function breadcrumbs(context) {
  const { project, branch, branches } = context;
  const home = h("a", { href: context.link("branches") }, project.name);
  if (PAGES.get(context.page).group !== "Branch") return home;
  const options = branches.map(({ id, name }) => [id, name]).sort((a, b) => a[1].localeCompare(b[1]));
  const onchange = (event) => location.assign(context.link(context.page, { branch: event.target.value }));
  const switcher = select("", options, branch.id, { id: "switcher", "aria-label": "Branch", onchange });
  const mark = branch.protected && badge("protected", "warn");
  return [home, h("span.muted", "/"), switcher, mark, h(".wide", endpointState(context.branchEndpoints[0]))];
}

/** @param {import("./lib/context.js").Context} context @param {import("./lib/dom.js").Content} [page] */
export function shell(context, page) {
  const main = h("main.stack", { id: "main", tabindex: -1 }, page);
  const groups = context.branch ? ["Project", "Branch", "Account"] : ["Account"];
  const key = h("span", h("small.muted", session.key_id ? "API key" : "Signed in as"), session.key_name ?? session.name);
  const nav = h(
    "nav",
    { "aria-label": "Pages" },
    groups.map((group) => [h("h2", group), links(context, group)]),
    h("footer", key, button("Log out", logOut, "small")),
  );
  const menu = button(icon("menu"), () => (menu.ariaExpanded = nav.classList.toggle("open")), "quiet.narrow", {
    "aria-label": "Menu",
    "aria-expanded": "false",
  });
  const brand = h(
    "a.brand",
    { href: "#/projects", "aria-label": "Home" },
    h("img", { src: "logo.svg", alt: "" }),
    h("span.wide", "Postgres console"),
  );
  const theme = button(icon("moon"), switchTheme, "quiet", { "aria-label": "Switch theme" });
  const isProtected = context.branch?.protected && PAGES.get(context.page)?.group === "Branch";
  const top = h(
    isProtected ? "header.top.protected" : "header.top",
    brand,
    h(".crumbs", context.branch && breadcrumbs(context)),
    actions(session.locked && badge("Read-only", "wide"), theme, menu),
  );
  return h(
    ".shell",
    button("Skip to content", () => main.focus(), "skip"),
    top,
    nav,
    main,
  );
}
