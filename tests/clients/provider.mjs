// An OIDC provider with a few accounts. Usage: node provider.mjs PACKAGES PORT TLS_DIRECTORY REDIRECT_URI

import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import process from "node:process";

const [packages, port, tls, redirectUri] = process.argv.slice(2);
const { default: Provider } = await import(`${packages}/oidc-provider/lib/index.js`);
const GROUPS = { olga: ["database-admins"], dana: ["/teams/backend"] };

const provider = new Provider(`https://127.0.0.1:${port}`, {
  clients: [{ client_id: "neon", client_secret: "a+secret/with:signs%", redirect_uris: [redirectUri] }],
  claims: { email: ["email"], profile: ["name", "groups"] },
  pkce: { required: () => true },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, name: sub.toUpperCase(), email: `${sub}@example.org`, groups: GROUPS[sub] ?? [] }),
  }),
});
const certificate = { key: readFileSync(`${tls}/server.key`), cert: readFileSync(`${tls}/server.crt`) };
createServer(certificate, provider.callback()).listen(port, "127.0.0.1", () => process.stdout.write("listening\n"));
