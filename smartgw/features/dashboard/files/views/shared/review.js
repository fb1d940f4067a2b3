// Previews a change or a rollback, and applies it either at once or as a staged rollout.
import { ApiError, errorMessage, path, send } from "../../core/api.js";
import { href, navigate } from "../../core/router.js";
import { can } from "../../core/session.js";
import { recordDiff } from "../../ui/diff.js";
import { field, html, nothing, notice, toast, warningNotices } from "../../ui/index.js";
import { optional } from "./common.js";

/**
 * The result of a dry run.
 * @typedef {object} Preview
 * @property {{record: string, text: {before: string, after: string}}[]} changed
 * @property {string[]} advice
 * @property {import("../../core/api.js").Warning[]} warnings
 * @property {string} [effect] What a rollback would do.
 * @property {Record<string, string[] | undefined>} waves Who gets the change in each wave, by strategy.
 * @property {boolean} needsRollout Whether the installation forbids applying the change at once.
 */

const ROLLOUT_HELP = "You promote each wave, and errors roll the change back.";
const STRATEGIES = [
  { value: "", label: "Immediately", help: "Every gateway applies the change within two seconds." },
  {
    value: "canary",
    label: "Canary rollout",
    help: ROLLOUT_HELP,
  },
  {
    value: "staged",
    label: "Staged rollout",
    help: ROLLOUT_HELP,
  },
];

/**
 * Validates a change without storing it.
 * @param {"changes" | "rollbacks"} endpoint
 * @param {object} change
 * @returns {Promise<Preview>}
 */
export async function previewChange(endpoint, change) {
  const dryRun = (/** @type {string | null} */ rollout) =>
    send("POST", endpoint, { body: { ...change, dry_run: true, rollout } });
  let preview;
  try {
    preview = { ...(await dryRun(null)), needsRollout: false };
  } catch (error) {
    if (!hasReason(error, "needs_rollout") || !can("rollout")) throw error;
    preview = { ...(await dryRun("canary")), needsRollout: true };
  }
  /** @type {Preview["waves"]} */
  const waves = {};
  for (const { value } of can("rollout") ? STRATEGIES.filter((item) => item.value) : [])
    waves[value] = (await optional(dryRun(value)))?.waves;
  return { ...preview, waves };
}

/**
 * @param {{value: string, help: string}} strategy
 * @param {Preview} preview
 */
function strategyHelp({ value, help }, { waves }) {
  const list = (waves[value] ?? []).map((reach, index) => `Wave ${index + 1}: ${reach}.`);
  return [...list, help].join(" ");
}

/**
 * @param {unknown} error
 * @param {string} reason
 */
export function hasReason(error, reason) {
  return error instanceof ApiError && error.reason === reason;
}

/**
 * Returns the body of a review dialog: the diff, warnings, and the fields `rollout` and `note`.
 * @param {Preview} preview
 * @param {Record<string, any>} values
 */
export function reviewForm(preview, values) {
  const options = STRATEGIES.filter(({ value }) =>
    value ? can("rollout") : !preview.needsRollout,
  );
  const selected = options.find(({ value }) => value === values.rollout) ?? options[0];
  return html`<div class="stack">
    ${warningNotices(preview.warnings)}
    ${preview.changed.map(recordDiff)}
    ${preview.advice.map((text) => notice("warning", text))}
    ${preview.needsRollout ? notice("info", "This installation requires a rollout for this change.") : nothing}
    <div class="row g-3">
      <div class="col-md-6">
        ${field({ name: "rollout", label: "How to apply", options, help: strategyHelp(selected, preview) })}
      </div>
      <div class="col-md-6">
        ${field({ name: "note", label: "Note", help: "Optional. Recorded in the change history." })}
      </div>
    </div>
  </div>`;
}

/**
 * Returns the command-line options that correspond to the fields of `reviewForm`.
 * @param {Record<string, any>} values
 * @returns {string[]}
 */
export function reviewOptions({ rollout, note }) {
  return [...(rollout ? ["--rollout", rollout] : []), ...(note ? [`--note=${note}`] : [])];
}

/**
 * Stores a change. If the user chose a rollout, starts the rollout and opens its page.
 * @param {"changes" | "rollbacks"} endpoint
 * @param {object} change
 * @param {Record<string, any>} values The fields of `reviewForm`.
 * @param {string} success The message for a change that is applied at once.
 */
export async function applyChange(endpoint, change, values, success) {
  const body = { ...change, note: values.note, rollout: values.rollout || null };
  const { rollout } = await send("POST", endpoint, { body, quiet: true });
  if (!rollout) {
    toast(success);
    return;
  }
  // A rollout that needs approvals has no `start` action yet.
  if (rollout.actions.includes("start")) {
    // The rollout exists even if this request fails, and its page has a button to start it.
    await send("POST", path`rollouts/${rollout.id}/start`).catch((error) =>
      toast(errorMessage(error), "critical"),
    );
  }
  navigate(href("rollouts", rollout.id));
}
