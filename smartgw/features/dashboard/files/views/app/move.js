// The card that moves an app to another owner cluster.
import { path, send } from "../../core/api.js";
import {
  button,
  card,
  command,
  details,
  dialog,
  field,
  html,
  nothing,
  notice,
  toast,
} from "../../ui/index.js";

/** Each request waits up to three seconds for the gateways. */
const MAX_REQUESTS = 5;
const ANY_CLUSTER = "any";
/** The form's value for removing the pin. It is not a valid cluster ID. */
const UNPIN = "(unpin)";

/** @type {Record<string, string>} */
const OBSTACLES = {
  pending: "has not applied the change yet",
  draining: "is giving running writes a few seconds to finish",
  silent: "is not reporting",
  stopped: "is stopped, and would start with the old owner in its saved state",
  rejected: "rejected the change",
  starting: "has just started and is still discovering the other gateways",
};

/** @param {string | null} cluster */
function clusterName(cluster) {
  return cluster === ANY_CLUSTER ? "any cluster" : (cluster ?? "this cluster");
}

/**
 * @param {any} app
 * @param {string | null} owner The effective owner.
 * @param {string[] | null} candidates The clusters that can own apps, or null if they are unknown.
 */
export function ownerCard(app, owner, candidates) {
  const clusters = candidates ?? [];
  const withoutOwner = candidates ? "This cluster" : "Unknown";
  const targets = [...clusters, ANY_CLUSTER].filter((cluster) => cluster !== owner);
  const isStranded = app.owner && ![...clusters, ANY_CLUSTER].includes(app.owner);
  const canMove = clusters.length > (isStranded ? 0 : 1) && !app.moving_to;
  const actions = canMove
    ? button({ label: "Move app", right: "write", onClick: () => startMove(app, targets) })
    : nothing;
  const help =
    clusters.length > 1 || isStranded
      ? "The owner serves the app, and the other clusters forward its requests there. The new owner needs a healthy host before you move the app."
      : "With a second cluster, you can move the app between clusters here.";
  return card(
    { title: "Owner cluster", actions },
    html`<div class="stack">
      <p class="text-body-secondary mb-0">${candidates ? help : "The clusters could not be loaded, so no move is offered."}</p>
      ${details([
        ["Owner", owner ? clusterName(owner) : withoutOwner],
        ["Placement", app.owner ? "Pinned" : "Automatic"],
      ])}
      ${app.moving_to ? unfinishedMove(app) : nothing}
    </div>`,
  );
}

/** @param {any} app */
function unfinishedMove(app) {
  const text = `Moving to ${clusterName(app.moving_to)}. Writes are paused until you finish or abort the move.`;
  return html`${notice("warning", text)}
    <div class="d-flex flex-wrap gap-2">
      ${button({ label: "Finish move", kind: "primary", right: "write", onClick: () => finishMove(app) })}
      ${button({ label: "Abort move", right: "write", onClick: () => abortMove(app) })}
    </div>`;
}

/**
 * @param {any} app
 * @param {string[]} targets
 */
function startMove(app, targets) {
  const options = targets.map((value) => ({ value, label: clusterName(value) }));
  if (app.owner) options.push({ value: UNPIN, label: "Automatic (remove the pin)" });
  const mover = new Mover(app);
  dialog({
    title: `Move ${app.app_id}`,
    submitLabel: "Move app",
    body: html`
      <p>Reads continue, and new writes wait. WebSockets are closed, and running writes are ended if they do not finish within five seconds.</p>
      ${field({ name: "to", label: "New owner", options })}
      ${field({
        name: "hold",
        label: "Hold before changing the owner",
        type: "checkbox",
        help: "Keeps writes paused, so that you can promote a database before you finish the move.",
      })}
      ${forceField()}
    `,
    command: ({ to, hold, force }) => {
      const flags = [...(hold ? ["--hold"] : []), ...(force ? ["--force"] : [])];
      return to === UNPIN
        ? command("apps", "move", app.app_id, "--unpin", ...flags)
        : command("apps", "move", app.app_id, "--to", to, ...flags);
    },
    onSubmit: ({ to, hold, force }) => mover.run({ to: to === UNPIN ? null : to, hold, force }),
  });
}

function forceField() {
  return field({
    name: "force",
    label: "Continue without gateways that do not confirm",
    type: "checkbox",
    help: "Such a gateway may still send writes to the old owner, where they can be lost. Select this only if you are sure that it is stopped. Writes still in flight on any gateway are aborted.",
  });
}

/** @param {any} app */
function finishMove(app) {
  const to = app.moving_to;
  const mover = new Mover(app);
  dialog({
    title: `Finish moving ${app.app_id}`,
    submitLabel: "Finish move",
    body: html`
      <p>The owner changes to ${clusterName(to)}, and writes resume there.</p>
      ${app.unpinning ? html`<p>The app will no longer be pinned.</p>` : nothing}
      ${forceField()}
    `,
    command: ({ force }) =>
      app.unpinning
        ? command("apps", "move", app.app_id, "--unpin", ...(force ? ["--force"] : []))
        : command("apps", "move", app.app_id, "--to", to, ...(force ? ["--force"] : [])),
    onSubmit: ({ force }) => mover.run({ to: app.unpinning ? null : to, force }),
  });
}

/** @param {any} app */
function abortMove({ app_id: id }) {
  dialog({
    title: `Abort moving ${id}`,
    body: html`<p>Writes resume at the current owner. If you have already promoted a database in the new cluster, finish the move instead.</p>`,
    submitLabel: "Abort move",
    danger: true,
    success: "Aborted the move. Writes have resumed.",
    command: () => command("apps", "move", id, "--abort"),
    async onSubmit() {
      await send("DELETE", path`apps/${id}/move`);
    },
  });
}

/** Sends the requests of a move. The ownership epoch makes them fail if someone else interferes. */
class Mover {
  /** @param {any} app */
  constructor(app) {
    this.appId = app.app_id;
    this.epoch = app.owner_epoch;
  }

  /**
   * Repeats the request until the move is held or complete, and throws if gateways keep it waiting.
   * @param {{to: string | null, hold?: boolean, force?: boolean}} options
   */
  async run(options) {
    let move = await this.step(options);
    for (let sent = 1; move.phase === "pausing" && sent < MAX_REQUESTS; sent += 1) {
      move = await this.step(options);
    }
    if (move.phase === "pausing") throw new Error(waitingMessage(move.unconfirmed));
    if (move.unconfirmed.length) {
      const next = move.phase === "held" ? " Those gateways may still be sending writes." : "";
      const skipped = describeObstacles(move.unconfirmed);
      toast(`Continued without confirmation: ${skipped}.${next}`, "warning");
    }
    if (move.ended_writes) toast(endedMessage(move.ended_writes), "warning");
    if (move.phase === "held") toast(`Writes to ${this.appId} are paused.`);
    else toast(`${this.appId} is now owned by ${clusterName(move.owner)}.`);
  }

  /** @param {object} options */
  async step(options) {
    const body = { ...options, owner_epoch: this.epoch };
    const move = await send("POST", path`apps/${this.appId}/move`, { body });
    this.epoch = move.owner_epoch;
    return move;
  }
}

/** @param {number} count */
function endedMessage(count) {
  const [requests, them] = count === 1 ? ["1 request", "it"] : [`${count} requests`, "them"];
  return `This move ended ${requests} that did not finish within 5 seconds. The old owner may still be working on ${them}.`;
}

/** @param {{gateway: string, reason: string}[]} gateways */
function describeObstacles(gateways) {
  return gateways
    .map(({ gateway, reason }) => `${gateway} ${OBSTACLES[reason] ?? reason}`)
    .join("; ");
}

/** @param {{gateway: string, reason: string}[]} gateways */
function waitingMessage(gateways) {
  return `Writes are paused, but the move is not finished: ${describeObstacles(gateways)}. Try again, or close this dialog and select Abort move.`;
}
