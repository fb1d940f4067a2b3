// Shows and edits the traffic split of a route.
import { get } from "../../core/api.js";
import { dialog, field, html, nothing, notice, svg } from "../../ui/index.js";
import { previewRules, reviewRules } from "./review.js";
import { DEFAULT_UPSTREAM, roundPercent, totalPercent, withShares } from "./split-model.js";

/** @typedef {import("./split-model.js").Share} Share */

const COLORS = 4;
const INVALID_SHARES = "The shares must be between 0 and 100, and add up to at most 100%.";

/**
 * Draws shares as a bar with a legend.
 * @param {Share[]} shares
 */
export function splitBar(shares) {
  const served = shares.map((share) => ({ ...share, percent: servedPercent(share) }));
  const segments = served.map(({ percent }, index) => {
    const start = totalPercent(served.slice(0, index));
    return svg`<rect class="split-${index % COLORS}" x=${start} width=${percent} height="1"></rect>`;
  });
  const legend = shares.map(
    (share, index) => html`<li>
      <span class="split-swatch split-${index % COLORS}"></span>${shareName(share)}
      <strong>${servedPercent(share)}%</strong>${missingHostsNote(share)}
    </li>`,
  );
  return html`<div class="split">
    <svg viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true">${segments}</svg>
    <ul>${legend}</ul>
  </div>`;
}

/** @param {Share} share */
function servedPercent(share) {
  return share.effective_percent ?? share.percent;
}

/** @param {Share} share */
function missingHostsNote({ has_hosts: hasHosts, percent }) {
  if (hasHosts !== false || !percent) return nothing;
  return html` <span class="has-errors">(set to ${percent}%, but no host is healthy)</span>`;
}

/** @param {Share} share */
function shareName({ upstream, version }) {
  return upstream || `version ${version}`;
}

/**
 * Opens the form for a route's split. The first upstream gets whatever the others leave.
 * @param {import("./review.js").RulesEdit} stored
 * @param {any} route
 * @param {Share[]} shares The route's current shares.
 */
export async function editSplit(stored, route, shares) {
  const current = shares.map(({ upstream, version, percent }) => ({ upstream, version, percent }));
  const versions = await runningVersions(stored.app);
  const read = (/** @type {Record<string, any>} */ values) => sharesFromForm(current, values);
  const form = dialog({
    title: `Split the traffic of route "${route.name}"`,
    submitLabel: "Review changes",
    body: (values) => splitForm(current, read(values), versions),
    async onSubmit(values) {
      const edited = read(values);
      checkShares(edited, values);
      const rules = withShares(stored.rules, route.name, edited);
      const { edit, preview } = await previewRules(stored, rules);
      if (preview.changed.length === 0) throw new Error("This is already the current split.");
      form.close();
      reviewRules(edit, preview);
      return false;
    },
  });
}

/**
 * Returns the versions that an app's hosts announce.
 * @param {string} app
 * @returns {Promise<string[]>}
 */
async function runningVersions(app) {
  const { hosts } = await get("hosts", { app, limit: 200 });
  const own = hosts.filter((/** @type {any} */ host) => host.apps.includes(app));
  const versions = own.map((/** @type {any} */ host) => host.version).filter(Boolean);
  return [...new Set(/** @type {string[]} */ (versions))].sort();
}

/**
 * @param {Share[]} current
 * @param {Record<string, any>} values
 * @returns {Share[]}
 */
function sharesFromForm([first, ...others], values) {
  const shares = others.map((share, index) => ({
    ...share,
    percent: roundPercent(Number(values[`share-${index}`] ?? share.percent)),
  }));
  const version = values.version?.trim();
  if (version) shares.push({ upstream: "", version, percent: roundPercent(Number(values.share)) });
  return [{ ...first, percent: roundPercent(100 - totalPercent(shares)) }, ...shares];
}

/** @param {Share[]} shares */
function areValid(shares) {
  return shares.every(({ percent }) => percent >= 0);
}

/**
 * @param {Share[]} shares
 * @param {Record<string, any>} values
 */
function checkShares(shares, values) {
  if (!areValid(shares)) throw new Error(INVALID_SHARES);
  if (Number(values.share) > 0 && !values.version?.trim()) {
    throw new Error("Enter the version that gets the new share.");
  }
}

/**
 * @param {Share[]} current
 * @param {Share[]} edited
 * @param {string[]} versions
 */
function splitForm([first, ...others], edited, versions) {
  const remainder =
    first.upstream === DEFAULT_UPSTREAM
      ? "The app's other hosts get"
      : `Upstream ${first.upstream} gets`;
  const versionHelp = versions.length
    ? `Running now: ${versions.slice(0, 8).join(", ")}. Use * as a wildcard, as in 2.*`
    : "No host announces a version yet. Start one with --app-version.";
  const existing = others.map(({ upstream, version, percent }, index) =>
    percentField(
      `share-${index}`,
      `Share of ${upstream} (%)`,
      percent,
      version ? `Hosts of version ${version}` : "",
    ),
  );
  return html`<div class="stack">
    ${areValid(edited) ? splitBar(edited) : notice("warning", INVALID_SHARES)}
    <p class="text-body-secondary mb-0">${remainder} the remaining traffic.</p>
    <div class="stack">
      ${existing}
      <div class="row g-3">
        <div class="col-7">${field({ name: "version", label: "Add a version", help: versionHelp })}</div>
        <div class="col-5">${percentField("share", "New share (%)", "", "")}</div>
      </div>
    </div>
  </div>`;
}

/**
 * @param {string} name
 * @param {string} label
 * @param {number | string} value
 * @param {string} help
 */
function percentField(name, label, value, help) {
  return field({ name, label, value, help, type: "number", min: 0, max: 100, step: 0.01 });
}
