// Ranks the sections of the site by how well they match any of a query's words (BM25).
import MiniSearch from "./vendor/minisearch/index.js";
import { stemmer } from "./vendor/stemmer/index.js";

/** @typedef {{location: string, title: string, text: string, path: string[]}} Section */
/** @typedef {{id: number, terms: string[]}} Result */

const FIELD_WEIGHTS = { title: 2, keywords: 2, page: 1.5, text: 1 };
/** @type {Record<string, number>} */
const TAB_WEIGHTS = { Reference: 0.6 };
// The default of `b` is 0.7, which buries the long tables of errors and their remedies.
const BM25 = { k: 1.2, b: 0.4, d: 0.5 };

const STOP_WORDS = new Set(
  `a about am an and any are as at be been but by can could did do does for from get getting goes had
  happens has have how i if in into is it its keeps like me my need of on or our possible should so
  support that the their them there these they this to use using want was way we were what when where
  which who why will with would you your`.split(/\s+/),
);

/** Words that readers use for the same thing. Each is indexed and searched as the first in its row. */
const SYNONYMS = [
  "allow allowlist whitelist",
  "apex bare naked",
  "authentication auth",
  "block ban blocklist blacklist",
  "certificate cert",
  "configuration config",
  "create generate",
  "day daily",
  "delete remove",
  "kubernetes k8s",
  "maximum max",
  "model llm",
  "month monthly",
  "opentelemetry otel",
  "raise increase",
  "several multiple multi",
  "sticky affinity",
  "tls ssl",
  "undo revert rollback",
  "upgrade update",
].map((row) => row.split(" ").map(stemmer));
const PREFERRED_STEMS = new Map(SYNONYMS.flatMap((row) => row.map((stem) => [stem, row[0]])));

/** @param {string} word A lowercase word. */
function stemOf(word) {
  const stem = stemmer(word);
  return PREFERRED_STEMS.get(stem) ?? stem;
}

// The sections are HTML, so the pattern matches tags and entities in order to skip them.
const TOKEN =
  /<[^>]*>|&#?\w+;|(?<=\p{L})['’]\p{L}+|((?:--)?[\p{L}\p{N}]+(?:[_-][\p{L}\p{N}]+|\/\d\b)*)/gu;

/** @param {string} html */
const findWords = (html) => [...html.matchAll(TOKEN)].filter((match) => match[1]);

/**
 * Returns a word's stem. A name such as `max_staleness` or `HTTP/3` yields itself and the stems of
 * its parts.
 * @param {string} word
 */
function termsOf(word) {
  const parts = word.toLowerCase().split(/[_/-]/).filter(Boolean);
  const stems = parts.map(stemOf);
  return parts.length > 1 ? [parts.join("_"), ...stems] : stems;
}

/**
 * Adds the word as it is written, to find exact names and unfinished words longer than their stem.
 * @param {string} word
 */
const indexedTermsOf = (word) => [...new Set([word.toLowerCase(), ...termsOf(word)])];

/** @param {string} term */
const exactly = (term) => ({ queries: [term], processTerm: () => term });

export class Index {
  /**
   * @param {Section[]} sections
   * @param {Map<string, string>} keywords Further words to find a section by, for its location.
   */
  constructor(sections, keywords) {
    this.sections = sections;
    this.index = new MiniSearch({
      fields: Object.keys(FIELD_WEIGHTS),
      tokenize: (/** @type {string} */ html) => findWords(html).map(([word]) => word),
      processTerm: indexedTermsOf,
      searchOptions: { processTerm: termsOf },
    });
    this.index.addAll(
      sections.map(({ location, title, text, path }, id) => ({
        id,
        title,
        text,
        page: path.at(-1),
        keywords: keywords.get(location),
      })),
    );
  }

  /**
   * Returns the matching sections, best first.
   * @param {string} query
   * @returns {Result[]}
   */
  search(query) {
    const words = findWords(query).map(([word]) => word.toLowerCase());
    const keywords = words.filter((word) => !STOP_WORDS.has(word));
    const queries = (keywords.length > 0 ? keywords : words).map((word) => this.#queryFor(word));
    // People type "no upstream" for `no_upstream`, and "self signed" for "self-signed".
    const names = words.slice(1).map((word, position) => exactly(`${words[position]}_${word}`));
    return this.index.search(
      { queries: [...queries, ...names] },
      {
        boost: FIELD_WEIGHTS,
        bm25: BM25,
        boostDocument: (/** @type {number} */ id) => TAB_WEIGHTS[this.sections[id].path[0]] ?? 1,
      },
    );
  }

  /** @param {string} word */
  #queryFor(word) {
    if (/^--|_/.test(word) && this.index.search(exactly(word)).length > 0) return exactly(word);
    // A word that the site lacks is probably unfinished or misspelled.
    const unknown = this.index.search(word, { combineWith: "AND" }).length === 0;
    return { queries: [word], prefix: unknown, fuzzy: unknown && 0.2 };
  }

  /**
   * Returns the positions of the words that matched, with each word's length as its value.
   * @param {Result} result
   * @param {"title" | "text"} field
   */
  highlights({ id, terms }, field) {
    return findWords(this.sections[id][field])
      .filter(([word]) => indexedTermsOf(word).some((term) => terms.includes(term)))
      .map(({ 0: word, index }) => ({
        start: index,
        end: index + word.length,
        value: word.length,
      }));
  }
}
