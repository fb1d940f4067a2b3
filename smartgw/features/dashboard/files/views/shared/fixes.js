// The button that fixes a problem, or that leads to the place where it is fixed.

import { href } from "../../core/router.js";
import { button, nothing } from "../../ui/index.js";
import { confirmRollback } from "./rollback.js";

/** @import { ButtonOptions } from "../../ui/button.js" */
/** @import { Problem, Status } from "./types.js" */

/** @typedef {(problem: Problem) => ButtonOptions | null} Fix */

/** @type {Fix} */
function rollBack({ next_step }) {
  const generation = /smartgw rollback (\d+)$/.exec(next_step)?.[1];
  if (!generation) return null;
  return { label: "Roll back", right: "write", onClick: () => confirmRollback(Number(generation)) };
}

/** @type {Fix} */
function addHost({ subject, next_step }) {
  if (subject.kind !== "app" || !next_step.includes("invite host")) return null;
  return { label: "Add host", right: "write", href: href("apps", subject.name, "connect") };
}

/** @type {Fix} */
function reviewMove({ subject }) {
  if (subject.kind !== "app") return null;
  return { label: "Review move", right: "write", href: href("apps", subject.name, "settings") };
}

/** @type {Fix} */
function reviewRollout({ subject }) {
  return { label: "Review rollout", href: href("rollouts", subject.name) };
}

/** @type {Fix} */
function reviewDomain() {
  return { label: "Review domains", href: href("domains") };
}

/** @type {Fix} */
function reviewCertificate({ subject }) {
  const match = subject.kind === "certificate" ? subject.name : "";
  return { label: "Review certificate", href: href("certificates", { match }) };
}

/** @type {Fix} */
function viewFailures({ subject }) {
  if (subject.kind !== "app") return null;
  return {
    label: "View failed requests",
    href: href("apps", subject.name, "requests", { kind: "failed" }),
  };
}

/** @type {Record<string, Fix>} By problem ID. */
const FIXES = {
  app_down: (problem) => addHost(problem) ?? viewFailures(problem),
  app_failing: viewFailures,
  certificate_needed: reviewCertificate,
  change_not_applied: rollBack,
  hostname_misconfigured: reviewDomain,
  move_unfinished: reviewMove,
  rollout_stuck: reviewRollout,
};

/** @param {Problem} problem */
export function fixButton(problem) {
  const options = FIXES[problem.id]?.(problem);
  return options ? button({ ...options, kind: "primary", small: true }) : nothing;
}

/** @type {Record<string, (target: string) => ButtonOptions>} By the name of a status's action. */
const ACTIONS = {
  add_host: (app) => ({ label: "Connect a host", href: href("apps", app, "connect") }),
  resume_app: (app) => ({ label: "Resume app", href: href("apps", app, "settings") }),
  resume_tenant: (tenant) => ({ label: "Resume tenant", href: href("tenants", tenant) }),
};

/** @param {Status} status */
export function actionButton({ action }) {
  const options = action && ACTIONS[action.name]?.(action.target);
  return options ? button({ ...options, right: "write", small: true }) : nothing;
}
