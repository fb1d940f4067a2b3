"""`smartgw gateways`: lists all gateways, and registers remote ones."""

import argparse
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from smartgw.client.client import ApiEndpoint, action, connect, response_body, segment
from smartgw.client.edits import edited_list, remove_option
from smartgw.client.errors import CommandError
from smartgw.client.names import check_tenants
from smartgw.client.output import duration, field_lines, print_result, print_secret, with_label
from smartgw.client.parser import Argument, Command, argument
from smartgw.client.resource import Columns, item_table
from smartgw.features.hosts.cli.drain import GATEWAY_ACTIONS
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import Gateway, GatewayCredentials, GatewayResource

EXAMPLES = """\
Add a machine with `smartgw invite gateway`. A remote gateway has no access to the shared state, and
downloads its tenants' records as signed bundles instead.

Every configuration change has a generation number. `list` exits with 1 if a gateway has rejected a
change, is 10 seconds behind, or has not reported for 15 seconds.

examples:
  smartgw gateways
  smartgw gateways show gw-1
  smartgw gateways drain gw-2
  smartgw gateways create edge-1 --tenant acme
"""
_PATH: Final = "/api/v3/gateways"
_COLUMNS: Columns[Gateway] = {
    "GATEWAY": "gateway",
    "CLUSTER": "cluster",
    "STATE": lambda row: row["state"].replace("_", " "),
    "ADDRESS": lambda row: row["machine"] and row["machine"]["address"],
    "MACHINE": lambda row: row["machine"] and row["machine"]["state"],
    "REMOTE FOR": "tenants",
    "GENERATION": lambda row: row["config"] and row["config"]["generation"],
    "RELEASE": "release",
}


def _list(args: argparse.Namespace) -> int:
    pages = list(connect(args).pages(_PATH))
    rows = [row for page in pages for row in page["gateways"]]
    table = item_table(_COLUMNS, rows, "No gateways.", ("ADDRESS", "MACHINE", "REMOTE FOR"))
    lines = [*table, *(line for row in rows for line in _warnings(row))]
    degraded = any(row["config"] and row["config"]["degraded"] for row in rows)
    return print_result(
        args, {**pages[0], "gateways": rows, "next_cursor": None}, lines, failed=degraded
    )


def _warnings(row: Gateway) -> Iterator[str]:
    name = row["gateway"]
    config = row["config"]
    if config is None:
        if row["remote"]:
            yield f"{name} is registered as a remote gateway but is not reporting"
        return
    if config["status"] == "silent":
        yield f"{name} has not reported for {duration(row['last_seen_seconds'] or 0)}"
    elif config["status"] == "pending" and config["degraded"]:
        # Every change is pending for a moment, and `desired_generation` may be out of date too.
        yield f"{name} is falling behind: it has not applied the latest changes"
    for refusal in config["refused"]:
        yield f"{name} rejected generation {refusal['generation']}: {refusal['reason']}"
        yield from with_label("  ", refusal["detail"])


def _show(args: argparse.Namespace) -> int:
    cluster, _, name = args.gateway.rpartition("/")
    query = {"cluster": cluster} if cluster else None
    row = connect(args).get("/api/v3/gateways/{gateway}", gateway=name, query=query)
    return print_result(args, row, _details(row))


def _details(row: Gateway) -> Iterator[str]:
    yield f"Gateway {row['gateway']} is {row['state'].replace('_', ' ')}."
    yield from _warnings(row)
    names: Final = (
        "cluster",
        "release",
        "last_seen",
        "tenants",
        "public_key",
        "cert_sha256",
        "rotating_until",
    )
    fields: dict[str, object] = {name: row[name] for name in names if row[name]}
    for section in ("machine", "config", "stats"):
        for name, value in (row[section] or {}).items():
            if value is not None and not isinstance(value, dict | list):
                fields[f"{section}.{name}"] = value
    yield from field_lines(fields)


def _path(args: argparse.Namespace) -> str:
    return f"{_PATH}/{segment(args.gateway)}"


def _add(args: argparse.Namespace) -> int:
    api = connect(args)
    check_tenants(api, *args.tenant)
    response = api.create(_path(args), _fields_from_args(args))
    if response.status == 412:
        hint = shell(t"to get a new token, run: smartgw gateways rotate-token {args.gateway}")
        raise CommandError(f"{args.gateway} is already registered; {hint}")
    result: GatewayCredentials = response_body(response, (201,))
    return print_secret(args, result, result["token"], _settings(result, api.gateway))


def _set(args: argparse.Namespace) -> int:
    def change(before: Mapping[str, Any]) -> dict[str, Any]:
        tenants = edited_list("tenants", before["tenants"], args.tenant, args.remove_tenants)
        return _fields_from_args(args) | {"tenants": tenants}

    api = connect(args)
    check_tenants(api, *args.tenant or ())
    response = api.update(_path(args), change)
    result: GatewayResource = response_body(response)
    return print_result(
        args, result, [f"{args.gateway} serves {', '.join(result['tenants'])}", *response.changes]
    )


def _rotate(args: argparse.Namespace) -> int:
    result = connect(args).post("/api/v3/gateways/{gateway}/rotate", gateway=args.gateway)
    lines = [
        f"Save this token in state.token_file on {args.gateway}. No restart is needed.",
        (
            "The previous token expires when the new one is first used, or at "
            f"{result['rotating_until']}."
        ),
    ]
    if_lost = f"Rotate again. The previous token stays valid until {result['rotating_until']}"
    return print_secret(args, result, result["token"], lines, if_lost=if_lost)


def _remove(args: argparse.Namespace) -> int:
    api = connect(args)
    response = api.request("DELETE", _path(args))
    if response.status == 404:
        raise CommandError(
            f"remote gateway {args.gateway} not found; for a machine that joined, use "
            "`smartgw gateways leave` or `smartgw gateways remove`"
        )
    api.result(response)
    text = f"removed {args.gateway}; it stops serving within a minute of reaching a source"
    return print_result(args, {"removed": args.gateway}, [text])


def _fields_from_args(args: argparse.Namespace) -> dict[str, object]:
    fields: dict[str, object] = {"tenants": args.tenant} if args.tenant else {}
    if args.cert_sha256 is not None:
        # Also accept the format that openssl prints.
        fields["cert_sha256"] = args.cert_sha256.replace(":", "").lower() or None
    return fields


def _settings(registration: GatewayCredentials, source: ApiEndpoint) -> Iterator[str]:
    url = source.address if "://" in source.address else f"http://{source.address}"
    yield "This token is shown only once. Save it in a file that only the gateway can read."
    yield "Copy host_networks and [nats] from another gateway in the same cluster."
    yield from ("Then add these settings:", "")
    yield from (
        f'cluster = "{registration["cluster"]}"',
        f'gateway = "{registration["gateway"]}"',
        "",
    )
    yield from ("[state]", f'sources = ["{url}"]', f'public_keys = ["{registration["key"]}"]')
    yield from ('token_file = "/etc/smartgw/gateway.token"', 'dir = "/var/lib/smartgw"')


_GATEWAY = argument("gateway", metavar="ID", help="remote gateway ID")


def _registration_arguments(*, required: bool) -> tuple[Argument, ...]:
    tenant = "tenant whose records the gateway receives (repeatable)"
    certificate = 'SHA-256 fingerprint of the required client certificate, or "" for none'
    return (
        _GATEWAY,
        argument("--tenant", metavar="ID", action="append", required=required, help=tenant),
        argument("--cert-sha256", metavar="HEX", help=certificate),
    )


COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "list": action("list all gateways and their states", run=_list),
        "show": action(
            "show a gateway's health, machine and configuration",
            argument("gateway", metavar="GATEWAY", help="gateway ID, or CLUSTER/ID"),
            run=_show,
        ),
        **GATEWAY_ACTIONS,
        "create": action(
            "register a remote gateway and print its token",
            *_registration_arguments(required=True),
            run=_add,
        ),
        "set": action(
            "change a remote gateway's tenants or client certificate",
            *_registration_arguments(required=False),
            remove_option("--tenant", "tenants", metavar="ID"),
            run=_set,
        ),
        "rotate-token": action("issue a new token for a remote gateway", _GATEWAY, run=_rotate),
        "delete": action(
            "delete a remote gateway, so that it gets no more bundles", _GATEWAY, run=_remove
        ),
    },
)
