// The empty state of an app that hosts announce but that nobody has registered.
import { path, send } from "../../core/api.js";
import { button, card, command, dialog, emptyState, html } from "../../ui/index.js";

/**
 * @param {string} app
 * @param {string} feature What the app needs to be registered for, such as "rules".
 */
export function unregisteredApp(app, feature) {
  const action = button({
    label: "Register app",
    kind: "primary",
    right: "write",
    onClick: () => register(app),
  });
  const text = `Only registered apps have ${feature}. Registering does not interrupt the app's traffic.`;
  return card({}, emptyState({ icon: "box", title: `${app} is not registered`, text, action }));
}

/** @param {string} app */
function register(app) {
  dialog({
    title: `Register ${app}`,
    body: html`<p>The app is registered with the default settings.</p>`,
    submitLabel: "Register app",
    success: `Registered ${app}.`,
    command: () => command("apps", "create", app),
    async onSubmit() {
      await send("PUT", path`apps/${app}`, { body: {}, create: true });
    },
  });
}
