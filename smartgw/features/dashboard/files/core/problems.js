// Groups problems under their causes.

/** @typedef {{id: string, subject: {kind: string, name: string}}} Identity */
/** @typedef {Identity & {grouped_under: Identity | null}} Grouped */

/** @param {Identity} problem */
export function keyOf({ id, subject }) {
  return `${id} ${subject.kind} ${subject.name}`;
}

/**
 * Returns the problems that are not grouped under another one in the list.
 * @template {Grouped} T
 * @param {T[]} problems
 */
export function rootCauses(problems) {
  const listed = new Set(problems.map(keyOf));
  return problems.filter(
    ({ grouped_under }) => !(grouped_under && listed.has(keyOf(grouped_under))),
  );
}

/**
 * @template {Grouped} T
 * @param {Identity} cause
 * @param {T[]} problems
 */
export function effectsOf(cause, problems) {
  return problems.filter(
    ({ grouped_under }) => grouped_under && keyOf(grouped_under) === keyOf(cause),
  );
}
