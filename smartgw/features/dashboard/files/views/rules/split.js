// Shows and edits the traffic split of a route.
import { errorMessage, get, path, send } from "../../core/api.js";
import { dialog, field, html, nothing, notice, svg } from "../../ui/index.js";
import { previewRules, reviewRules } from "./review.js";

/**
 * The share of one upstream. `version` is null if the upstream does not select hosts by version.
 * @typedef {object} Share
 * @property {string} upstream
 * @property {string | null} version
 * @property {number} percent
 * @property {boolean | null} has_hosts
 * @property {number} effective_percent
 */

/** The upstream that always exists. In a split, it has the hosts that no other upstream selects. */
const DEFAULT_UPSTREAM = "hosts";
const COLORS = 4;
const TYPING_PAUSE_MS = 200;

/**
 * Draws shares as a bar with a legend.
 * @param {Share[]} shares
 */
export function splitBar(shares) {
  const segments = shares.map(({ effective_percent: percent }, index) => {
    const start = shares.slice(0, index).reduce((sum, share) => sum + share.effective_percent, 0);
    return svg`<rect class="split-${index % COLORS}" x=${start} width=${percent} height="1"></rect>`;
  });
  const legend = shares.map(
    (share, index) => html`<li>
      <span class="split-swatch split-${index % COLORS}"></span>${share.upstream}
      <strong>${share.effective_percent}%</strong>${missingHostsNote(share)}
    </li>`,
  );
  return html`<div class="split">
    <svg viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true">${segments}</svg>
    <ul>${legend}</ul>
  </div>`;
}

/** @param {Share} share */
function missingHostsNote({ has_hosts: hasHosts, percent }) {
  if (hasHosts !== false || !percent) return nothing;
  return html` <span class="has-errors">(set to ${percent}%, but no host is healthy)</span>`;
}

/**
 * Opens the form for a route's split. The gateway works out the new rules and their effect.
 * @param {import("./review.js").RulesEdit} stored
 * @param {string} routeName
 * @param {{route: string | null, shares: Share[]}} split The route's current split.
 */
export async function editSplit(stored, routeName, split) {
  const versions = await runningVersions(stored.app);
  const previewSplit = (/** @type {Record<string, any>} */ values) =>
    send("POST", path`apps/${stored.app}/rules/split`, { body: editFromForm(split, values) });
  let effect = splitBar(split.shares);
  let timer = 0;

  /** @param {Record<string, any>} values */
  function showEffect(values) {
    clearTimeout(timer);
    const scheduled = setTimeout(async () => {
      const result = await previewSplit(values).then(
        (preview) => splitBar(preview.split.shares),
        (error) => notice("warning", errorMessage(error)),
      );
      const isOutdated = timer !== scheduled;
      if (isOutdated) return;
      effect = result;
      form.draw();
    }, TYPING_PAUSE_MS);
    timer = scheduled;
  }

  const form = dialog({
    title: `Split the traffic of route "${routeName}"`,
    submitLabel: "Review changes",
    body: () => splitForm(split.shares, effect, versions),
    onInput: showEffect,
    onClose: () => clearTimeout(timer),
    async onSubmit(values) {
      const { rules } = await previewSplit(values);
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
 * @param {{route: string | null, shares: Share[]}} split
 * @param {Record<string, any>} values
 */
function editFromForm({ route, shares: [, ...others] }, values) {
  const shares = others.map(({ upstream }, index) => [upstream, Number(values[`share-${index}`])]);
  return {
    route,
    shares: Object.fromEntries(shares),
    version: values.version.trim(),
    version_share: Number(values.version_share),
  };
}

/**
 * @param {Share[]} current
 * @param {unknown} effect Where the requests would go, or why the shares are invalid.
 * @param {string[]} versions
 */
function splitForm([first, ...others], effect, versions) {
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
    ${effect}
    <p class="text-body-secondary mb-0">${remainder} the remaining traffic.</p>
    <div class="stack">
      ${existing}
      <div class="row g-3">
        <div class="col-7">${field({ name: "version", label: "Add a version", help: versionHelp })}</div>
        <div class="col-5">${percentField("version_share", "New share (%)", "", "")}</div>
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
