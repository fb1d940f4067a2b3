// Fields for the names of apps and tenants, which the gateway suggests and checks.
import { get, path, send } from "../core/api.js";
import { html, nothing } from "../core/lit.js";
import { can, isOperator } from "../core/session.js";
import { button } from "./button.js";

/** @typedef {"app" | "tenant"} Kind */
/** @typedef {{names: string[], match: {name: string, tenant: string} | null, similar: string | null}} Found */

/**
 * Looks up a name, and the names that start with it. Throws ApiError.
 * @param {Kind} kind
 * @param {string} prefix
 * @returns {Promise<Found>}
 */
export function findNames(kind, prefix) {
  return get("names", { kind, prefix });
}

/**
 * @param {Kind} kind
 * @param {string} name
 * @param {Found} found
 */
export function unknownName(kind, name, { similar }) {
  return `There is no ${kind} “${name}”.${similar ? ` Did you mean “${similar}”?` : ""}`;
}

/**
 * @param {string} label
 * @param {HTMLInputElement} input
 * @param {() => unknown} action
 */
function resolveButton(label, input, action) {
  const onClick = async () => {
    await action();
    input.dispatchEvent(new Event("input", { bubbles: true }));
    input.focus();
  };
  return button({ label, small: true, onClick });
}

/**
 * Returns the options that make a `field` suggest and check names.
 * @param {Kind} kind
 * @param {object} [options]
 * @param {boolean} [options.isList] The names are separated by commas.
 * @param {boolean} [options.allowsNew] The user may add a missing tenant, and may name a pattern or
 *   an app that does not exist yet.
 */
export function namesOf(kind, { isList = false, allowsNew = false } = {}) {
  /** @type {Set<string>} */
  const accepted = new Set();

  /** @type {(input: HTMLInputElement, name: string) => unknown} */
  const remedy = (input, name) => {
    if (!allowsNew) return nothing;
    if (kind === "app") return resolveButton(`Use ${name} anyway`, input, () => accepted.add(name));
    if (!isOperator() || !can("write")) return nothing;
    const add = () => send("PUT", path`tenants/${name}`, { body: {}, create: true });
    return resolveButton(`Add tenant ${name}`, input, add);
  };

  return {
    /** @param {string} text */
    async suggest(text) {
      const earlier = isList ? (/^.*,\s*/.exec(text)?.[0] ?? "") : "";
      const found = await findNames(kind, text.slice(earlier.length).trim()).catch(() => null);
      return found?.names.map((name) => earlier + name) ?? [];
    },

    /** @param {HTMLInputElement} input */
    async check(input) {
      const typed = (isList ? input.value.split(",") : [input.value]).map((name) => name.trim());
      const names = [];
      for (const name of typed.filter(Boolean)) {
        const isPattern = kind === "app" && allowsNew && name.includes("*");
        const found = isPattern || accepted.has(name) ? null : await findNames(kind, name);
        if (found && !found.match) {
          return html`${unknownName(kind, name, found)} ${remedy(input, name)}`;
        }
        names.push(found?.match?.name ?? name);
      }
      // The user may have typed a name in another case.
      input.value = names.join(", ");
      return "";
    },
  };
}
