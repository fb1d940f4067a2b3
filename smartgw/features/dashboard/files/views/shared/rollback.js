// The button and the dialog that roll back a change. The gateway decides whether that is possible.
import { sentence } from "../../core/format.js";
import { button, command, dialog, field, html, nothing, notice } from "../../ui/index.js";
import { applyChange, hasReason, previewChange, reviewForm, reviewOptions } from "./review.js";

/**
 * A change or a finished rollout. `rollback` is null if the gateway could not check it in time.
 * @typedef {object} Reversible
 * @property {number} generation
 * @property {{possible: boolean, effect: string, warnings: string[], reason: string} | null} [rollback]
 */

/**
 * @param {Reversible} change
 * @param {{small?: boolean}} [options]
 */
export function rollbackButton({ generation, rollback }, { small } = {}) {
  if (!rollback?.possible) return nothing;
  return button({ label: "Roll back", small, onClick: () => confirmRollback(generation) });
}

/**
 * Says what a rollback would do, or why it is not possible.
 * @param {Reversible} change
 */
export function rollbackNote({ rollback }) {
  if (!rollback) return "Not known yet.";
  if (!rollback.possible) return sentence(`not possible: ${rollback.reason}`);
  return [rollback.effect, ...rollback.warnings].map(sentence).join(" ");
}

/**
 * Shows what a rollback would change, and asks for confirmation.
 * @param {number} generation
 */
export async function confirmRollback(generation) {
  const { preview, force } = await previewRollback(generation);
  const title = `Roll back change ${generation}`;
  if (preview.changed.length === 0) {
    const kept = preview.warnings.find(({ code }) => code === "ineffective");
    const reason = kept?.message ?? "the previous values are already in effect";
    dialog({ title, body: html`<p>There is nothing to roll back: ${reason}.</p>` });
    return;
  }
  const needsForce = force || preview.warnings.some((warning) => warning.needs_force);
  dialog({
    title,
    wide: true,
    danger: true,
    submitLabel: "Roll back",
    body: (values) =>
      html`<div class="stack">
        <p class="mb-0">The rollback will do this: <strong>${preview.effect}.</strong></p>
        ${force ? laterChangesWarning() : nothing}${reviewForm(preview, values)}
      </div>`,
    command: (values) =>
      command(
        "rollback",
        String(generation),
        ...(needsForce ? ["--force"] : []),
        ...reviewOptions(values),
      ),
    async onSubmit(values) {
      if (needsForce) await checkForcedRollback(generation, preview, !force || values.force);
      await applyChange(
        "rollbacks",
        { generation, force: needsForce },
        values,
        `Rolled back change ${generation}.`,
      );
    },
  });
}

/** @param {number} generation */
async function previewRollback(generation) {
  try {
    return { preview: await previewChange("rollbacks", { generation }), force: false };
  } catch (error) {
    if (!hasReason(error, "changed_since")) throw error;
    return { preview: await previewChange("rollbacks", { generation, force: true }), force: true };
  }
}

function laterChangesWarning() {
  return html`<div class="stack">
    ${notice("warning", "These records were changed again afterward. Rolling back also undoes those later changes.")}
    ${field({ name: "force", label: "Also undo the later changes", type: "checkbox" })}
  </div>`;
}

/**
 * Throws unless the user has agreed to undo exactly the changes that a forced rollback would undo.
 * @param {number} generation
 * @param {import("./review.js").Preview} shown
 * @param {boolean} agreed
 */
async function checkForcedRollback(generation, shown, agreed) {
  if (!agreed) throw new Error('To continue, select "Also undo the later changes".');
  // A forced rollback has no precondition, so look for changes made while the dialog was open.
  const current = await previewChange("rollbacks", { generation, force: true });
  if (JSON.stringify(current.changed) !== JSON.stringify(shown.changed)) {
    throw new Error(
      "Someone changed these records just now. Close this dialog and review the rollback again.",
    );
  }
}
