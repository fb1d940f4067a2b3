// The card that shows and edits an app's rules document.
import { ApiError, getVersioned, path, send } from "../../core/api.js";
import { href, navigate, redraw, refresh } from "../../core/router.js";
import { diff } from "../../ui/diff.js";
import { button, card, html, live, nothing, notice, toast } from "../../ui/index.js";
import { previewRules, reviewRules } from "./review.js";

/** @typedef {import("./review.js").RulesEdit} StoredRules */
/** @typedef {{message: string, line: number | null}} SourceError */
/** @typedef {{base: StoredRules, text: string, errors: SourceError[]}} Draft */

const EDITOR_ID = "rules-editor";
const MIN_ROWS = 14;
const MAX_ROWS = 32;
/** The first draft for an app without rules. It behaves like no rules at all. */
const STARTER_RULES = '[[routes]]\nname = "all"\nto = "hosts"\n';
/** How the gateway's error messages end if they have a position. */
const POSITION = / \((?:(?:at )?line (\d+)(?:, column \d+)?|at end of document)\)$/;

/**
 * Unsaved edits by app. They survive polling and visits to other views.
 * @type {Map<string, Draft>}
 */
const drafts = new Map();

addEventListener("beforeunload", (event) => {
  const isEdited = (/** @type {Draft} */ draft) => draft.text !== initialText(draft.base);
  if ([...drafts.values()].some(isEdited)) event.preventDefault();
});

/**
 * @param {string} app
 * @returns {Promise<StoredRules>}
 */
export async function loadRules(app) {
  const document = await getVersioned(path`apps/${app}/rules/formatted`);
  return { app, rules: {}, toml: "", ...document?.body, etag: document?.etag ?? null };
}

/**
 * Opens the editor with the rules of a rollout that was rolled back.
 * @param {string} app
 * @param {object | null} before The rules that the rollout's edit was based on.
 * @param {object} after
 */
export async function editAgain(app, before, after) {
  const format = (/** @type {object} */ body) =>
    send("POST", path`apps/${app}/rules/format`, { body });
  const [base, edited] = await Promise.all([loadRules(app), format(after)]);
  if (JSON.stringify(before ?? {}) !== JSON.stringify(base.rules)) {
    // With an outdated base, the editor shows the later changes that this draft would revert.
    // The old rules may have become invalid, for example if they lead to a deleted app.
    const original = await format(before ?? {}).catch(() => ({ toml: "" }));
    Object.assign(base, { toml: original.toml, etag: "outdated" });
  }
  drafts.set(app, { base, text: edited.toml, errors: [] });
  navigate(href("apps", app, "rules"));
}

/**
 * @param {StoredRules} stored
 * @param {boolean} isPinned Whether a rollout keeps the rules from being changed.
 */
export function rulesDocumentCard(stored, isPinned) {
  const draft = drafts.get(stored.app);
  if (draft) return card({ title: "Edit rules" }, editor(draft, stored));
  const actions = button({
    label: "Edit rules",
    icon: "pencil",
    right: "write",
    unavailable: isPinned && "These rules cannot be changed until their rollout has ended.",
    onClick: () => startEditing(stored),
  });
  return card({ title: "Rules document", actions }, viewer(stored));
}

/** @param {StoredRules} stored */
function viewer({ toml }) {
  if (!toml) {
    return html`<p class="text-body-secondary mb-0">
      This app has no rules. Rules can route requests by path, header or cookie, and add plugins such
      as authentication and rate limits.
    </p>`;
  }
  return html`<pre class="rules-source" tabindex="0" role="group" aria-label="Rules document">${toml}</pre>`;
}

/**
 * @param {Draft} draft
 * @param {StoredRules} stored
 */
function editor(draft, stored) {
  const isOutdated = draft.base.etag !== stored.etag;
  const rows = Math.min(MAX_ROWS, Math.max(MIN_ROWS, draft.text.split("\n").length + 1));
  function onInput(/** @type {Event} */ event) {
    draft.text = /** @type {HTMLTextAreaElement} */ (event.target).value;
  }
  return html`<div class="stack">
    ${isOutdated ? conflictNotice(draft, stored) : nothing}
    <div>
      <label class="form-label" for=${EDITOR_ID}>Rules (TOML)</label>
      <textarea
        id=${EDITOR_ID}
        class="form-control rules-source"
        rows=${rows}
        wrap="off"
        spellcheck="false"
        autocapitalize="off"
        aria-describedby="rules-help"
        aria-invalid=${draft.errors.length > 0}
        .value=${live(draft.text)}
        @input=${onInput}
      ></textarea>
      <div id="rules-help" class="form-text">
        The fields are <code>routes</code>, <code>upstreams</code>, <code>plugins</code> and
        <code>literal_paths</code>. Comments are not saved. Nothing changes until you have reviewed the diff.
      </div>
    </div>
    <div role="alert">${draft.errors.length ? errorList(draft.errors) : nothing}</div>
    <div class="d-flex gap-2">
      ${button({ label: "Review changes", kind: "primary", disabled: isOutdated, onClick: () => review(draft) })}
      ${button({ label: "Discard", onClick: () => discard(stored.app) })}
    </div>
  </div>`;
}

/**
 * @param {Draft} draft
 * @param {StoredRules} stored
 */
function conflictNotice(draft, stored) {
  function keepDraft() {
    draft.base = stored;
    redraw();
  }
  return html`
    ${notice(
      "warning",
      "Someone else changed these rules after this draft was started. Copy what you want to keep into your draft, because your draft will replace their version.",
    )}
    ${diff(draft.base.toml, stored.toml, "Their changes")}
    <div class="d-flex flex-wrap gap-2">
      ${button({ label: "Continue with my draft", onClick: keepDraft })}
      ${button({ label: "Start over from their version", onClick: () => startEditing(stored) })}
    </div>
  `;
}

/** @param {SourceError[]} errors */
function errorList(errors) {
  const items = errors.map(
    ({ line, message }) => html`<li>${line ? lineLink(line) : nothing} ${message}</li>`,
  );
  return notice("critical", html`<ul class="rules-errors">${items}</ul>`);
}

/** @param {number} line */
function lineLink(line) {
  return html`<button type="button" class="rules-line" @click=${() => selectLine(line)}>Line ${line}</button>`;
}

/** @param {number} line */
function selectLine(line) {
  const textarea = /** @type {HTMLTextAreaElement} */ (document.getElementById(EDITOR_ID));
  const lines = textarea.value.split("\n");
  const start = lines.slice(0, line - 1).reduce((length, text) => length + text.length + 1, 0);
  textarea.focus();
  textarea.setSelectionRange(start, start + (lines[line - 1] ?? "").length);
  textarea.scrollTop =
    (textarea.scrollHeight * (line - 1)) / lines.length - textarea.clientHeight / 2;
}

/** @param {StoredRules} stored */
function initialText({ toml }) {
  return toml || STARTER_RULES;
}

/** @param {StoredRules} stored */
function startEditing(stored) {
  drafts.set(stored.app, { base: stored, text: initialText(stored), errors: [] });
  redraw();
  requestAnimationFrame(() => document.getElementById(EDITOR_ID)?.focus());
}

/** @param {string} app */
function discard(app) {
  drafts.delete(app);
  redraw();
}

/**
 * Validates a draft, and opens the review dialog if the draft is valid.
 * @param {Draft} draft
 */
async function review(draft) {
  const { base, text } = draft;
  draft.errors = [];
  try {
    const { edit, preview } = await previewRules(base, text);
    if (preview.changed.length === 0) toast("Your draft is the same as the current rules.");
    else reviewRules(edit, preview, () => drafts.delete(base.app));
  } catch (error) {
    // After a 412, the new rules arrive with the refresh, which shows the conflict.
    if (error instanceof ApiError && error.status === 412) refresh();
    else draft.errors = sourceErrors(error, text);
  }
  redraw();
}

/**
 * Returns the gateway's syntax and validation errors with their lines.
 * @param {unknown} error
 * @param {string} text
 * @returns {SourceError[]}
 */
function sourceErrors(error, text) {
  if (!(error instanceof ApiError)) throw error;
  /** @type {string[]} */
  const messages = error.details.errors?.map(
    (/** @type {any} */ { pointer, message }) => `${pointer}: ${message}`,
  ) ?? [error.message.replace(/^the body:/, "The document")];
  return messages.map((message) => {
    const position = POSITION.exec(message);
    const line = position && Number(position[1] ?? text.trimEnd().split("\n").length);
    return { message: message.replace(POSITION, ""), line };
  });
}
