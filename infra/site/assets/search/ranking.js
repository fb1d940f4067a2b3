// Ranks the sections of the site by how well they match any of a query's words (BM25).
import MiniSearch from "./vendor/minisearch/index.js";
import { stemmer } from "./vendor/stemmer/index.js";

/** @typedef {{title: string, text: string, path: string[]}} Section */
/** @typedef {{id: number, terms: string[]}} Result */

const FIELD_WEIGHTS = { title: 2, page: 1.5, text: 1 };
/** @type {Record<string, number>} */
const TAB_WEIGHTS = { Reference: 0.6 };
// The default of `b` is 0.7, which buries the long tables of errors and their remedies.
const BM25 = { k: 1.2, b: 0.4, d: 0.5 };

const STOP_WORDS = new Set(
  `a about am an and any are as at be been but by can could did do does for from get getting had has
  have how i if in into is it its me my of on or our should so that the their them there these they
  this to use using was we were what when where which who why will with would you your`.split(
    /\s+/,
  ),
);

// The sections are HTML, so the pattern matches tags and entities in order to skip them.
const TOKEN = /<[^>]*>|&#?\w+;|(?<=\p{L})['’]\p{L}+|((?:--)?[\p{L}\p{N}]+(?:[_-][\p{L}\p{N}]+)*)/gu;

/** @param {string} html */
const findWords = (html) => [...html.matchAll(TOKEN)].filter((match) => match[1]);

/**
 * Returns a word's stem. A name such as `max_staleness` yields itself and the stems of its parts.
 * @param {string} word
 */
function termsOf(word) {
  const parts = word.toLowerCase().split(/[_-]/).filter(Boolean);
  const stems = parts.map(stemmer);
  return parts.length > 1 ? [parts.join("_"), ...stems] : stems;
}

/**
 * Adds the word as it is written, to find exact names and unfinished words longer than their stem.
 * @param {string} word
 */
const indexedTermsOf = (word) => [...new Set([word.toLowerCase(), ...termsOf(word)])];

export class Index {
  /** @param {Section[]} sections */
  constructor(sections) {
    this.sections = sections;
    this.index = new MiniSearch({
      fields: Object.keys(FIELD_WEIGHTS),
      tokenize: (/** @type {string} */ html) => findWords(html).map(([word]) => word),
      processTerm: indexedTermsOf,
      searchOptions: { processTerm: termsOf },
    });
    this.index.addAll(
      sections.map(({ title, text, path }, id) => ({ id, title, text, page: path.at(-1) })),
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
    return this.index.search(
      { queries },
      {
        boost: FIELD_WEIGHTS,
        bm25: BM25,
        boostDocument: (/** @type {number} */ id) => TAB_WEIGHTS[this.sections[id].path[0]] ?? 1,
      },
    );
  }

  /** @param {string} word */
  #queryFor(word) {
    const exact = { queries: [word], processTerm: () => word };
    if (/^--|_/.test(word) && this.index.search(exact).length > 0) return exact;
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
