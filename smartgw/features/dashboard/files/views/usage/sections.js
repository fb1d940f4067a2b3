import { href, navigate } from "../../core/router.js";
import { html, segmented } from "../../ui/index.js";

/**
 * Switches between the usage report and the quotas.
 * @param {"usage" | "quotas"} current
 */
export function sectionSwitch(current) {
  return html`<div class="actions">
    ${segmented({
      label: "Section",
      options: [
        { value: "usage", label: "Calls and cost" },
        { value: "quotas", label: "Quotas" },
      ],
      value: current,
      onChange: (value) => navigate(value === "usage" ? href("usage") : href("usage", "quotas")),
    })}
  </div>`;
}
