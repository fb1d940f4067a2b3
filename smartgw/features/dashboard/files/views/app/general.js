// The general settings of an app, and the dialog that edits them.
import { get, path, send } from "../../core/api.js";
import { isOperator } from "../../core/session.js";
import { namesOf } from "../../ui/index.js";
import { callerArgument } from "../keys/dialogs.js";
import { DEFAULT_TENANT, optional } from "../shared/common.js";
import { editSettings } from "../shared/settings-form.js";
import { POLICIES_UNAVAILABLE, policyOptions } from "./people.js";

const LIMIT = { type: "number", min: 1, placeholder: "Default" };
const LIST = { type: "textarea", placeholder: "None" };

/** @type {import("../shared/settings-form.js").Setting[]} */
export const APP_SETTINGS = [
  { name: "label", label: "Subdomain", placeholder: "The app's ID", unset: "" },
  {
    name: "policy",
    label: "Policy",
    placeholder: "None",
    unset: "",
    help: "Applies to every request.",
  },
  {
    name: "exposure",
    label: "Exposure",
    options: ["auto", "public", "internal"],
    help: "Internal apps are served only on the private listener.",
  },
  {
    name: "callers",
    label: "Allowed callers",
    type: "textarea",
    required: true,
    format: callerArgument,
    parse: parseCaller,
    help: "One per line: anyone, keys, sessions or role:ROLE@ISSUER. The policy and rules also apply.",
  },
  {
    ...LIST,
    name: "origins",
    label: "CORS origins",
    help: "One per line, such as https://app.example.com.",
  },
  { ...LIMIT, name: "limit", label: "Requests per caller per minute" },
  { ...LIMIT, name: "max_body", label: "Request body limit (bytes)" },
  {
    ...LIMIT,
    name: "timeouts.response_headers",
    label: "Response timeout (seconds)",
    flag: "timeout",
  },
  { ...LIMIT, name: "timeouts.idle", label: "Idle timeout (seconds)", flag: "idle-timeout" },
  {
    ...LIMIT,
    name: "sleep_after",
    label: "Sleep after (seconds without requests)",
    placeholder: "Never",
    unset: "never",
  },
  {
    name: "expires_at",
    label: "Delete at",
    placeholder: "Never",
    flag: "expires",
    unset: "never",
    help: "A time such as 2027-01-31T12:00:00Z.",
  },
  {
    name: "expire_after",
    label: "Delete after no requests for",
    placeholder: "Never",
    unset: "never",
    format: formatPeriod,
    parse: parsePeriod,
    help: "A period such as 12h or 7d.",
  },
  { name: "plain_http", label: "Also serve plain HTTP", type: "checkbox" },
  { name: "cors_passthrough", label: "The app handles CORS", type: "checkbox" },
  { name: "avoid_bad_hosts", label: "Avoid failing or slow hosts", type: "checkbox" },
  {
    name: "sticky",
    label: "Session affinity",
    placeholder: "Off",
    unset: "off",
    format: formatSticky,
    parse: parseSticky,
    help: "cookie, cookie:NAME, header:NAME or address.",
  },
  {
    ...namesOf("tenant", { allowsNew: true }),
    name: "tenant",
    label: "Tenant",
    placeholder: DEFAULT_TENANT,
    unset: "",
  },
  {
    ...LIST,
    name: "hostnames",
    label: "Extra hostnames",
    help: "One per line. Their ownership is not verified.",
  },
];

/** @type {Record<string, number>} */
const UNIT_SECONDS = { d: 86_400, h: 3_600, m: 60, s: 1 };

/** @param {number} seconds */
function formatPeriod(seconds) {
  const [[unit, size]] = Object.entries(UNIT_SECONDS).filter(([, each]) => seconds % each === 0);
  return `${seconds / size}${unit}`;
}

/** @param {string} text The API rejects it if it stays text. */
function parsePeriod(text) {
  const [, count, unit] = /^(\d+) ?([dhms])$/.exec(text) ?? [];
  return unit ? Number(count) * UNIT_SECONDS[unit] : text;
}

/** @param {string} text */
function parseCaller(text) {
  const [, kind, name, issuer] = /^(role|subject):(.*)@(.*)$/.exec(text) ?? [];
  return kind ? { issuer, [kind]: name } : text;
}

/** @param {string | Record<string, string>} sticky */
function formatSticky(sticky) {
  return typeof sticky === "string" ? sticky : Object.entries(sticky)[0].join(":");
}

/** @param {string} text */
function parseSticky(text) {
  if (text.toLowerCase() === "off") return null;
  const [, kind, name] = /^(cookie|header):(.*)$/.exec(text) ?? [];
  // Without the nulls, the merge patch would keep the previous kind too.
  return kind ? { cookie: null, header: null, [kind]: name } : text;
}

/**
 * Returns the names of the settings that the user is not allowed to change.
 * @param {any} app
 */
async function lockedSettings(app) {
  if (isOperator()) return [];
  const tenant = await optional(get(path`tenants/${app.tenant ?? DEFAULT_TENANT}`));
  return tenant?.hostnames ? ["tenant"] : ["tenant", "hostnames"];
}

/** @param {any} app */
export async function editApp(app) {
  const resource = path`apps/${app.app_id}`;
  const [locked, policies] = await Promise.all([lockedSettings(app), policyOptions(app)]);
  const options = [{ value: "", label: "None" }, ...(policies ?? [])];
  const select = policies ? { options } : { options, help: POLICIES_UNAVAILABLE };
  /** @param {any} record Without an option for its policy, saving would detach the policy. */
  const offerPolicyOf = ({ policy }) => {
    if (policy && !options.some(({ value }) => value === policy)) {
      options.push({ value: policy, label: policy });
    }
  };
  offerPolicyOf(app);
  const editable = APP_SETTINGS.filter(({ name }) => !locked.includes(name));
  editSettings({
    title: `Settings of ${app.app_id}`,
    settings: editable.map((item) => (item.name === "policy" ? { ...item, ...select } : item)),
    record: app,
    words: ["apps", "set", app.app_id],
    async reload() {
      const latest = await get(resource);
      offerPolicyOf(latest);
      return latest;
    },
    dryRun: ({ etag }, body) => send("PATCH", resource, { body, etag, query: { dry_run: true } }),
    // The user has accepted the warnings of the dry run.
    save: ({ etag }, body) =>
      send("PATCH", resource, { body, etag, query: { force: true }, quiet: true }),
  });
}
