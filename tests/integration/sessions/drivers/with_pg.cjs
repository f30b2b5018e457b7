// node-postgres, as ../test_drivers.py describes.
const { createInterface } = require("node:readline");
const { Client } = require("pg");

async function main() {
  const session = new Client({ connectionString: process.env.URI.replace("sslmode=require", "sslmode=no-verify") });
  await session.connect();
  await session.query(process.env.SETUP);
  for await (const line of createInterface({ input: process.stdin })) {
    const { rows } = await session.query({ name: "step", text: process.env.STEP, values: [line] });
    console.log(rows[0].step);
  }
}

main();
