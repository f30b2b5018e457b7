// Neon's serverless driver against a proxy on loopback. Only ports and names differ from a real installation: both are mapped here,
// everything else is the driver's default. Prints one JSON object.
import dns from 'node:dns';
import { neon, neonConfig, Client, Pool } from '@neondatabase/serverless';
import ws from 'ws';

const { DATABASE_URL: url, HTTPS_PORT: port } = process.env;
dns.lookup = (name, options, callback = options) =>
  process.nextTick(callback, null, options?.all ? [{ address: '127.0.0.1', family: 4 }] : '127.0.0.1', 4);
const { fetchEndpoint, wsProxy } = neonConfig;
neonConfig.fetchEndpoint = (host, pgPort, options) => fetchEndpoint(host, pgPort, options).replace(/(https:\/\/[^/]+)/, `$1:${port}`);
neonConfig.wsProxy = (host, pgPort) => (typeof wsProxy === 'function' ? wsProxy(host, pgPort) : `${host}/v2`).replace('/', `:${port}/`);
neonConfig.webSocketConstructor = ws;

const failure = async (work) => {
  try { await work(); return null; } catch (error) { return { name: error.name, code: error.code, message: error.message, table: error.table }; }
};
const wrong = url.replace(/:[^:@]+@/, ':wrong@');
const said = {};

const sql = neon(url);
said.values = await sql`SELECT ${42}::int AS n, ${'x'}::text AS t, ARRAY[1,2] AS a, '{"k":1}'::jsonb AS j, NULL AS z, ${[1, 2]}::int[] AS p`;
await sql`CREATE TABLE IF NOT EXISTS driver(id int primary key, b bytea)`;
said.batch = await sql.transaction(
  [sql`INSERT INTO driver VALUES (1, ${Buffer.from('hi')}) RETURNING id`, sql`SELECT current_setting('transaction_isolation') AS i`],
  { isolationLevel: 'Serializable' });
said.duplicate = await failure(() => sql`INSERT INTO driver VALUES (1)`);
said.password = await failure(() => neon(wrong)`SELECT 1`);

const pool = new Pool({ connectionString: url });
said.pool = (await pool.query('SELECT $1::int + 1 AS n', [1])).rows;
const client = await pool.connect();
await client.query('BEGIN');
await client.query('INSERT INTO driver VALUES (2)');
await client.query('ROLLBACK');
said.rolled_back = (await client.query('SELECT count(*)::int AS n FROM driver')).rows;
said.large = (await client.query("SELECT repeat('x', 3000000) AS t")).rows[0].t.length;
client.release();
await pool.end();
const refused = new Client({ connectionString: wrong });
refused.on('error', () => {});
said.websocket_password = await failure(async () => { await refused.connect(); await refused.query('SELECT 1'); });

console.log(JSON.stringify(said));
process.exit(0);
