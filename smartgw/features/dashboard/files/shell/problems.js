// Tracks current problems for the sidebar, and announces new ones to screen readers.
import { keyOf, rootCauses } from "../core/problems.js";

/** @type {any[] | null} Null until the first response. */
let active = null;
let total = 0;

export function activeProblems() {
  return active ?? [];
}

/** The gateway's count, which includes the problems that are too many to list. */
export function problemTotal() {
  return total;
}

/** @param {{problems: any[], summary: {problem_count: number}}} response */
export function updateProblems({ problems, summary }) {
  const current = rootCauses(problems.filter((problem) => !problem.resolved_at));
  const known = new Set((active ?? current).map(keyOf));
  const added = current.filter((problem) => !known.has(keyOf(problem)));
  const region = document.getElementById("announcements");
  if (region && added.length) {
    region.textContent = added.map(({ message }) => `New problem: ${message}`).join(" ");
  }
  active = current;
  total = summary.problem_count;
}
