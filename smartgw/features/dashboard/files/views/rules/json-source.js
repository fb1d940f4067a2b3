// Parses the JSON in the rules editor and maps JSON pointers to lines.

const TOKEN = /"(?:[^"\\]|\\.)*"|[{}[\],:\n]|[^\s{}[\],:"]+/g;

/** The text is not valid JSON, or names a field twice. */
export class SourceSyntaxError extends Error {
  /**
   * @param {string} message
   * @param {number | null} line
   */
  constructor(message, line) {
    super(message);
    this.line = line;
  }
}

/**
 * Parses a document and records the line on which each value starts.
 * @param {string} text
 * @returns {{value: any, lines: Map<string, number>}} `lines` is keyed by JSON pointer.
 * @throws {SourceSyntaxError}
 */
export function parseSource(text) {
  let value;
  try {
    value = JSON.parse(text);
  } catch (error) {
    throw syntaxError(text, /** @type {Error} */ (error).message);
  }
  return { value, lines: linesByPointer(text) };
}

/**
 * Returns the line of a value. For a missing field, returns the line of its parent.
 * @param {Map<string, number>} lines
 * @param {string} pointer
 * @returns {number}
 */
export function lineOf(lines, pointer) {
  let current = pointer;
  while (current && !lines.has(current)) {
    current = current.slice(0, Math.max(0, current.lastIndexOf("/")));
  }
  return lines.get(current) ?? 1;
}

/**
 * @param {string} text
 * @param {string} message The browser's message, which may or may not include a position.
 */
function syntaxError(text, message) {
  const position = message.match(/at position (\d+)/);
  const reported = message.match(/line (\d+)/);
  let line = reported ? Number(reported[1]) : null;
  if (position) line = text.slice(0, Number(position[1])).split("\n").length;
  const reason = message
    .replace(/^JSON\.parse: /, "")
    .replace(/ (in JSON )?at (position|line) .*/, "");
  return new SourceSyntaxError(`Invalid JSON: ${reason}`, line);
}

/** @param {string} text Valid JSON. */
function linesByPointer(text) {
  /** @type {Map<string, number>} */
  const lines = new Map();
  /** @type {{pointer: string, index: number | null}[]} Open containers. Objects have no index. */
  const containers = [];
  let line = 1;
  let previous = "";
  let pointer = "";
  for (const [token] of text.matchAll(TOKEN)) {
    if (token === "\n") {
      line += 1;
      continue;
    }
    const parent = containers.at(-1);
    if (token === "}" || token === "]") {
      containers.pop();
    } else if (parent && ["{", "[", ","].includes(previous)) {
      const name = parent.index === null ? JSON.parse(token) : String(parent.index++);
      pointer = `${parent.pointer}/${escapePointer(name)}`;
      // JSON.parse would silently keep only the last of the two values.
      if (lines.has(pointer)) throw new SourceSyntaxError(`The field ${token} appears twice`, line);
      lines.set(pointer, line);
    }
    if (token === "{") containers.push({ pointer, index: null });
    if (token === "[") containers.push({ pointer, index: 0 });
    previous = token;
  }
  return lines;
}

/**
 * Escapes one segment of a JSON pointer (RFC 6901).
 * @param {string} name
 */
export function escapePointer(name) {
  return name.replaceAll("~", "~0").replaceAll("/", "~1");
}
