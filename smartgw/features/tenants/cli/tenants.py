"""`smartgw tenants`: shows and sets the quotas of tenants."""

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Literal

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.client.client import action, connect, print_list, response_body
from smartgw.client.edits import Option, changed_fields, option_arguments, or_unset
from smartgw.client.names import implicit_tenants
from smartgw.client.output import print_result
from smartgw.client.parser import Command, argument, int_in_range
from smartgw.client.resource import Columns, Fields, Resource, item_table
from smartgw.control.tenants.quotas import MAX_QUOTA, QUOTAS

if TYPE_CHECKING:
    from smartgw.client.api_types import QuotaUsage, TenantResource

EXAMPLES = """\
A tenant exists once you create it, give it an app with `smartgw apps create shop --tenant acme`, or
issue a token for it. Every tenant starts with the default quotas, and lowering a limit affects
only later writes. A tenant's token can add unverified hostnames only if --hostnames allows them,
and Python plugins only if --plugins includes python.

examples:
  smartgw tenants create acme --apps 10 --routes 50 --plugins headers,rate_limit
  smartgw tenants set acme --networks 10.20.0.0/16
  smartgw tenants set acme --quota checked_urls=500 --quota api_keys=default
  smartgw tenants show acme
  smartgw tenants suspend acme
"""


def _limit(
    field: Literal["apps", "routes", "hostnames", "plugins"], unset: str = "default"
) -> Callable[[TenantResource], object]:
    return lambda tenant: unset if tenant.get(field) is None else tenant[field]


TENANTS: Final[Resource[TenantResource]] = Resource(
    noun="tenant",
    path="/api/v3/tenants",
    key="tenants",
    columns={
        "TENANT": "tenant",
        "STATE": lambda tenant: "suspended" if tenant.get("suspended") else "active",
        "APPS": _limit("apps"),
        "ROUTES": _limit("routes", "any"),
        "HOSTNAMES": _limit("hostnames"),
        "PLUGINS": _limit("plugins"),
        "NETWORKS": "networks",
        "QUOTAS": "quotas",
    },
    optional=("NETWORKS", "QUOTAS"),
    create_hint="smartgw tenants create TENANT",
)


def _list(args: argparse.Namespace) -> int:
    api = connect(args)
    page = api.list_all(TENANTS.path, TENANTS.key)
    tenants = {name: {"tenant": name} for name in implicit_tenants(api) - {DEFAULT_TENANT}}
    tenants |= {tenant["tenant"]: tenant for tenant in page["tenants"]}
    page["tenants"] = [tenants[name] for name in sorted(tenants)]
    return print_list(args, page, TENANTS.table(page["tenants"]))


def _show(args: argparse.Namespace) -> int:
    api = connect(args)
    path = TENANTS.item_path(api, args.name)
    result = api.get("/api/v3/tenants/{tenant}/quotas", tenant=args.name)
    record = api.request("GET", path)
    # A tenant without a record has only its name.
    tenant: Any = {"tenant": args.name} if record.status == 404 else api.result(record)
    columns: Columns[QuotaUsage] = {
        "QUOTA": "name",
        "USAGE": lambda quota: f"{quota['usage']:,}",
        "LIMIT": lambda quota: f"{quota['limit']:,}",
        "STATUS": _status,
    }
    lines = [*TENANTS.details(tenant), "", *item_table(columns, result["quotas"])]
    return print_result(args, tenant | result, lines)


def _status(quota: QuotaUsage) -> str:
    if quota["usage"] > quota["limit"]:
        return "over limit"
    return "at limit" if quota["usage"] == quota["limit"] else "ok"


def _set(args: argparse.Namespace) -> int:
    def change(before: Fields) -> Fields:
        fields = changed_fields(_OPTIONS, args, before)
        if "apps" in (quotas := dict(getattr(args, "quotas", ()))):
            # This quota has a field of its own.
            fields["apps"] = quotas["apps"]
            fields["quotas"].pop("apps", None)
        return fields

    response = TENANTS.write(args, change)
    tenant: TenantResource = response_body(response, (200, 201))
    return print_result(args, tenant, response.changes or TENANTS.table([tenant]))


def _suspend_or_resume(args: argparse.Namespace) -> int:
    response = TENANTS.write(args, lambda _: {"suspended": args.action == "suspend"})
    tenant: TenantResource = response_body(response, (200, 201))
    state = "suspended: its apps return 503" if tenant["suspended"] else "active"
    return print_result(args, tenant, [f'Tenant "{args.name}" is {state}.'])


def _quota(text: str) -> tuple[str, object]:
    name, equals, limit = text.partition("=")
    if not equals or name not in QUOTAS:
        raise ValueError(f"must be NAME=N, where NAME is one of {', '.join(QUOTAS)}")
    return name, or_unset(int_in_range(0, MAX_QUOTA))(limit)


def _words(values: list[str]) -> list[str] | None:
    """Split values at commas. `none` is the empty list, and `default` is None."""
    words = " ".join(values).replace(",", " ").split()
    if words == ["default"]:
        return None
    return [] if words == ["none"] else words


_COUNT: Final = int_in_range(0, 1_000_000)
_FORCE: Final = argument(
    "--force", action="store_true", help="reuse a deleted tenant's name, which its JWTs still carry"
)
_OPTIONS: Final = (
    Option("apps", "N", "maximum number of apps, or `default`", or_unset(_COUNT)),
    Option("routes", "N", "maximum routes per app, or `any`", or_unset(_COUNT, "any")),
    Option(
        "hostnames",
        "N",
        "maximum unverified hostnames per app, or `default` (only operators can add them)",
        or_unset(_COUNT),
    ),
    Option(
        "quotas",
        "NAME=N",
        "set quotas listed by `tenants show`, or reset one with NAME=default",
        _quota,
        convert=dict,
        flag="--quota",
        nargs="+",
    ),
    Option(
        "plugins",
        "NAME",
        "allowed plugins, `none`, or `default` (all, but only operators can add python)",
        convert=_words,
        nargs="+",
    ),
    Option(
        "networks",
        "CIDR",
        "private networks that upstream URLs may reach, or `none`",
        convert=_words,
        nargs="+",
    ),
)

COMMAND = Command(
    epilog=EXAMPLES,
    run=_set,
    actions={
        "list": action("list tenants and their limits", run=_list),
        "show": action("show a tenant's state, quotas and usage", TENANTS.name, run=_show),
        "create": action(
            "add a tenant", TENANTS.name, *option_arguments(_OPTIONS, edits=False), _FORCE
        ),
        "set": action(
            "change a tenant's limits", TENANTS.name, *option_arguments(_OPTIONS), _FORCE
        ),
        "delete": TENANTS.delete_action("delete a tenant that has no apps"),
        "suspend": action(
            "stop serving a tenant's apps and reject its changes",
            TENANTS.name,
            run=_suspend_or_resume,
        ),
        "resume": action("resume a suspended tenant", TENANTS.name, _FORCE, run=_suspend_or_resume),
    },
)
