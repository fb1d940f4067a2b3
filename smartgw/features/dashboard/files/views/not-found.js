import { href } from "../core/router.js";
import { button, emptyState, page } from "../ui/index.js";

/** @type {import("../core/router.js").View} */
export default {
  title: "Page not found",
  render: () =>
    page(
      { title: "Page not found" },
      emptyState({
        icon: "signpost-split",
        title: "There is no page at this address",
        text: "The link may be incomplete or out of date.",
        action: button({ label: "Go to the overview", href: href() }),
      }),
    ),
};
