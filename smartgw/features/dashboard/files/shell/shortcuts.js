// Single-key shortcuts, which can be turned off (WCAG 2.1.4).
import { href, navigate } from "../core/router.js";
import { session } from "../core/session.js";
import { details, dialog, field, html } from "../ui/index.js";
import { NAVIGATION } from "./sidebar.js";

const DISABLED_KEY = "smartgw-keys-off";
const VIEW_KEYS = [..."1234567890"];

/** @type {Record<string, string>} The element that each key focuses. */
const FOCUS_KEYS = { "/": "#search", f: "main .table-search input" };

function areEnabled() {
  return localStorage.getItem(DISABLED_KEY) === null;
}

/** @param {boolean} enabled */
function setEnabled(enabled) {
  if (enabled) localStorage.removeItem(DISABLED_KEY);
  else localStorage.setItem(DISABLED_KEY, "1");
}

export function showShortcuts() {
  dialog({
    title: "Keyboard shortcuts",
    body: html`
      ${details([
        ["Search", html`<kbd>/</kbd>`],
        ["Filter the table", html`<kbd>f</kbd>`],
        ["Open a sidebar item", html`<kbd>1</kbd> to <kbd>9</kbd>, <kbd>0</kbd>`],
        ["Show shortcuts", html`<kbd>?</kbd>`],
      ])}
      ${field({
        name: "enabled",
        label: "Enable keyboard shortcuts",
        type: "checkbox",
        value: areEnabled(),
        onInput: setEnabled,
      })}
    `,
  });
}

/** @param {KeyboardEvent} event */
export function handleShortcut(event) {
  const { key, target } = event;
  const isTyping = target instanceof Element && target.closest("input, textarea, select, dialog");
  const hasModifier = event.ctrlKey || event.metaKey || event.altKey;
  if (isTyping || hasModifier || !session.signedIn || !areEnabled()) return;
  if (VIEW_KEYS.includes(key)) {
    const item = NAVIGATION[VIEW_KEYS.indexOf(key)];
    if (item.isShown?.() ?? true) navigate(href(item.section));
  } else if (key === "?") {
    showShortcuts();
  } else if (key in FOCUS_KEYS) {
    /** @type {HTMLElement | null} */ (document.querySelector(FOCUS_KEYS[key]))?.focus();
  } else {
    return;
  }
  event.preventDefault();
}
