// What a problem means and how to fix it.
import { humanize } from "../core/format.js";
import { href } from "../core/router.js";
import { button, card, emptyState, html, page } from "../ui/index.js";
import { loadHelp, markdown } from "./shared/help.js";
import { loadProblems, problemList } from "./shared/problems.js";

/** @type {import("../core/router.js").View} */
export default {
  title: ({ params }) => `Runbook: ${humanize(params.id)}`,

  async load({ params }) {
    const [{ runbooks }, problems] = await Promise.all([loadHelp(), loadProblems()]);
    return {
      text: Object.hasOwn(runbooks, params.id) ? runbooks[params.id] : null,
      problems: problems.active.filter((problem) => problem.id === params.id),
    };
  },

  render({ text, problems }, { params }) {
    const missing = emptyState({
      icon: "book",
      title: "No such runbook",
      text: "The problem may have been reported by a gateway that runs a newer version.",
    });
    return page(
      {
        title: html`Runbook: <code class="runbook-id">${params.id}</code>`,
        actions: button({ label: "Back to overview", icon: "arrow-left", href: href() }),
      },
      html`${problemList(problems, { runbookLinks: false })}
      ${text ? card({ title: "What it means and what to do" }, markdown(text)) : missing}`,
    );
  },
};
