// Asks the user to accept the effects of a write, above the form that made it.
import { Declined, onNeedsForce } from "../core/api.js";
import { html } from "../core/lit.js";
import { currentCommand, stackDialog } from "./dialog.js";
import { warningNotices } from "./warnings.js";

/**
 * Resolves once the user accepts the effects, and throws if they decline.
 * @param {import("../core/api.js").Warning[]} warnings
 * @param {{title?: string, submitLabel?: string, command?: string}} [options]
 *   By default, the command is that of the open dialog.
 * @returns {Promise<void>}
 */
export function confirmEffects(warnings, options = {}) {
  const { command = currentCommand(), ...labels } = options;
  const needsForce = warnings.some((warning) => warning.needs_force);
  return new Promise((resolve, reject) => {
    stackDialog({
      title: "Confirm this change",
      submitLabel: "Accept these effects",
      ...labels,
      danger: true,
      body: html`<p>Nothing has been changed yet.</p>${warningNotices(warnings)}`,
      command: command && needsForce ? `${command} --force` : command,
      onSubmit: () => resolve(),
      onClose: () => reject(new Declined()),
    });
  });
}

onNeedsForce(confirmEffects);
