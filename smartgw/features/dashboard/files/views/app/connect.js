// Shows the command that connects a host to an app, and watches the host arrive.
import { get, getOrNull, path } from "../../core/api.js";
import { ago, now } from "../../core/format.js";
import { href, redraw, refresh } from "../../core/router.js";
import { can } from "../../core/session.js";
import {
  button,
  card,
  cli,
  command,
  field,
  html,
  nothing,
  notice,
  page,
  segmented,
  steps,
} from "../../ui/index.js";
import { hostLink, hostReason } from "../shared/common.js";
import { inlineMarkdown, loadHelp } from "../shared/help.js";
import { statusNotice } from "../shared/problems.js";
import { unregisteredApp } from "../shared/unregistered.js";
import { createJoinToken, invitations, joinTokensCard } from "./join-tokens.js";
import { POLICIES_UNAVAILABLE, policyOptions } from "./people.js";

/** @import { Help } from "../shared/help.js" */
/** @import { App, Host } from "../shared/types.js" */
/** @import { Invitation, JoinToken } from "./join-tokens.js" */

const EXAMPLE_ADDRESS = "http://localhost:3000";
const PROGRAMS = [
  { value: "installer", label: "Linux or macOS" },
  { value: "checksum_installer", label: "Without DNS" },
  { value: "windows_installer", label: "Windows" },
  { value: "smartgw", label: "Already installed" },
];

/** @type {Map<string, string>} What the user has typed as the address, by app. */
const addresses = new Map();
let program = "installer";
/**
 * The policy for the next join token, by app.
 * @type {Map<string, string>}
 */
const chosenPolicies = new Map();

/** @param {string} text A URL, a host and port, or only a port. */
function appUrl(text) {
  const value = text.trim();
  if (/^\d+$/.test(value)) return `http://localhost:${value}`;
  return /^[a-z]+:\//i.test(value) ? value : `http://${value}`;
}

/**
 * @param {string} appId
 * @param {string} label
 * @param {string} [kind]
 */
function createButton(appId, label, kind) {
  const onClick = async () => {
    await createJoinToken(appId, chosenPolicies.get(appId));
    refresh();
  };
  return button({ label, kind, right: "write", onClick });
}

/** @param {string} appId */
function cliEquivalent(appId) {
  const policy = chosenPolicies.get(appId);
  return html`<div>
    <div class="cli-label">CLI equivalent</div>
    ${cli(command("invite", "host", "--app", appId, ...(policy ? ["--policy", policy] : [])))}
  </div>`;
}

/**
 * @param {{app_id: string, tenant?: string | null, policy?: string | null} | null} app
 * @param {{value: string, label: string}[] | undefined} policies
 */
function policyField(app, policies) {
  if (!app) return nothing;
  if (app.policy) return html`<p>Policy <code>${app.policy}</code> guards this app.</p>`;
  if (policies?.length === 0 || !can("write")) return nothing;
  if (!policies) return notice("warning", POLICIES_UNAVAILABLE);
  return field({
    name: "policy",
    label: "Policy",
    value: chosenPolicies.get(app.app_id) ?? "",
    options: [{ value: "", label: "None" }, ...policies],
    help: "Guards the whole app as soon as you create the command. The host cannot remove it.",
    onInput(name) {
      chosenPolicies.set(app.app_id, name);
      redraw();
    },
  });
}

/**
 * @param {NonNullable<Invitation["token"]>} token
 * @param {string} address
 */
function joinCommand(token, address) {
  const { join, installer } = token;
  /** @type {Record<string, string | null>} */
  const commands = {
    installer: token.command,
    checksum_installer: `${token.checksum_installer} host --join ${join}`,
    windows_installer: `${token.windows_installer} host --join ${join}`,
  };
  const installs = installer && program !== "smartgw";
  const start = installs ? commands[program] : `smartgw host --join ${join}`;
  const end = address.trim() ? command(appUrl(address)).slice("smartgw".length) : "";
  const line = `${start}${end}`;
  /** @param {string} value */
  const onChange = (value) => {
    program = value;
    redraw();
  };
  const picker = segmented({ label: "System", options: PROGRAMS, value: program, onChange });
  const requirements = installs
    ? html`The command installs <code>smartgw</code> from the gateways, and needs Python 3.15 or newer with venv, and curl.`
    : html`The machine needs the <code>smartgw</code> command.`;
  return html`${installer ? html`<div class="actions">${picker}</div>` : nothing}
    <div class="join-command">${cli(line)}</div>
    <p class="text-muted">${requirements}</p>`;
}

/**
 * @param {string} appId
 * @param {Invitation} invitation
 */
function commandStep(appId, { token, error }) {
  if (!can("write")) return "This session is read-only, so it cannot create a join command.";
  const policy = chosenPolicies.get(appId) || null;
  if (!token || token.policy !== policy || Date.parse(token.expires) < now()) {
    return html`${error ? notice("critical", error) : nothing}
      <p class="text-muted">Each command connects one host, and is shown only once.</p>
      <div class="actions">${createButton(appId, "Create join command", "primary")}</div>
      ${cliEquivalent(appId)}`;
  }
  const address = addresses.get(appId) ?? "";
  /** @param {string} text */
  const onInput = (text) => {
    addresses.set(appId, text);
    redraw();
  };
  const localOnly = html`This command works only on the gateway's own machine. For other machines, the
    operator must set <code>listen.https</code> and <code>hostnames</code>, or <code>listen.peers</code>.`;
  return html`${field({
    name: "address",
    label: "Address of your app",
    value: address,
    help: `Where the app listens, as seen from its own machine, such as ${EXAMPLE_ADDRESS}.`,
    onInput,
  })}
    ${joinCommand(token, address)}
    <p class="text-muted">
      The command keeps running. To make it a systemd service on Linux, put <code>sudo</code> in front and add <code>--install</code>. The token is a secret that works for one host and expires ${ago(token.expires)}.
    </p>
    ${token.local_only ? notice("warning", localOnly) : nothing} ${cliEquivalent(appId)}`;
}

/**
 * @param {Host} host
 * @param {Help} help
 */
function hostTrouble(host, help) {
  const reason = help.hosts[host.reason];
  return html`<p>${hostLink(host.host_id, host.cluster)} has joined, but is not serving yet: ${hostReason(host.reason)}.</p>
    ${reason ? html`<p class="text-muted">${inlineMarkdown(reason.meaning)} ${inlineMarkdown(reason.fix)}</p>` : nothing}`;
}

/**
 * @param {App} app
 * @param {Host} host
 */
function success({ app_id, url }, host) {
  const link = html`<a href=${url} target="_blank" rel="noreferrer">${url}</a>`;
  return html`<p>${hostLink(host.host_id, host.cluster)} is serving ${url ? link : app_id}.</p>
    <div class="actions">
      ${button({ label: "Go to app", kind: "primary", href: href("apps", app_id) })}
      ${button({ label: "Add a custom domain", href: href("apps", app_id, "domains") })}
      ${createButton(app_id, "Connect another host")}
    </div>`;
}

/**
 * @param {App} app
 * @param {Host | undefined} host
 * @param {Help} help
 * @param {boolean} hasCommand
 */
function arrivalStep(app, host, help, hasCommand) {
  if (host?.state === "healthy")
    return { title: "The host is connected", state: "done", body: success(app, host) };
  if (host) {
    const state = host.state === "unhealthy" ? "failed" : "current";
    return { title: "Checking the host", state, body: hostTrouble(host, help) };
  }
  if (!hasCommand) return { title: "Open the app", state: "pending" };
  return {
    title: "Waiting for the host",
    state: "current",
    body: "This page updates when the host connects.",
  };
}

/** @type {import("../../core/router.js").View} */
export default {
  title: "Connect a host",
  interval: 2000,

  async load({ params }) {
    const [app, listing, help, record] = await Promise.all([
      getOrNull(path`traffic/apps/${params.app}`),
      getOrNull("join-tokens", { app: params.app, limit: 1000 }),
      loadHelp(),
      getOrNull(path`apps/${params.app}`),
    ]);
    /** @type {JoinToken[] | undefined} */
    const tokens = listing?.tokens;
    const tokenId = invitations.get(params.app)?.token?.token_id;
    const hostId = tokens?.find((token) => token.token_id === tokenId)?.hosts[0];
    const found = hostId ? await get("hosts", { app: params.app, match: hostId }) : null;
    const host = found?.hosts.find((/** @type {Host} */ item) => item.condition !== "revoked");
    const policies = record && !record.policy ? await policyOptions(record) : [];
    return { app, tokens, help, record, policies, host };
  },

  render({ app, tokens, help, record, policies, host }, { params }) {
    if (!app || !tokens) return unregisteredApp(params.app, "join tokens");
    const created = invitations.get(params.app) ?? {};
    const listed = tokens.find(
      (/** @type {JoinToken} */ item) => item.token_id === created.token?.token_id,
    );
    // Its host has been revoked since, and the command cannot connect another.
    const isSpent = !host && listed && listed.used >= listed.uses;
    const invitation = isSpent ? {} : created;
    const form = html`${policyField(record, policies)}${commandStep(params.app, invitation)}`;
    const progress = steps([
      { title: "Name the app", state: "done" },
      {
        title: "Run the join command on its host",
        state: host ? "done" : "current",
        body: host?.state === "healthy" ? nothing : form,
      },
      arrivalStep(app, host, help, Boolean(invitation.token)),
    ]);
    // Connecting a host does not end a suspension.
    const obstacle = app.status.reason?.endsWith("_suspended") ? statusNotice(app.status) : nothing;
    return page(
      { title: "Connect a host" },
      html`<div class="wizard stack">${obstacle}${card({}, progress)}${joinTokensCard(tokens)}</div>`,
    );
  },
};
