// Sign-in through the cluster's OIDC provider, as an OAuth client of /api/v2/oauth.

import { beginSession, send } from "./api.js";

const OAUTH = "/api/v2/oauth";
const ATTEMPT = "sign-in";

/** @param {ArrayBuffer | Uint8Array} bytes */
const base64Url = (bytes) =>
  btoa(String.fromCharCode(...new Uint8Array(bytes)))
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");

/** Null if the cluster has no provider. @returns {Promise<{console_url: string, authorization_endpoint: string} | null>} */
export async function signInServer() {
  try {
    return await (await send(`${OAUTH}/.well-known/openid-configuration`, { method: "GET" })).json();
  } catch (error) {
    if (/** @type {{status: number}} */ (error).status === 404) return null;
    throw error;
  }
}

/** Leaves the page. @param {{console_url: string, authorization_endpoint: string}} server */
export async function beginSignIn(server) {
  // The browser comes back to that origin, which could not read what this one stores.
  if (new URL(server.console_url).origin !== location.origin) return location.assign(server.console_url + location.hash);
  const verifier = base64Url(crypto.getRandomValues(new Uint8Array(32)));
  sessionStorage.setItem(ATTEMPT, JSON.stringify({ verifier, hash: location.hash }));
  const challenge = base64Url(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier)));
  const query = new URLSearchParams({ client_id: "console", code_challenge: challenge, code_challenge_method: "S256" });
  location.assign(`${server.authorization_endpoint}?${query}`);
}

/** A link with another person's code fails, because only this tab has the verifier. @param {string} code */
export async function finishSignIn(code) {
  const { verifier = "", hash = "" } = JSON.parse(sessionStorage.getItem(ATTEMPT) ?? "{}");
  sessionStorage.removeItem(ATTEMPT);
  history.replaceState(null, "", hash || "#/projects");
  const body = new URLSearchParams({ grant_type: "authorization_code", client_id: "console", code, code_verifier: verifier });
  await beginSession((await (await send(`${OAUTH}/token`, { method: "POST", body })).json()).csrf_token);
}
