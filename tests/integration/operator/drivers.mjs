// Node.js drivers with the connection string that neon-local prints. The test puts its line for neonConfig in front of the queries.
import { neon, neonConfig, Pool } from '@neondatabase/serverless';
import pg from 'pg';
import postgres from 'postgres';
import ws from 'ws';

const uri = process.argv[2];
const question = 'select answer from t';
neonConfig.webSocketConstructor = ws;
// PRINTED SETTINGS

const said = {};
for (const [name, pool] of [['node-postgres', new pg.Pool({ connectionString: uri })], ['websocket', new Pool({ connectionString: uri })]]) {
  said[name] = (await pool.query(question)).rows[0].answer;
  await pool.end();
}
const sql = postgres(uri);
said['postgres.js'] = (await sql.unsafe(question))[0].answer;
await sql.end();
said.http = (await neon(uri).query(question))[0].answer;
console.log(JSON.stringify(said));
