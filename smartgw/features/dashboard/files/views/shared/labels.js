// The dialog that edits the labels of an app or a domain, by which searches find it.
import { button, command, dialog, field, fieldError } from "../../ui/index.js";
import { splitList } from "../keys/dialogs.js";

/** @param {string} text */
const linesOf = (text) => splitList(text, /\n/) ?? [];

/** @param {string} line */
function parseLabel(line) {
  const [, key, value] = /^(.+?)\s*=\s*(.*)$/.exec(line) ?? [];
  if (!key) throw fieldError("labels", `Write “${line}” as KEY=VALUE.`);
  return [key, value];
}

/**
 * @param {object} options
 * @param {string} options.name
 * @param {Record<string, string>} options.labels
 * @param {(pairs: string[]) => string[]} options.words The command that sets at least one label.
 * @param {(labels: Record<string, string>) => Promise<unknown>} options.save Replaces all labels.
 */
export function labelsButton({ name, labels, words, save }) {
  const onClick = () =>
    dialog({
      title: `Labels of ${name}`,
      body: field({
        name: "labels",
        label: "Labels",
        type: "textarea",
        rows: 4,
        value: Object.entries(labels)
          .map((pair) => pair.join("="))
          .join("\n"),
        placeholder: "customer=Corner Bakery",
        help: "One KEY=VALUE per line. You can search for labels.",
      }),
      command: ({ labels: text }) => (text.trim() ? command(...words(linesOf(text))) : ""),
      success: "The labels were saved.",
      onSubmit: (values) => save(Object.fromEntries(linesOf(values.labels).map(parseLabel))),
    });
  return button({ label: "Edit labels", right: "write", onClick });
}
