// The list of tenants, each of which has its own page.
import { get, getOrNull, path } from "../core/api.js";
import { count, plural } from "../core/format.js";
import { href } from "../core/router.js";
import { isOperator } from "../core/session.js";
import {
  button,
  command,
  dialog,
  emptyState,
  field,
  fieldError,
  findNames,
  html,
  listQuery,
  nothing,
  page,
  table,
} from "../ui/index.js";
import { tenantLink } from "./shared/common.js";
import { saveTenant, tenantBadge } from "./tenant/actions.js";

function addTenant() {
  dialog({
    title: "Add a tenant",
    submitLabel: "Add tenant",
    body: field({
      name: "tenant",
      label: "Tenant ID",
      required: true,
      placeholder: "acme",
      help: "The tenant starts with the default quotas. To give it access, create an API token.",
    }),
    command: ({ tenant }) => command("tenants", "create", tenant.trim() || "TENANT"),
    success: "The tenant was added.",
    async onSubmit(values) {
      const tenant = values.tenant.trim();
      if (await getOrNull(path`tenants/${tenant}`))
        throw fieldError("tenant", `Tenant ${tenant} already exists.`);
      const { match } = await findNames("tenant", tenant);
      if (match && match.name !== tenant)
        throw fieldError("tenant", `Tenant ${match.name} already exists. Choose another ID.`);
      await saveTenant({ tenant }, {});
    },
  });
}

/** @param {any} row */
function linksCell({ tenant }) {
  return ["Domains", "Usage"].map((label) =>
    button({
      label,
      ariaLabel: `${label} of ${tenant}`,
      small: true,
      href: href(label.toLowerCase(), { tenant }),
    }),
  );
}

/** @param {any} row */
function appsCell({ tenant, app_count }) {
  if (!app_count) return count(app_count);
  return html`<a href=${href("apps", { tenant })}>${plural(app_count, "app")}</a>`;
}

/** @type {import("../ui/table.js").Column[]} */
const COLUMNS = [
  { title: "Tenant", sort: "tenant", cell: (row) => tenantLink(row.tenant) },
  { title: "Status", cell: (row) => tenantBadge(row.record) },
  { title: "Apps", sort: "app_count", numeric: true, cell: appsCell },
  { title: "Actions", actions: true, cell: linksCell },
];

/** @type {import("../core/router.js").View} */
export default {
  title: "Tenants",
  interval: 15_000,

  load(route) {
    const { offset, ...query } = listQuery(route);
    return get("tenant-overview", { ...query, cursor: offset });
  },

  render({ tenants, found }) {
    const add = button({
      label: "Add tenant",
      icon: "plus-lg",
      kind: "primary",
      right: "write",
      onClick: addTenant,
    });
    const subtitle = "Each tenant manages its own apps, within the limits that the operator sets.";
    return page(
      { title: "Tenants", subtitle, actions: isOperator() ? add : nothing },
      table({
        label: "Tenants",
        columns: COLUMNS,
        rows: tenants,
        found,
        key: (row) => row.tenant,
        search: "Search by ID, domain or label",
        empty: emptyState({
          icon: "diagram-3",
          title: "No tenants yet",
          text: "Add a tenant for each team or customer that manages its own apps.",
        }),
      }),
    );
  },
};
