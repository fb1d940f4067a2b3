// The current problems of the installation.
import { get } from "../core/api.js";
import { notice, page } from "../ui/index.js";

/** @type {import("../core/router.js").View} */
export default {
  title: "Overview",
  load: () => get("problems"),
  render: (/** @type {{problems: any[]}} */ { problems }) =>
    page(
      { title: "Overview" },
      problems.map((problem) => notice(problem.severity, problem.message)),
    ),
};
