// Compares texts line by line.

/** @typedef {{kind: "same" | "removed" | "added", text: string}} DiffLine */
/** @typedef {DiffLine | {kind: "skipped", count: number}} DiffRow */

const CONTEXT_LINES = 3;
/** Limits the memory for one comparison. Larger edits are shown as one replaced block. */
const MAX_TABLE_CELLS = 4_000_000;

/**
 * Compares two lists of lines, and replaces long unchanged stretches with their length.
 * @param {string[]} before
 * @param {string[]} after
 * @returns {DiffRow[]}
 */
export function diffLines(before, after) {
  const shorter = Math.min(before.length, after.length);
  let head = 0;
  while (head < shorter && before[head] === after[head]) head += 1;
  let tail = 0;
  while (tail < shorter - head && before.at(-1 - tail) === after.at(-1 - tail)) tail += 1;
  return collapse([
    ...linesOf("same", before.slice(0, head)),
    ...compare(before.slice(head, before.length - tail), after.slice(head, after.length - tail)),
    ...linesOf("same", before.slice(before.length - tail)),
  ]);
}

/**
 * @param {DiffLine["kind"]} kind
 * @param {string[]} texts
 * @returns {DiffLine[]}
 */
function linesOf(kind, texts) {
  return texts.map((text) => ({ kind, text }));
}

/**
 * Returns a shortest edit, based on the longest common subsequence.
 * @param {string[]} before
 * @param {string[]} after
 * @returns {DiffLine[]}
 */
function compare(before, after) {
  if (before.length * after.length > MAX_TABLE_CELLS) {
    return [...linesOf("removed", before), ...linesOf("added", after)];
  }
  const common = commonLengths(before, after);
  /** @type {DiffLine[]} */
  const lines = [];
  let left = 0;
  let right = 0;
  while (left < before.length && right < after.length) {
    if (before[left] === after[right]) {
      lines.push({ kind: "same", text: before[left] });
      left += 1;
      right += 1;
    } else if (common[left + 1][right] >= common[left][right + 1]) {
      lines.push({ kind: "removed", text: before[left] });
      left += 1;
    } else {
      lines.push({ kind: "added", text: after[right] });
      right += 1;
    }
  }
  return [
    ...lines,
    ...linesOf("removed", before.slice(left)),
    ...linesOf("added", after.slice(right)),
  ];
}

/**
 * Returns a table of how many lines `before.slice(row)` and `after.slice(column)` have in common.
 * @param {string[]} before
 * @param {string[]} after
 */
function commonLengths(before, after) {
  const table = Array.from({ length: before.length + 1 }, () => new Uint16Array(after.length + 1));
  for (let row = before.length - 1; row >= 0; row -= 1) {
    for (let column = after.length - 1; column >= 0; column -= 1) {
      table[row][column] =
        before[row] === after[column]
          ? table[row + 1][column + 1] + 1
          : Math.max(table[row + 1][column], table[row][column + 1]);
    }
  }
  return table;
}

/**
 * @param {DiffLine[]} lines
 * @returns {DiffRow[]}
 */
function collapse(lines) {
  /** @type {DiffRow[]} */
  const rows = [];
  for (const [index, line] of lines.entries()) {
    const nearby = lines.slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1);
    const last = rows.at(-1);
    if (nearby.some(({ kind }) => kind !== "same")) rows.push(line);
    else if (last?.kind === "skipped") last.count += 1;
    else rows.push({ kind: "skipped", count: 1 });
  }
  return rows;
}
