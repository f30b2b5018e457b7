import { followSource } from "../dialogs/follow.js";
import { change, getAll, session } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { bytes, count, dateTime, duration } from "../lib/format.js";
import { ask, field, input, searchBox, select } from "../lib/forms.js";
import { isOwner } from "../lib/rights.js";
import { actions, card, empty, heading, table, writeButton } from "../lib/ui.js";

const SHOWN_MAX = 500;
const COLUMNS = {
  Name: ({ id, name }) => [h("a", { href: `#/projects/${id}` }, name), h("small.muted", id)],
  "Your role": (project) => project.caller_role,
  Postgres: (project) => project.pg_version,
  "Logical size, all branches": (project) => bytes(project.logical_size),
  "Stored size": (project) => bytes(project.stored_size),
  "Time running": (project) => duration(project.active_time_seconds),
  Created: (project) => dateTime(project.created_at),
};

function create(context) {
  const fields = [
    field("Name", input("name", { required: true })),
    field("Postgres version", select("major", session.pg_versions.toReversed())),
  ];
  ask("New project", fields, "Create project", async ({ name, major }) => {
    const { project } = await change("POST", "/projects", { project: { name: name.trim(), pg_version: Number(major) } });
    await context.done(`Created ${project.name}`, `#/projects/${project.id}/branch`);
  });
}

function deletedProjects(context, projects) {
  const recover = ({ id, name }) => change("POST", `/projects/${id}/recover`).then(() => context.done(`Recovered ${name}`));
  const columns = {
    Name: ({ id, name }) => [name, h("small.muted", id)],
    Created: COLUMNS.Created,
    "Recoverable until": (project) => dateTime(project.recoverable_until),
    Actions: (project) => actions(isOwner(project) && writeButton("Recover", () => recover(project), "small")),
  };
  return card("Recently deleted", null, table(projects, columns));
}

/** @param {import("../lib/context.js").Context} context */
export default async function projectsPage(context) {
  const [projects, deleted] = await Promise.all(
    [false, true].map((recoverable) => getAll("/projects", "projects", { limit: 400, recoverable })),
  );
  const [list, filter] = [h("div"), searchBox("Search projects", draw)];
  function draw() {
    const found = projects.filter(({ id, name }) => `${name} ${id}`.toLowerCase().includes(filter.value.toLowerCase()));
    const rest =
      found.length > SHOWN_MAX && h("p.padded.muted", `These are the newest ${SHOWN_MAX}. Search to find the others.`);
    if (found.length) fill(list, table(found.slice(0, SHOWN_MAX), COLUMNS), rest);
    else if (projects.length) fill(list, empty("projects", "No project matches", "Search for part of a name or ID."));
    else if (!session.is_admin)
      fill(list, empty("projects", "You have no role in a project", "Ask an owner to add you, or one of your groups."));
    else
      fill(
        list,
        empty("projects", "No projects yet", "A new project comes with a branch, a database and a connection string."),
      );
  }
  draw();
  return [
    heading(
      "Projects",
      "Each project has its own branches and history.",
      session.is_admin && writeButton("Follow a database", () => followSource(context)),
      session.is_admin && writeButton("New project", () => create(context), "primary"),
    ),
    card(count(projects.length, "project"), filter, list),
    deleted.length > 0 && deletedProjects(context, deleted),
  ];
}
