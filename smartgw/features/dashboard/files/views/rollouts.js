// The list of staged rollouts, and the page of one rollout.
import { get, path, send } from "../core/api.js";
import { count, humanize, percent, plural, sentence } from "../core/format.js";
import { href } from "../core/router.js";
import { recordDiff } from "../ui/diff.js";
import {
  badge,
  button,
  card,
  cli,
  command,
  details,
  dialog,
  emptyState,
  html,
  nothing,
  notice,
  page,
  paginate,
  stat,
  stats,
  steps,
  table,
  time,
} from "../ui/index.js";
import { editAgain } from "./rules/editor.js";
import "./shared/common.js";
import { rollbackButton, rollbackNote } from "./shared/rollback.js";

/** @typedef {"ok" | "warning" | "critical" | "info" | "neutral"} Tone */

/** @type {Record<string, [Tone, string]>} */
const STATES = {
  waiting: ["neutral", "Not started"],
  running: ["info", "Running"],
  paused: ["info", "Paused"],
  stopped: ["critical", "Stopped"],
  complete: ["ok", "Complete"],
  rolling_back: ["neutral", "Rolling back"],
  rolled_back: ["neutral", "Rolled back"],
};

/** @type {Record<string, [Tone, string]>} */
const GATEWAY_STATES = {
  not_started: ["neutral", "Not started"],
  pending: ["info", "Pending"],
  acked: ["ok", "Confirmed"],
  refused: ["critical", "Rejected"],
  silent: ["critical", "Not reporting"],
};

/** @type {Record<string, string>} The note under the current wave, by the rollout's state. */
const WAVE_NOTES = {
  running: "Waiting for the gateways to confirm.",
  paused: "Serving traffic. Compare the errors, then promote or abort.",
  stopped: "Fix the cause and retry, or abort.",
  rolling_back: "This wave failed.",
  rolled_back: "This wave failed.",
};

/** @type {Record<string, {label: string, effect?: string}>} */
const ACTIONS = {
  approve: { label: "Approve", effect: "Your approval is recorded with the change." },
  start: { label: "Start" },
  promote: { label: "Promote" },
  retry: { label: "Retry", effect: "The change is sent again to the gateways that failed." },
  abort: {
    label: "Abort",
    effect:
      "All gateways return to the previous configuration. Only removed users and changed passwords stay. You can correct the edit and try again.",
  },
};

/** @type {import("../core/router.js").View} */
export default {
  title: ({ params }) => (params.id ? `Rollout ${params.id}` : "Rollouts"),
  interval: 2000,
  load: ({ params, query: { tenant } }) =>
    params.id ? loadRollout(params) : get("rollouts", { tenant }),
  render: (data, route) =>
    route.params.id ? rolloutPage(data, route) : listPage(data.rollouts, route),
};

/** @type {WeakMap<object, any[]>} A diff can be large, so it is loaded once per visit. */
const diffs = new WeakMap();

/** @param {Record<string, string>} params */
async function loadRollout(params) {
  const rollout = await get(path`rollouts/${params.id}`, diffs.has(params) ? {} : { diff: "true" });
  if (rollout.diff?.length) diffs.set(params, rollout.diff);
  return { ...rollout, diff: diffs.get(params) ?? [] };
}

/**
 * @param {Record<string, [Tone, string]>} states
 * @param {string} state
 */
function stateBadge(states, state) {
  const [tone, label] = states[state] ?? ["neutral", state];
  return badge(tone, label);
}

/** @param {any} rollout An abort is somebody's choice, whereas a failure needs attention. */
function rolloutBadge({ state, has_failed }) {
  return has_failed ? badge("warning", STATES[state][1]) : stateBadge(STATES, state);
}

/**
 * @param {any[]} rollouts
 * @param {import("../core/router.js").Route} route
 */
function listPage(rollouts, route) {
  const text = (/** @type {any} */ row) =>
    [row.id, row.author, row.note, ...row.tenants, ...row.records].join(" ");
  const empty = emptyState({
    icon: "rocket-takeoff",
    title: "No rollouts yet",
    text: "A rollout tries a change on a few callers first, and rolls it back if requests fail. To start one, edit an app's rules and choose a rollout when you apply them.",
    action: button({ label: "Choose an app", href: href("apps") }),
  });
  return page(
    { title: "Rollouts", subtitle: "Changes that reach gateways and callers in waves." },
    table({
      label: "Rollouts",
      ...paginate(rollouts, route, { text }),
      key: (row) => row.id,
      search: "Search rollouts",
      byTenant: true,
      empty,
      columns: [
        {
          title: "Rollout",
          cell: (row) => html`<a href=${href("rollouts", row.id)}>${row.id}</a>`,
        },
        { title: "State", cell: rolloutBadge },
        { title: "Wave", cell: (row) => `${row.wave} of ${row.waves}` },
        { title: "Changes", cell: recordList },
        {
          title: "Author",
          cell: (row) => html`${row.author}<div class="cell-note">${row.note}</div>`,
        },
        { title: "Created", cell: (row) => time(row.created_at) },
      ],
    }),
  );
}

/** @param {any} rollout */
function recordList({ records, record_count: total }) {
  const shown = records.slice(0, 5);
  const more = total - shown.length;
  return html`${shown.map(recordLink)}${more > 0 ? html`<div>and ${count(more)} more</div>` : nothing}`;
}

/** @param {string} record */
function recordLink(record) {
  const [kind, app] = record.split("/");
  if (kind !== "rules") return html`<div>${record}</div>`;
  return html`<div><a href=${href("apps", app, "rules")}>${record}</a></div>`;
}

/**
 * @param {any} rollout
 * @param {import("../core/router.js").Route} route
 */
function rolloutPage(rollout, route) {
  return page(
    { title: `Rollout ${rollout.id}`, subtitle: rollout.note, actions: actionButtons(rollout) },
    html`
      ${rollout.reason ? notice(rollout.has_failed || rollout.state === "stopped" ? "warning" : "info", sentence(rollout.reason)) : nothing}
      ${rollout.traffic ? trafficStats(rollout.traffic) : nothing}
      <div class="two-columns">
        ${card({ title: "Summary" }, summary(rollout))}
        ${card({ title: "Progress" }, progress(rollout))}
      </div>
      ${diffCard(rollout)}
      ${rollout.gateways.length ? card({ title: "Gateways", flush: true }, gatewayTable(rollout, route)) : nothing}
    `,
  );
}

/** @param {{id: string, state: string, has_edit: boolean, diff: any[], record_count: number}} rollout */
function diffCard({ id, state, has_edit: hasEdit, diff: records, record_count: total }) {
  if (!records.length) return nothing;
  const omitted = total - records.length;
  const subtitle = omitted ? `${plural(omitted, "more record")} not shown here.` : "";
  const diffList = records.map(recordDiff);
  const title = state === "complete" ? "What changed" : "What changes";
  if (!hasEdit) return card({ title, subtitle }, html`<div class="stack">${diffList}</div>`);
  return card(
    { title: "The edit that was rolled back", subtitle },
    html`<div class="stack">
      ${diffList}
      <div class="d-flex flex-wrap gap-2">${records.map(editButton)}</div>
      ${cli(command("rollouts", "export", id))}
    </div>`,
  );
}

/** @param {{record: string, before: any, after: any}} change */
function editButton({ record, before, after }) {
  const [kind, app] = record.split("/");
  if (kind !== "rules" || after === null) return nothing;
  return button({
    label: "Edit and try again",
    ariaLabel: `Edit and try again: rules of ${app}`,
    icon: "pencil",
    kind: "primary",
    right: "write",
    onClick: () => editAgain(app, before, after),
  });
}

/** @param {any} traffic */
function trafficStats(traffic) {
  const figures = [
    errorStat("Errors with new rules", traffic.new, "in this wave"),
    errorStat("Errors with old rules", traffic.old, "in this wave"),
  ];
  if (traffic.baseline)
    figures.push(errorStat("Errors before", traffic.baseline, "in the ten minutes before"));
  return stats(figures);
}

/**
 * @param {string} label
 * @param {{requests: number, errors: number}} traffic
 * @param {string} period
 */
function errorStat(label, { requests, errors }, period) {
  return stat({
    label,
    value: requests ? percent(errors / requests) : "–",
    hint: requests
      ? `${count(errors)} of ${count(requests)} requests ${period}`
      : `No requests ${period} yet`,
  });
}

/** @param {any} rollout */
function summary(rollout) {
  const { strategy, approvals, promote_after: delay } = rollout.strategy;
  const approvers = rollout.approved_by.length ? ` (${rollout.approved_by.join(", ")})` : "";
  /** @type {[string, string][]} */
  const rollback = "rollback" in rollout ? [["Roll back", rollbackNote(rollout)]] : [];
  return details([
    ["State", rolloutBadge(rollout)],
    ["Changes", recordList(rollout)],
    ["Strategy", humanize(strategy ?? "custom waves")],
    ["Promotion", delay === null ? "Manual" : `Automatic after ${count(delay)} s`],
    [
      "Approvals",
      approvals ? `${rollout.approved_by.length} of ${approvals}${approvers}` : "Not required",
    ],
    ["Created", html`${time(rollout.created_at)} by ${rollout.author}`],
    ...rollback,
  ]);
}

/** @param {any} rollout */
function progress({ plan, state }) {
  return steps(
    plan.map((/** @type {any} */ { reach, status }, /** @type {number} */ index) => {
      const title = `Wave ${index + 1}: ${reach}`;
      if (status === "undone") return { title, state: status, body: "Rolled back." };
      const isActive = status === "current" || status === "failed";
      return { title, state: status, body: isActive ? WAVE_NOTES[state] : undefined };
    }),
  );
}

/**
 * @param {any} rollout
 * @param {import("../core/router.js").Route} route
 */
function gatewayTable({ gateways }, route) {
  return table({
    label: "Gateways",
    ...paginate(gateways, route, { text: (row) => row.gateway }),
    key: (row) => row.gateway,
    columns: [
      { title: "Gateway", cell: (row) => row.gateway },
      {
        title: "Status",
        cell: (row) => html`${stateBadge(GATEWAY_STATES, row.status)} ${row.error}`,
      },
      { title: "First wave", numeric: true, cell: (row) => row.wave },
      { title: "Callers with the change", numeric: true, cell: (row) => `${row.callers}%` },
    ],
  });
}

/** @param {any} rollout */
function actionButtons(rollout) {
  if (rollout.actions.length === 0) return rollbackButton(rollout);
  return rollout.actions.map((/** @type {string} */ action) =>
    button({
      label: ACTIONS[action].label,
      kind: action === "abort" ? undefined : "primary",
      right: action === "approve" ? "approve" : "rollout",
      onClick: () => confirmAction(rollout, action),
    }),
  );
}

/**
 * @param {any} rollout
 * @param {string} action
 */
function confirmAction({ id, wave, plan }, action) {
  const {
    label,
    effect = `Wave ${wave + 1} of ${plan.length} gives the change to ${plan[wave].reach}.`,
  } = ACTIONS[action];
  dialog({
    title: `${label} rollout ${id}`,
    body: html`<p>${effect}</p>`,
    submitLabel: label,
    danger: action === "abort",
    command: () => command("rollouts", action, id),
    async onSubmit() {
      // Sending the displayed wave makes two simultaneous promotions advance by only one wave.
      await send("POST", path`rollouts/${id}/${action}`, {
        query: action === "promote" ? { wave } : {},
      });
    },
  });
}
