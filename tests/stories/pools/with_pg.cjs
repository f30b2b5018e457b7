// node-postgres, as __init__.py describes. Its manual asks for a listener of the pool's errors.
const { setTimeout: sleep } = require('node:timers/promises');
const { env, stdout, stderr } = require('node:process');
const pg = require('pg');

const report = (error) => stderr.write(`node-postgres: ${error.message}\n`);
const pool = new pg.Pool({ connectionString: env.URI }).on('error', report);

async function request() {
  let [failure, session] = ['refused', null];
  try {
    session = await pool.connect();
    await session.query('BEGIN');
    failure = 'cut';
    for (const statement of [env.INSERT, env.INSERT, 'COMMIT']) await session.query(statement);
    return 'committed';
  } catch (error) {
    report(error);
    return failure;
  } finally {
    session?.release();
  }
}

async function work() {
  for (;;) {
    stdout.write(`${await request()}\n`);
    await sleep(Number(env.PAUSE_MS));
  }
}

for (let worker = 0; worker < Number(env.WORKERS); worker++) work();
