// node-postgres, as __init__.py describes.
const { createInterface } = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');
const { env, stdin, stdout, stderr } = require('node:process');
const pg = require('pg');

const report = (error) => stderr.write(`node-postgres: ${error.message}\n`);

async function main() {
  let session = null;
  for await (let statement of createInterface({ input: stdin })) {
    let errors = 0;
    for (;;) {
      try {
        if (session === null) {
          session = new pg.Client(env.URI).on('error', report);
          await session.connect();
        }
        await session.query(statement);
        break;
      } catch (error) {
        report(error);
        [session, statement, errors] = [null, env.COMMIT, errors + 1];
        await sleep(100);
      }
    }
    stdout.write(`${errors}\n`);
  }
}

main();
