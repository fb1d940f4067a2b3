import { render } from "../core/lit.js";
import { notice } from "./status.js";

const VISIBLE_MS = 5000;
const ERROR_VISIBLE_MS = 12_000;

/**
 * Briefly shows the result of an action.
 * @param {string} text
 * @param {string} [tone] As for `badge`.
 */
export function toast(text, tone = "ok") {
  const element = document.createElement("div");
  render(notice(tone, text), element);
  document.getElementById("toasts")?.append(element);
  setTimeout(() => element.remove(), tone === "ok" ? VISIBLE_MS : ERROR_VISIBLE_MS);
}
