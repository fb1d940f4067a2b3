// Tracks current problems for the sidebar, and announces new ones to screen readers.

/** @type {any[] | null} Null until the first response. */
let active = null;

/** @param {any} problem */
function keyOf(problem) {
  return `${problem.id} ${problem.subject.kind} ${problem.subject.name}`;
}

export function activeProblems() {
  return active ?? [];
}

/** @param {{problems: any[]}} response */
export function updateProblems({ problems }) {
  const current = problems.filter((problem) => !problem.resolved_at);
  const known = new Set((active ?? current).map(keyOf));
  const added = current.filter((problem) => !known.has(keyOf(problem)));
  const region = document.getElementById("announcements");
  if (region && added.length) {
    region.textContent = added.map(({ message }) => `New problem: ${message}`).join(" ");
  }
  active = current;
}
