// Writes a traffic split into a rules document.

/**
 * The share of one upstream. `version` is null if the upstream does not select hosts by version.
 * Only the shares that the gateway reports have `has_hosts` and `effective_percent`.
 * @typedef {object} Share
 * @property {string} upstream
 * @property {string | null} version
 * @property {number} percent
 * @property {boolean | null} [has_hosts]
 * @property {number} [effective_percent]
 */

/** The upstream that always exists. In a split, it has the hosts that no other upstream selects. */
export const DEFAULT_UPSTREAM = "hosts";
/** An app without routes behaves as if it had only this route. */
const DEFAULT_ROUTE = { name: "all" };

/**
 * @param {any} rules
 * @returns {any[]}
 */
export function routesOf(rules) {
  return rules.routes?.length ? rules.routes : [DEFAULT_ROUTE];
}

/** @param {Share[]} shares */
export function totalPercent(shares) {
  return roundPercent(shares.reduce((sum, share) => sum + share.percent, 0));
}

/**
 * Rounds to two decimal places.
 * @param {number} percent
 */
export function roundPercent(percent) {
  return Math.round(percent * 100) / 100;
}

/**
 * Returns a copy of the rules in which one route has new shares. Other routes are unchanged.
 * @param {any} rules
 * @param {string} routeName
 * @param {Share[]} shares Shares with an empty `upstream` get the upstream for their version.
 */
export function withShares(rules, routeName, shares) {
  const result = structuredClone({ ...rules, routes: routesOf(rules) });
  const route = result.routes.find((/** @type {any} */ item) => item.name === routeName);
  /** @type {Record<string, number>} */
  const weights = {};
  // Weights must be integers.
  const scale = shares.every((share) => Number.isInteger(share.percent)) ? 1 : 100;
  for (const share of shares) {
    const upstream = share.upstream || upstreamForVersion(result, share.version ?? "");
    weights[upstream] = (weights[upstream] ?? 0) + Math.round(share.percent * scale);
  }
  const names = Object.keys(weights);
  route.to = names.length === 1 ? names[0] : weights;
  return result;
}

/**
 * Returns the name of the upstream that selects a version, and adds it to the rules if necessary.
 * @param {any} rules
 * @param {string} version
 */
function upstreamForVersion(rules, version) {
  const upstream = { hosts: { version } };
  rules.upstreams ??= {};
  const names = Object.keys(rules.upstreams);
  const existing = names.find(
    (name) => JSON.stringify(rules.upstreams[name]) === JSON.stringify(upstream),
  );
  if (existing) return existing;
  const words = version.toLowerCase().match(/[a-z0-9]+/g) ?? [];
  const base = `v${words.join("-").replace(/^v/, "")}`.slice(0, 24).replace(/-$/, "");
  let name = base;
  for (let number = 2; names.includes(name); number += 1) name = `${base}-${number}`;
  rules.upstreams[name] = upstream;
  return name;
}
