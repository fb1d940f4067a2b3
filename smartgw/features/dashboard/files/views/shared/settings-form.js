// Shows and edits the settings of a record. Only the settings that the user changes are sent.
import { command, confirmEffects, dialog, field, html } from "../../ui/index.js";
import { splitList } from "../keys/dialogs.js";

/**
 * A form field whose `name` is a field of the record, such as "limit" or "timeouts.idle". A textarea
 * holds a list. An empty field restores the default, which `placeholder` describes.
 * @typedef {import("../../ui/field.js").FieldOptions & Conversions} Setting
 */

/**
 * @typedef {object} Conversions
 * @property {(value: any) => string} [format] Converts an API value or list item to text.
 * @property {(text: string) => unknown} [parse] The reverse of `format`.
 * @property {string} [flag] The command-line option, if it differs from the name.
 * @property {string} [unset] The option's value that restores the default, if it is not "default".
 */

/**
 * Returns what a setting's form field contains for a record.
 * @param {Setting} setting
 * @param {any} record
 * @returns {any} A boolean for a checkbox, and otherwise a string.
 */
function formValue({ name, type, format = String }, record) {
  const value = name.split(".").reduce((parent, key) => parent?.[key], record);
  if (type === "checkbox") return Boolean(value);
  if (value === null || value === undefined) return "";
  return type === "textarea" ? value.map(format).join("\n") : format(value);
}

/** @param {string} text */
function linesOf(text) {
  return splitList(text, /\n/) ?? [];
}

/**
 * @param {Setting} setting
 * @param {any} value The value of the form field.
 */
function apiValue({ type, parse = String }, value) {
  if (type === "checkbox") return value;
  if (type === "textarea") return linesOf(value).map(parse);
  if (!value.trim()) return null;
  return type === "number" ? Number(value) : parse(value.trim());
}

/**
 * Returns the JSON merge patch (RFC 7396) that sets these settings to the form's values.
 * @param {Setting[]} settings
 * @param {Record<string, any>} values
 */
function mergePatch(settings, values) {
  /** @type {Record<string, any>} */
  const patch = {};
  for (const setting of settings) {
    const [name, child] = setting.name.split(".");
    const value = apiValue(setting, values[setting.name]);
    patch[name] = child ? { ...patch[name], [child]: value } : value;
  }
  return patch;
}

/**
 * Returns the command-line options that change a setting.
 * @param {Setting} setting
 * @param {any} record
 * @param {any} value The value of the form field.
 * @returns {string[]}
 */
function commandOptions(setting, record, value) {
  const { name, type, flag = name.replaceAll("_", "-"), unset = "default" } = setting;
  if (type === "checkbox") return [`--${flag}`, value ? "yes" : "no"];
  const isLines = type === "textarea";
  /** @type {string[]} */
  const before = isLines ? linesOf(formValue(setting, record)) : record[name];
  const after = isLines ? linesOf(value) : setting.parse?.(value.trim());
  // All items are listed, because adding a caller would otherwise replace `anyone`.
  const given = [`--${flag}`, ...(isLines ? linesOf(value) : [value.trim() || unset])];
  if (!Array.isArray(before) || !Array.isArray(after)) return given;
  const removed = [`--remove-${flag}`, ...before.filter((item) => !after.includes(item))];
  return [given, removed].filter((words) => words.length > 1).flat();
}

/**
 * @param {Setting} setting
 * @param {any} record
 */
export function settingText(setting, record) {
  const value = formValue(setting, record);
  if (setting.type === "checkbox") return value ? "Yes" : "No";
  if (!value) return html`<span class="text-muted">${setting.placeholder}</span>`;
  return setting.type === "number" ? Number(value).toLocaleString("en") : linesOf(value).join(", ");
}

/**
 * Opens a dialog that edits a record. After a concurrent edit, reloading shows the other person's
 * values, and keeps what the user has typed into the remaining fields.
 * @param {object} options
 * @param {string} options.title
 * @param {Setting[]} options.settings
 * @param {any} options.record
 * @param {string[]} options.words The equivalent command, without options.
 * @param {() => Promise<any>} options.reload Returns the latest version of the record.
 * @param {(record: any, patch: object) => Promise<unknown>} options.save
 * @param {(record: any, patch: object) => Promise<any>} [options.dryRun] Its `warnings` must be
 *   accepted before saving.
 */
export function editSettings({ title, settings, record, words, reload, save, dryRun }) {
  /** @param {Record<string, any>} values */
  const changed = (values) =>
    settings.filter((item) => values[item.name] !== formValue(item, record));
  /** @param {Setting} item */
  const column = (item) =>
    html`<div class="col-md-6">${field({ rows: 2, ...item, value: formValue(item, record) })}</div>`;
  dialog({
    title,
    wide: true,
    body: () => html`<div class="row gx-3">${settings.map(column)}</div>`,
    command: (values) =>
      command(
        ...words,
        ...changed(values).flatMap((item) => commandOptions(item, record, values[item.name])),
      ),
    success: "The settings were saved.",
    async onReload() {
      record = await reload();
    },
    async onSubmit(values) {
      const patch = mergePatch(changed(values), values);
      const warnings = (await dryRun?.(record, patch))?.warnings ?? [];
      if (warnings.length) await confirmEffects(warnings);
      await save(record, patch);
    },
  });
}
