// Status indicators. Each tone has its own icon, so that color is never the only signal.
import { humanize } from "../core/format.js";
import { html, nothing } from "../core/lit.js";
import { icon } from "./icon.js";

/** @type {Record<string, import("./icon.js").IconName>} */
const TONE_ICONS = {
  ok: "check-circle-fill",
  warning: "exclamation-triangle-fill",
  critical: "x-octagon-fill",
  info: "info-circle-fill",
  neutral: "dash-circle",
};

/** @type {Record<string, {icon: import("./icon.js").IconName, label: string}>} */
const STEP_STATES = {
  done: { icon: "check-circle-fill", label: "Done" },
  current: { icon: "hourglass-split", label: "In progress" },
  failed: { icon: "x-octagon-fill", label: "Failed" },
  undone: { icon: "dash-circle", label: "Undone" },
  pending: { icon: "circle", label: "Not started" },
};

/**
 * @param {string} tone "ok", "warning", "critical", "info" or "neutral".
 * @param {unknown} text
 */
export function badge(tone, text) {
  return html`<span class="status tone-${tone}">${icon(TONE_ICONS[tone])}${text}</span>`;
}

/** @type {Record<string, string>} */
const STATUS_TONES = {
  live: "ok",
  degraded: "warning",
  pending: "info",
  read_only: "warning",
  down: "critical",
};

/** @typedef {{state: string, label?: string, chosen?: boolean}} Status Of an app or a hostname. */

/** @param {Status} status */
export function statusTone({ state, chosen }) {
  return (!chosen && STATUS_TONES[state]) || "neutral";
}

/** @param {Status} status */
export function statusBadge(status) {
  const { state, label = state === "read_only" ? "Read-only" : humanize(state) } = status;
  return badge(statusTone(status), label);
}

/** @type {Record<string, import("./icon.js").IconName>} */
const ACCESS_ICONS = {
  public: "globe2",
  partly_public: "circle-half",
  private: "lock",
  internal: "hdd-stack",
};

/** @param {{level: string, label: string, message: string}} access The `access` of an app. */
export function accessBadge({ level, label, message }) {
  const tone = level.endsWith("public") ? "info" : "neutral";
  return html`<span class="status tone-${tone}" title=${message}>${icon(ACCESS_ICONS[level])}${label}</span>`;
}

/**
 * A highlighted message. Screen readers announce a critical message when it appears.
 * @param {string} tone As for `badge`.
 * @param {unknown} content
 */
export function notice(tone, content) {
  return html`<div class="notice tone-${tone}" role=${tone === "critical" ? "alert" : nothing}>
    ${icon(TONE_ICONS[tone])}
    <div>${content}</div>
  </div>`;
}

/**
 * Warns that figures are too low because some gateways did not respond.
 * @param {{complete: boolean, missing: string[]} | undefined} coverage
 */
export function coverageNote(coverage) {
  if (!coverage || coverage.complete) return nothing;
  const source = coverage.missing.join(", ") || "some gateways";
  return notice("info", `These figures are incomplete, because there is no data from ${source}.`);
}

/**
 * The progress of a task that has several stages.
 * @param {{title: unknown, state: string, body?: unknown}[]} items
 *   `state` is "done", "current", "failed", "undone" or "pending".
 */
export function steps(items) {
  const rows = items.map(
    ({ title, state, body }) => html`<li class="step step-${state}">
      ${icon(STEP_STATES[state].icon)}
      <div class="step-content stack">
        <div class="step-title">
          ${title}<span class="visually-hidden">: ${STEP_STATES[state].label}</span>
        </div>
        ${typeof body === "string" ? html`<p class="text-muted">${body}</p>` : body}
      </div>
    </li>`,
  );
  return html`<ol class="steps">${rows}</ol>`;
}
