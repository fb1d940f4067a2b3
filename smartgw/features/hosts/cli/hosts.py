"""`smartgw hosts`: lists hosts and their states."""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from smartgw.base.wording import summarize_names
from smartgw.client.client import ApiClient, action, select_gateway
from smartgw.client.errors import CommandError
from smartgw.client.output import duration, print_result, with_label
from smartgw.client.parser import Command, argument
from smartgw.client.tables import AVOIDED, hosts_table
from smartgw.client.traffic import failed_requests, failed_requests_table, warn_about_coverage
from smartgw.features.hosts.cli.drain import HOST_ACTIONS
from smartgw.features.hosts.registry.records import HostState

if TYPE_CHECKING:
    from smartgw.client.api_types import HostTunnel, ListedHost

_STATES = (*map(str, HostState), AVOIDED, "stopped", "revoked", "unknown")
EXAMPLES = """\
Shows the hosts of all clusters, each in the best state that a gateway reports.

examples:
  smartgw hosts
  smartgw hosts list --state unhealthy
  smartgw hosts show shop-1
  smartgw hosts drain shop-1
  smartgw hosts revoke shop-1
"""


def run(args: argparse.Namespace) -> int:
    api = ApiClient(select_gateway(args))
    pages = list(api.pages("/api/v3/hosts", {"sort": "host_id", "match": args.host or ""}))
    warn_about_coverage("hosts", pages[-1]["coverage"])
    hosts = [host for page in pages for host in page["hosts"]]
    if args.host is None:
        hosts = [host for host in hosts if _has_state(host, args.state)]
        return print_result(args, {"hosts": hosts}, _list_lines(hosts, args.state))
    details = [_with_details(api, host) for host in hosts if host["host_id"] == args.host]
    if not details:
        hint = api.name_advice("unknown_host", args.host)
        if note := pages[-1].get("note"):
            hint += f". {note}"
        raise CommandError(f"host {args.host} was not found{hint}")
    return print_result(args, {"hosts": details}, _detail_lines(details))


def _has_state(host: ListedHost, state: str | None) -> bool:
    is_stopped = host["condition"] == "stopped"  # it is one kind of unhealthy host
    return state in (None, host["condition"]) or (is_stopped and state == host["state"])


def _with_details(api: ApiClient, host: ListedHost) -> dict[str, Any]:
    """Add the failed requests and, except for tenants, all that the host's gateway knows."""
    fields: dict[str, Any] = {**host}
    if host["gateway"] is not None:
        relayed = ApiClient(replace(api.gateway, relay_to=host["gateway"]))
        fields |= relayed.get("/api/v3/hosts/{host_id}", host_id=host["host_id"])
    return fields | {"failed_requests": failed_requests(api, host=host["host_id"])}


def _list_lines(hosts: Sequence[ListedHost], state: str | None) -> Iterator[str]:
    """Yield a table for each cluster, under its name if there are several."""
    clusters = sorted({host["cluster"] for host in hosts})
    if state is not None and not hosts:
        yield f"no hosts are {state}"
    elif len(clusters) <= 1:
        yield from hosts_table(hosts, len(hosts))
    else:
        for cluster in clusters:
            members = [host for host in hosts if host["cluster"] == cluster]
            yield from (f"cluster {cluster}", *hosts_table(members, len(members)), "")
    if outdated := [host["host_id"] for host in hosts if host["outdated"]]:
        yield f"Outdated hosts: {summarize_names(outdated, 10)}"
        yield "To get the command that upgrades a host, run: smartgw invite upgrade"


def _detail_lines(hosts: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    for host in hosts:
        for name, value in host.items():
            if name == "failed_requests":
                yield from failed_requests_table(value)
                continue
            if name == "condition":
                continue
            if name == "label_problems":
                for problem in value:
                    yield from with_label(f"{'label problem':<16} ", problem)
                continue
            if name == "stats":
                value = (
                    f"{value['requests']:,} requests in the last minute, {value['failed']:,} failed"
                )
            if name == "tunnel":
                yield f"{'connection':<16} {'tunnel' if value else 'direct'}"
                continue
            if name == "tunnels" and value:
                for tunnel in value:
                    yield from with_label(f"{'tunnel':<16} ", _format_tunnel(tunnel))
                continue
            if name == "state":
                value = cast("ListedHost", host)["condition"]
            if name == "avoided":
                value = [f"{item['app_id']}: {item['message']}" for item in value]
            if name == "refused_apps":
                value = [f"{app['app_id']}: {app['reason']}" for app in value]
            text = ", ".join(value) if isinstance(value, list) else value
            yield from with_label(f"{name:<16} ", "-" if text in (None, "") else str(text))


def _format_tunnel(tunnel: HostTunnel) -> str:
    rtt = tunnel["rtt_seconds"]
    latency = "" if rtt is None else f", {rtt * 1000:.1f} ms away"
    text = f"{tunnel['replica']} for {duration(tunnel['seconds'])}{latency}"
    for direction, sender in (("downloads", tunnel["from_host"]), ("uploads", tunnel["to_host"])):
        if sender is not None:
            text += f"; {direction}: {sender['congestion_control']}"
            if sender["retransmitted"] is not None:
                text += f", {sender['retransmitted']:.2%} retransmitted"
    return text


COMMAND = Command(
    epilog=EXAMPLES,
    run=run,
    defaults={"host": None, "state": None},
    actions={
        "list": action(
            "list hosts and their states",
            argument(
                "--state",
                metavar="STATE",
                choices=_STATES,
                help=f"filter by state: {', '.join(_STATES)}",
            ),
        ),
        "show": action(
            "show a host's details and recent errors",
            argument("host", metavar="HOST", help="host ID"),
        ),
        **HOST_ACTIONS,
    },
)
