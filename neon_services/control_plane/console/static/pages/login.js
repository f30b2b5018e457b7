import { logIn } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { field, form, input } from "../lib/forms.js";
import { beginSignIn, signInServer } from "../lib/sign_in.js";
import { actions, button, show, warning } from "../lib/ui.js";

/** @param {string} reason why the last session ended @param {() => Promise<void>} proceed */
export default function login(reason, proceed) {
  const control = input("key", { type: "password", required: true, placeholder: "napi_…", autocomplete: "current-password" });
  const key = field("API key", control, ["An operator creates one with ", h("code", "neon-admin api-key"), "."]);
  const title = h("div", h("h1", "Postgres console"), h("p.muted", "Log in to manage your projects and branches."));
  const submit = (values) => logIn(values.key.trim()).then(proceed);
  const provider = h("div");
  show(
    provider,
    async () => {
      const server = await signInServer();
      return server && actions(button("Sign in with your company account", () => beginSignIn(server), "primary"));
    },
    null,
  );
  return h(
    "main.login.card.stack",
    h("img", { src: "logo.svg", alt: "" }),
    title,
    reason && warning(reason),
    provider,
    form(key, "Log in", submit),
  );
}
