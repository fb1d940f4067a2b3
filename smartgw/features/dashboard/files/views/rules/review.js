// The last step of editing rules or a traffic split.
import { path, send } from "../../core/api.js";
import { button, command, dialog, html } from "../../ui/index.js";
import { applyChange, previewChange, reviewForm, reviewOptions } from "../shared/review.js";

/**
 * An app's stored or edited rules.
 * @typedef {object} RulesEdit
 * @property {string} app
 * @property {any} rules
 * @property {string} toml The same rules, as the gateway formats them.
 * @property {string | null} etag The version that was edited, or null if the app had no rules.
 */

/**
 * Validates new rules without storing them. The preview's diff is in TOML. Throws ApiError.
 * @param {RulesEdit} stored
 * @param {object | string} source A rules document, or TOML text.
 */
export async function previewRules(stored, source) {
  const { rules, toml } = await send("POST", path`apps/${stored.app}/rules/format`, {
    body: source,
  });
  const edit = { ...stored, rules, toml };
  const preview = await previewChange("changes", changeOf(edit));
  const change = { record: `rules/${stored.app}`, text: { before: stored.toml, after: toml } };
  return { edit, preview: { ...preview, changed: toml === stored.toml ? [] : [change] } };
}

/**
 * Shows the diff, and applies the edit after confirmation.
 * @param {RulesEdit} edit
 * @param {import("../shared/review.js").Preview} preview
 * @param {() => void} [onApplied]
 */
export function reviewRules(edit, preview, onApplied) {
  const force = preview.warnings.some((warning) => warning.needs_force);
  const flags = force ? ["--force"] : [];
  dialog({
    title: `Review the rules of ${edit.app}`,
    wide: true,
    submitLabel: "Apply",
    body: (values) => html`${reviewForm(preview, values)}${downloadButton(fileFor(edit, values))}`,
    command(values) {
      const options = reviewOptions(values);
      const { name } = fileFor(edit, values);
      return options.length
        ? command("apply", name, ...options, ...flags)
        : command("apps", "rules", "set", edit.app, name, ...flags);
    },
    async onSubmit(values) {
      const change = { ...changeOf(edit), force };
      await applyChange("changes", change, values, `Applied the rules of ${edit.app}.`);
      onApplied?.();
    },
  });
}

/** @param {RulesEdit} edit */
function changeOf({ app, rules, etag }) {
  return { rules: { [app]: rules }, if_match: { [`rules/${app}`]: etag } };
}

/**
 * Returns the file that the equivalent command reads. Only `smartgw apply` has rollouts and notes.
 * @param {RulesEdit} edit
 * @param {Record<string, any>} values
 */
function fileFor({ app, rules, toml }, values) {
  if (reviewOptions(values).length)
    return {
      name: "change.json",
      content: `${JSON.stringify({ rules: { [app]: rules } }, null, 2)}\n`,
    };
  return { name: "rules.toml", content: toml };
}

/** @param {{name: string, content: string}} file */
function downloadButton({ name, content }) {
  function download() {
    const link = document.createElement("a");
    link.href = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
    link.download = name;
    link.click();
    URL.revokeObjectURL(link.href);
  }
  return html`<div>${button({ label: `Download ${name}`, icon: "arrow-down", small: true, onClick: download })}</div>`;
}
