// The main navigation, the theme switch and the signed-in user.
import { count } from "../core/format.js";
import { href, readLocation } from "../core/router.js";
import {
  can,
  hasAllApps,
  isOperator,
  seesSeveralTenants,
  session,
  signOut,
} from "../core/session.js";
import { chooseTheme, chosenTheme } from "../core/theme.js";
import { html, icon, iconButton, nothing } from "../ui/index.js";
import { activeProblems, problemTotal } from "./problems.js";

/** @typedef {import("../ui/icon.js").IconName} IconName */
/** @typedef {{label: string, section: string, icon: IconName, isShown?: () => boolean}} NavigationItem */

/** @type {{heading: string, items: NavigationItem[]}[]} */
const GROUPS = [
  {
    heading: "",
    items: [
      { label: "Overview", section: "", icon: "speedometer2", isShown: hasAllApps },
      { label: "Apps", section: "apps", icon: "box" },
      { label: "Hosts", section: "hosts", icon: "hdd-stack", isShown: hasAllApps },
      { label: "Requests", section: "requests", icon: "activity", isShown: hasAllApps },
    ],
  },
  {
    heading: "Access",
    items: [
      { label: "Domains", section: "domains", icon: "globe2" },
      { label: "Certificates", section: "certificates", icon: "shield-check" },
      { label: "API keys", section: "keys", icon: "key", isShown: hasAllApps },
    ],
  },
  {
    heading: "Activity",
    items: [
      { label: "Usage", section: "usage", icon: "bar-chart", isShown: hasAllApps },
      { label: "Rollouts", section: "rollouts", icon: "rocket-takeoff", isShown: hasAllApps },
      { label: "Changes", section: "changes", icon: "clock-history", isShown: hasAllApps },
    ],
  },
  {
    heading: "Administration",
    items: [
      { label: "Tenants", section: "tenants", icon: "diagram-3", isShown: seesSeveralTenants },
      {
        label: "API tokens",
        section: "tokens",
        icon: "lock",
        isShown: isOperator,
      },
      {
        label: "Your tenant",
        section: "tenants",
        icon: "diagram-3",
        isShown: () => hasAllApps() && !seesSeveralTenants(),
      },
    ],
  },
];

/** The sidebar items of pages whose URL does not start with a section. */
const PARENT_SECTIONS = new Map([
  ["add-app", "apps"],
  ["explain", "requests"],
]);

export const NAVIGATION = GROUPS.flatMap((group) => group.items);

/** @type {{theme: string, label: string, icon: IconName}[]} */
const THEMES = [
  { theme: "system", label: "System theme", icon: "circle-half" },
  { theme: "light", label: "Light theme", icon: "sun" },
  { theme: "dark", label: "Dark theme", icon: "moon" },
];

export function brand() {
  return html`<a class="brand" href=${href()}>
    <img src="dashboard/icon.svg" alt="" width="26" height="26"> Smart Gateway
  </a>`;
}

export function problemCount() {
  const problems = activeProblems();
  if (!problems.length) return nothing;
  const severities = problems.map((problem) => problem.severity);
  const worst = ["critical", "warning"].find((name) => severities.includes(name)) ?? "info";
  return html`<span class="nav-count tone-${worst}">
    ${count(problemTotal())}<span class="visually-hidden"> current problems</span>
  </span>`;
}

/** @param {NavigationItem} item */
function navigationLink(item) {
  const [firstSegment = ""] = readLocation().segments;
  const currentSection = PARENT_SECTIONS.get(firstSegment) ?? firstSegment;
  return html`<a
    href=${href(item.section)}
    aria-current=${item.section === currentSection ? "page" : nothing}
  >${icon(item.icon)} ${item.label} ${item.section ? nothing : problemCount()}</a>`;
}

function themeSwitch() {
  const buttons = THEMES.map(
    (option) => html`<button
      type="button"
      title=${option.label}
      aria-label=${option.label}
      aria-pressed=${option.theme === chosenTheme()}
      @click=${() => chooseTheme(option.theme)}
    >${icon(option.icon)}</button>`,
  );
  return html`<div class="segmented" role="group" aria-label="Theme">${buttons}</div>`;
}

function account() {
  const owner = isOperator() ? "Operator" : `Tenant ${session.tenants?.join(", ")}`;
  const scope = session.apps ? `Only ${session.apps.join(", ")}` : owner;
  const isReadOnly = session.permissions.length === 1 && can("read");
  return html`<div class="account">
    ${icon("person-circle")}
    <div class="account-name">
      <div class="text-truncate" title=${session.subject}>${session.subject}</div>
      <small>${scope}${isReadOnly ? ", read-only" : ""}</small>
    </div>
    ${iconButton({ label: "Sign out", icon: "box-arrow-right", onClick: signOut })}
  </div>`;
}

/** @param {() => void} showShortcuts */
export function sidebar(showShortcuts) {
  const groups = GROUPS.map(({ heading, items }) => {
    const shown = items.filter((item) => item.isShown?.() ?? true);
    return html`
      ${heading && shown.length ? html`<div class="nav-heading">${heading}</div>` : nothing}
      ${shown.map(navigationLink)}
    `;
  });
  return html`
    <nav class="main-nav" aria-label="Main">${groups}</nav>
    <div class="sidebar-tools">
      ${themeSwitch()}
      ${iconButton({ label: "Keyboard shortcuts", icon: "keyboard", onClick: showShortcuts })}
    </div>
    ${account()}
  `;
}
