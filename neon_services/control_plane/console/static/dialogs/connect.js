import { change, get } from "../lib/api.js";
import { Connection, uriPart } from "../lib/connection.js";
import { fill, h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";
import { checkbox, field, inform, select } from "../lib/forms.js";
import { code, copyButton, show } from "../lib/ui.js";
import { noPoolerReason } from "./endpoint.js";

const js = JSON.stringify;
const shell = (text) => `'${text.replaceAll("'", "'\\''")}'`;

function jdbc(uri) {
  const [, user, password, rest] = uri.match(/\/\/(.*?):(.*?)@(.*)/);
  return `jdbc:postgresql://${rest.replace("channel_binding", "channelBinding")}&user=${user}&password=${password}`;
}

const DRIVERS = {
  "Connection string": (uri) => uri,
  psql: (uri) => `psql ${shell(uri)}`,
  ".env (Prisma, Drizzle, Rails, Django)": (uri) => `DATABASE_URL=${shell(uri)}`,
  "Node.js (pg)": (uri) => `import pg from "pg";\n\nconst pool = new pg.Pool({ connectionString: ${js(uri)} });`,
  "Python (psycopg)": (uri) => `import psycopg\n\nconnection = psycopg.connect(${js(uri)})`,
  "Python (SQLAlchemy)": (uri) =>
    `from sqlalchemy import create_engine\n\nengine = create_engine(${js(uri.replace(":", "+psycopg:"))}, pool_pre_ping=True)`,
  "Go (pgx)": (uri) => `pool, err := pgxpool.New(ctx, ${js(uri)})`,
  "Java (JDBC)": jdbc,
};

/** neon-local has no DNS, and drivers do not trust its CA; it prints its DATABASE_URL in this form too. */
const forLoopback = (uri) =>
  uri.replace(/@([^.]+)\.db\.localhost([:/].*)\?.*/, "@127.0.0.1$2?sslmode=disable&options=endpoint%3D$1");

/** @param {import("../lib/context.js").Context} context */
export async function connect(context) {
  if (!context.branchEndpoints.length)
    throw new Error(`The branch ${context.branch.name} has no endpoint. Add one in its overview.`);
  const connection = await Connection.open(context);
  const [driver, pooled, reveal] = [
    select("", Object.keys(DRIVERS)),
    checkbox("", "Connection pooling"),
    checkbox("", "Show password"),
  ];
  const [place, noPooler] = [h("div"), h("small.muted")];
  const [personal, expiry] = [checkbox("", "Personal login"), h("small.muted", { hidden: true })];
  let asked; // another request would replace the password that the user may have copied
  async function personalUri({ endpoint_id, database_name, role_name, pooled }) {
    if (asked?.role_name !== role_name)
      asked = { role_name, answer: change("POST", `${context.branchPath}/personal_login`, { role_name }) };
    const { login } = await asked.answer.catch((error) => {
      asked = null;
      throw error;
    });
    fill(expiry, `It acts as ${role_name}, and ends with its sessions at ${dateTime(login.expires_at)}.`);
    const [, user, rest] = login.uri.match(/(.*@)[^.]+([^/]*)/);
    return `${user}${endpoint_id}${pooled ? "-pooler" : ""}${rest}/${uriPart(database_name)}?${login.uri.split("?")[1]}`;
  }
  let [text, turns] = ["", 0];
  const copy = copyButton(() => text);
  async function snippet() {
    const turn = ++turns;
    copy.disabled = true;
    const { endpoint, database, role } = connection;
    const chosen = context.endpoints.find(({ id }) => id === endpoint.value);
    const obstacle = chosen && (chosen.pooler_enabled ? noPoolerReason(chosen) : "it is turned off in the endpoint's settings");
    fill(noPooler, obstacle && `This endpoint has no pooling: ${obstacle}.`).hidden = !obstacle;
    pooled.control.disabled = Boolean(obstacle);
    pooled.control.checked &&= !obstacle;
    const query = {
      endpoint_id: endpoint.value,
      database_name: database.value,
      role_name: role.value,
      pooled: pooled.control.checked,
    };
    expiry.hidden = !personal.control.checked;
    const uri = forLoopback(
      expiry.hidden ? (await get(`${context.projectPath}/connection_uri`, query)).uri : await personalUri(query),
    );
    if (turn === turns) [text, copy.disabled] = [DRIVERS[driver.value](uri), false];
    return code(reveal.control.checked ? text : DRIVERS[driver.value](uri.replace(/:[^:@]*@/, ":••••••••@")));
  }
  const switches = h(".fields", personal, pooled, reveal);
  const choices = [h(".fields", connection.fields), field("Driver", driver), switches, expiry, noPooler];
  await show(place, snippet);
  inform(
    `Connect to ${context.branch.name}`,
    h(".stack", { onchange: () => show(place, snippet, null) }, choices, place),
    copy,
  );
}
