// Shows the filters that a link has put into the URL, so that the user can remove them.
import { route, setQuery } from "../../core/router.js";
import { button } from "../../ui/index.js";

/** @param {Record<string, string>} labels By query parameter. */
export function filterChips(labels) {
  return Object.entries(labels)
    .filter(([name]) => route.query[name])
    .map(([name, label]) => {
      const text = `${label}: ${route.query[name]}`;
      return button({
        label: text,
        ariaLabel: `Remove filter ${text}`,
        icon: "x-lg",
        small: true,
        onClick: () => setQuery({ [name]: "", offset: "" }),
      });
    });
}
