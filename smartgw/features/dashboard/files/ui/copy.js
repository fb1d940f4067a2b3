// Text and commands with a copy button.
import { html } from "../core/lit.js";
import { icon } from "./icon.js";

const CONFIRMATION_MS = 1500;

/**
 * Copies the text next to the clicked button.
 * @param {Event} event
 */
async function copy(event) {
  const button = /** @type {HTMLElement} */ (event.currentTarget);
  const code = /** @type {HTMLElement} */ (button.previousElementSibling);
  try {
    await navigator.clipboard.writeText(code.textContent ?? "");
  } catch {
    // The clipboard API is unavailable over plain HTTP, except on localhost.
    getSelection()?.selectAllChildren(code);
    if (!document.execCommand("copy")) return;
  }
  button.classList.add("copied");
  setTimeout(() => button.classList.remove("copied"), CONFIRMATION_MS);
}

/** @param {string} label */
function copyButton(label) {
  return html`<button type="button" class="icon-button copy-button" title="Copy"
    aria-label=${label} @click=${copy}>${icon("copy")}${icon("check-lg")}</button>`;
}

/** @param {string} text */
export function copyable(text) {
  return html`<span class="copyable"><code>${text}</code>${copyButton(`Copy ${text}`)}</span>`;
}

/**
 * Shows a shell command.
 * @param {string} text
 */
export function cli(text) {
  // A line must not break inside an option, as it otherwise does after its dashes.
  const parts = text
    .split(/(?<=\s)(--[\w-]+)/)
    .map((part, index) => (index % 2 ? html`<span class="text-nowrap">${part}</span>` : part));
  return html`<div class="cli">
    ${icon("terminal")}<code>${parts}</code>${copyButton("Copy command")}
  </div>`;
}

/** @param {string} word */
function shellQuote(word) {
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

/**
 * Returns a `smartgw` command line with its arguments quoted for a POSIX shell.
 * @param {...(string | number)} words
 */
export function command(...words) {
  return ["smartgw", ...words.map(String).map(shellQuote)].join(" ");
}
