"""`smartgw gateways listeners`: assigns pool ports to named listeners."""

import argparse
from typing import TYPE_CHECKING, Final

from smartgw.client.client import ApiClient, action, connect, print_list, segment
from smartgw.client.output import listing, print_result
from smartgw.client.parser import Command, argument, int_in_range

if TYPE_CHECKING:
    from smartgw.client.api_types import ListenerResource

_LISTENERS: Final = "/api/v3/listeners"


def _list_listeners(args: argparse.Namespace) -> int:
    result = connect(args).list_all(_LISTENERS, "listeners")
    listeners: list[ListenerResource] = result["listeners"]
    rows = [
        (row["cluster"], str(row["port"]), row["listener"], "https" if row["tls"] else "http")
        for row in listeners
    ]
    empty = "no named listeners; to add one, run: smartgw gateways listeners set PORT NAME"
    return print_list(args, result, listing(("CLUSTER", "PORT", "LISTENER", "SCHEME"), rows, empty))


def _port_path(api: ApiClient, port: int, cluster: str | None = None) -> str:
    cluster = cluster or api.get("/api/v3/listener-pool")["cluster"]
    return f"{_LISTENERS}/{segment(cluster)}/{port}"


def _set_listener(args: argparse.Namespace) -> int:
    api = connect(args)
    fields = {"listener": args.name} | ({} if args.tls is None else {"tls": args.tls})
    response = api.update(_port_path(api, args.port), lambda _: fields, create=True)
    result: ListenerResource = api.result(response)
    text = f"Port {args.port} of cluster {result['cluster']} now serves listener {args.name}."
    return print_result(args, result, [text, *response.changes])


def _delete_listener(args: argparse.Namespace) -> int:
    api = connect(args)
    api.delete(_port_path(api, args.port, args.cluster))
    return print_result(args, {"removed": args.port}, [f"Released port {args.port}."])


_PORT: Final = argument(
    "port", metavar="PORT", type=int_in_range(1, 65_535), help="port from the listen.pool range"
)

LISTENERS = Command(
    epilog="""\
A named listener serves only the apps assigned to it, on ports from the listen.pool setting.

examples:
  smartgw gateways listeners
  smartgw gateways listeners set 10000 partners
  smartgw gateways listeners set 10001 partners --tls
  smartgw gateways listeners delete 10000
""",
    actions={
        "list": action("list the assigned ports of all clusters", run=_list_listeners),
        "set": action(
            "assign a port to a listener in the gateway's cluster",
            _PORT,
            argument("name", metavar="NAME", help="the listener's name"),
            argument(
                "--tls",
                action=argparse.BooleanOptionalAction,
                help="serve HTTPS with the listener's certificates",
            ),
            run=_set_listener,
        ),
        "delete": action(
            "release a port",
            _PORT,
            argument("--cluster", metavar="ID", help="the port's cluster (default: the gateway's)"),
            run=_delete_listener,
        ),
    },
)
