// Tracks current problems for the sidebar, and announces new ones to screen readers.
import { keyOf, rootCauses } from "../core/problems.js";

/** @type {any[] | null} Null until the first response. */
let active = null;

export function activeProblems() {
  return active ?? [];
}

/** @param {{problems: any[]}} response */
export function updateProblems({ problems }) {
  const current = rootCauses(problems.filter((problem) => !problem.resolved_at));
  const known = new Set((active ?? current).map(keyOf));
  const added = current.filter((problem) => !known.has(keyOf(problem)));
  const region = document.getElementById("announcements");
  if (region && added.length) {
    region.textContent = added.map(({ message }) => `New problem: ${message}`).join(" ");
  }
  active = current;
}
