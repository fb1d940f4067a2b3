// Problem cards: what is wrong, its effect, the next step, the runbook and a button for the fix.
import { get } from "../../core/api.js";
import { humanize, plural } from "../../core/format.js";
import { effectsOf, keyOf, rootCauses } from "../../core/problems.js";
import { href, readLocation } from "../../core/router.js";
import { isOperator } from "../../core/session.js";
import { badge, button, copyable, html, nothing, notice, repeat, time } from "../../ui/index.js";
import { inlineCode } from "../../ui/page.js";
import { statusBadge, statusTone } from "../../ui/status.js";
import { appLink } from "./common.js";
import { actionButton, fixButton } from "./fixes.js";

/** @import { Problem, Status } from "./types.js" */

/**
 * A command at the end of a text, unless it is followed by more prose. The text may contain a
 * tenant's app ID, so only the first command counts, and it must have no unquoted shell syntax.
 */
const TRAILING_COMMAND =
  /^(.*?: )??((?:smartgw|sudo|systemctl|kubectl|docker|kill|pgrep|nats|ss|df|top|timedatectl)\b.*)(?<!\.)$/s;
const SIMPLE_COMMAND = /^(?:[\w@%+=:,./ -]|'[^']*'|"'")*$/;
const RUNBOOK_PATH = /docs\/reference\/problems\.md#(\w+)/;
const MAX_VISIBLE = 5;
const MAX_NAMED_GATEWAYS = 3;

/** @type {Record<string, string>} The view for each kind of subject. */
const SUBJECT_VIEWS = { app: "apps", host: "hosts" };

/**
 * @typedef {object} Health The API's verdict.
 * @property {string} state
 * @property {string} message
 * @property {string} turned_off
 * @property {{app_id: string, status: Status}[]} apps
 * @property {number} app_count
 * @property {string | null} restarted_at
 */

/** @returns {Promise<{active: Problem[], resolved: Problem[], health: Health}>} */
export async function loadProblems() {
  /** @type {{problems: Problem[], summary: Health}} */
  const { problems, summary } = await get("problems");
  return {
    health: summary,
    active: problems.filter((problem) => !problem.resolved_at),
    resolved: problems.filter((problem) => problem.resolved_at),
  };
}

/**
 * @param {Problem[]} problems
 * @param {string} kind
 * @param {string} name
 */
export function problemsAbout(problems, kind, name) {
  return problems.filter(({ subject }) => subject.kind === kind && subject.name === name);
}

/** @param {string} text */
function prose(text) {
  return text
    .split(RUNBOOK_PATH)
    .map((part, index) =>
      index % 2 ? html`<a href=${href("runbooks", part)}>the runbook</a>` : inlineCode(part),
    );
}

/** @param {string} text */
function withCommand(text) {
  const [, before, command] = TRAILING_COMMAND.exec(text) ?? [];
  return command && SIMPLE_COMMAND.test(command)
    ? html`${prose(before ?? "")}${copyable(command)}`
    : prose(text);
}

/**
 * Shows long advice as a list, with a sentence in each item.
 * @param {string | null} text
 */
function nextStep(text) {
  if (!text) return nothing;
  // An app's ID has no spaces, so it cannot begin an item.
  const sentences = text.split(/(?<=\.) (?=[A-Z][a-z']* )/);
  if (sentences.length < 3) return html`<p><strong>Next:</strong> ${withCommand(text)}</p>`;
  return html`<p><strong>Next:</strong></p>
    <ul class="mb-0">${sentences.map((item) => html`<li>${withCommand(item)}</li>`)}</ul>`;
}

/**
 * Explains a status that is not simply live. It may be older than `since`, which a restart resets.
 * @param {Status} status
 */
export function statusNotice(status) {
  if (!status.reason && !status.chosen) return nothing;
  return notice(
    statusTone(status),
    html`<p>${status.message} <span class="text-muted">Noticed ${time(status.since)}.</span></p>
    ${nextStep(status.next_step)} ${actionButton(status)}`,
  );
}

/** @param {Problem} problem */
function origin({ since, occurrences, gateways, subject }) {
  const view = SUBJECT_VIEWS[subject.kind];
  const [section, name] = readLocation().segments;
  const hasLink = view && !(section === view && name === subject.name);
  const reporters =
    gateways.length > MAX_NAMED_GATEWAYS ? plural(gateways.length, "gateway") : gateways.join(", ");
  return html`Started ${time(since)}${occurrences > 1 ? ` · ${occurrences} times` : nothing}
    ${reporters ? ` · Reported by ${reporters}` : nothing}
    ${hasLink ? html` · <a href=${href(view, subject.name)}>View ${subject.kind}</a>` : nothing}`;
}

/** @param {Problem[]} problems */
function totalOf(problems) {
  return problems.reduce((sum, problem) => sum + problem.count, 0);
}

/** @param {Problem[]} effects */
function effectList(effects) {
  if (!effects.length) return nothing;
  const items = effects.map(({ message, subject }) => {
    const view = SUBJECT_VIEWS[subject.kind];
    const link = html`<a href=${href(view ?? "", subject.name)}>View ${subject.name}</a>`;
    return html`<li>${message} ${view ? link : nothing}</li>`;
  });
  return html`<details class="more-problems problem-effects">
    <summary>Includes ${plural(totalOf(effects), "related problem")}</summary>
    <ul>${items}</ul>
  </details>`;
}

/**
 * @param {Problem} problem
 * @param {Problem[]} effects The problems that are grouped under it.
 * @param {boolean} hasRunbookLink
 */
function problemCard(problem, effects, hasRunbookLink) {
  const runbook = button({
    label: "Runbook",
    ariaLabel: `Runbook for ${problem.id}`,
    icon: "book",
    small: true,
    href: href("runbooks", problem.id),
  });
  return html`<li class="problem panel tone-${problem.severity}">
    <div class="problem-text">
      <p class="problem-title">${badge(problem.severity, humanize(problem.severity))} ${problem.message}</p>
      <p>${withCommand(problem.effect)}</p>
      ${nextStep(problem.next_step)}
      ${effectList(effects)}
      <p class="problem-origin">${origin(problem)}</p>
    </div>
    <div class="actions">${fixButton(problem)}${hasRunbookLink ? runbook : nothing}</div>
  </li>`;
}

/**
 * Shows the most urgent problems, and the rest on request.
 * @param {Problem[]} problems
 * @param {{runbookLinks?: boolean}} [options] By default, only operators get runbook links.
 */
export function problemList(problems, { runbookLinks = isOperator() } = {}) {
  if (!problems.length) return nothing;
  /** @param {Problem} item */
  const card = (item) => problemCard(item, effectsOf(item, problems), runbookLinks);
  /** @param {Problem[]} items */
  const list = (items) => html`<ul class="problems">${repeat(items, keyOf, card)}</ul>`;
  const causes = rootCauses(problems);
  const rest = causes.slice(MAX_VISIBLE);
  const more = html`<details class="more-problems">
    <summary>${plural(totalOf(rest), "more problem")}</summary>${list(rest)}
  </details>`;
  return html`${list(causes.slice(0, MAX_VISIBLE))}${rest.length ? more : nothing}`;
}

/** @param {Health} health */
function healthNotice({ state, message, turned_off, apps, app_count }) {
  if (state === "problems") return nothing;
  if (state === "ok") return notice(turned_off ? "neutral" : "ok", message);
  if (state !== "impaired") return notice("info", message);
  const items = apps.map(
    ({ app_id, status }) =>
      html`<li>${statusBadge(status)} ${appLink(app_id)}: ${status.message}</li>`,
  );
  const more = app_count - apps.length;
  return notice(
    statusTone(apps[0].status),
    html`<p>${message}</p>
      <ul class="resolved-problems">${items}</ul>
      ${more ? html`<p>And ${plural(more, "more app")}. <a href=${href("apps")}>View all apps</a></p>` : nothing}`,
  );
}

/** @param {Health} health */
function restartNote({ restarted_at }) {
  if (!restarted_at) return nothing;
  return html`<p class="text-muted">
    This gateway started ${time(restarted_at)}, so problems may be older than they appear, and
    resolved ones may be missing. Each app's page has its outages.
  </p>`;
}

/**
 * Shows the verdict and the problems that need attention, and collapses those that only inform.
 * @param {{active: Problem[], health: Health}} current
 */
export function problemSummary({ active: problems, health }) {
  const urgent = problems.filter(({ severity }) => severity !== "info");
  const notices = problems.filter(({ severity }) => severity === "info");
  const collapsed = html`<details class="more-problems">
    <summary>${plural(totalOf(notices), "notice")}</summary>${problemList(notices)}
  </details>`;
  return html`${healthNotice(health)} ${problemList(urgent)}
  ${health.state !== "ok" && health.turned_off ? notice("neutral", health.turned_off) : nothing}
  ${notices.length ? collapsed : nothing} ${restartNote(health)}`;
}

/** @param {Problem[]} problems */
export function resolvedList(problems) {
  if (!problems.length) return nothing;
  const items = problems.map(
    (problem) => html`<li>
      ${badge("ok", "Resolved")} ${problem.message}
      <span class="text-muted">${time(problem.resolved_at)}</span>
    </li>`,
  );
  return html`<details class="more-problems">
    <summary>${plural(problems.length, "problem")} resolved in the last 10 minutes</summary>
    <ul class="resolved-problems">${items}</ul>
  </details>`;
}
