"""The `drain` and `undrain` actions of `smartgw gateways` and `smartgw hosts`."""

import argparse
import sys
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from smartgw.base.wording import pluralize
from smartgw.client import progress
from smartgw.client.client import ApiClient, Unreachable, action, connect
from smartgw.client.durations import duration_option
from smartgw.client.errors import CommandError
from smartgw.client.output import print_result, report
from smartgw.client.parser import argument
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import DrainProgress, DrainResult, GatewayRequests

_GATEWAY_HELP = """\
A drained gateway fails its readiness check, waits for processes.shutdown_delay, and stops accepting
connections. Open requests and streams get processes.stream_drain_timeout to finish. The process
keeps running and stays drained until you run `smartgw gateways undrain` or restart it. A gateway
that is listed in a GATEWAYS DNS record keeps accepting connections until it has been removed and
the record's TTL has passed.

While NATS is down or all gateways are drained, run `drain` and `undrain` on the gateway's machine,
with --context local.
"""
_HOST_HELP = """\
A drained host gets no new requests from any gateway, except those of its existing sticky sessions.
Its in-flight requests continue. The host can be in any cluster. It stays drained until you undrain
it, even if it or a gateway restarts. An ephemeral host's drain also ends with its enrollment.

The command waits until no gateway has a request, stream or WebSocket at the host. After --timeout,
it lists what remains and exits with 1.
"""
_TIMEOUT = 20.0
"""Seconds to find the gateway or host, drain it, and wait for confirmation."""
_UNDRAINED = "The host is no longer drained. Repeat the command to drain it again."
_WAIT_SECONDS = 60
_POLL_SECONDS = 1.0


def _full_name(api: ApiClient, name: str) -> str:
    """Return a gateway's name as `cluster/id`. Raises CommandError unless exactly one matches."""
    rows = [row for page in api.pages("/api/v3/gateways") for row in page["gateways"]]
    names = [f"{row['cluster']}/{row['gateway']}" for row in rows if row["cluster"]]
    matches = [full for full in names if name in (full, full.partition("/")[2])]
    if len(matches) != 1:
        problem = "exists in several clusters" if matches else "not found"
        choices = f"; choose from {', '.join(matches or names)}" if names else ""
        raise CommandError(f"gateway {name} {problem}{choices}")
    return matches[0]


def _drain_gateway(args: argparse.Namespace) -> int:
    api = connect(args, exact=args.gateway is None)
    body: dict[str, object] = {"undo": args.action == "undrain"}
    subject = f"the gateway at {api.gateway.address}"
    if args.gateway is not None:
        body["gateway"] = _full_name(api, args.gateway)
        subject = f"gateway {args.gateway}"
    elif context := api.gateway.context:
        raise CommandError(
            f"context {context} can reach any of its gateways; name the gateway, or add "
            "--context local for the one on this machine"
        )
    answer = api.with_timeout(_TIMEOUT).post("/api/v3/drain", body)
    status = {"serving": "back in use", "drained": "drained"}.get(answer["phase"] or "", "draining")
    return print_result(args, answer, [f"{subject} is {status}"])


def _change_host(api: ApiClient, args: argparse.Namespace, *, undo: bool) -> DrainResult:
    body = {"undo": undo, "host": args.host}
    if args.cluster:
        body["cluster"] = args.cluster
    return api.post("/api/v3/drain", body, name=args.host)


def _describe_change(answer: DrainResult) -> str:
    text = f"Host {answer['host']} is {'out of' if answer['drained'] else 'back in'} rotation"
    if answer["shared"]:
        return f"{text} in cluster {answer['cluster']}."
    return f"{text} on this gateway only: the shared state is unavailable, or a gateway is too old."


def _undrain_host(args: argparse.Namespace) -> int:
    answer = _change_host(connect(args).with_timeout(_TIMEOUT), args, undo=True)
    lines = [_describe_change(answer)]
    if pending := answer.get("pending"):
        lines.append(f"Not confirmed yet by {', '.join(pending)}; see smartgw gateways")
    return print_result(args, answer, lines)


def _drain_host(args: argparse.Namespace) -> int:
    api = connect(args).with_timeout(_TIMEOUT)
    deadline = time.monotonic() + args.timeout
    answer = _change_host(api, args, undo=False)
    if not args.json:
        print(_describe_change(answer), flush=True)
    undrain = ["smartgw", "hosts", "undrain", args.host]
    if args.cluster:
        undrain += ["--cluster", args.cluster]
    reminder = shell(t"The host stays drained until you run: {undrain}")
    try:
        status = _wait_until_idle(api, args.host, answer["cluster"], deadline, quiet=args.json)
    except KeyboardInterrupt:
        progress.clear()
        report([reminder], sys.stderr)
        raise
    finally:
        progress.clear()
    answer.pop("pending", None)  # `gateways` is more recent
    lines = [*_outcome(status), reminder] if status["drained"] else [_UNDRAINED]
    return print_result(args, {**answer, **status}, lines, failed=not status["idle"])


def _wait_until_idle(
    api: ApiClient, host: str, cluster: str | None, deadline: float, *, quiet: bool
) -> DrainProgress:
    """Show the progress of a drain, and return its last status. `deadline` is monotonic."""
    shown = ""
    has_warned = False
    while True:
        try:
            status = api.get(
                "/api/v3/hosts/{host_id}/drain", host_id=host, query={"cluster": cluster}
            )
        except Unreachable:
            # The gateway may be restarting, which does not end the drain.
            if time.monotonic() >= deadline:
                raise
            text = "Waiting for the gateway to respond ..."
        else:
            if not has_warned and status.get("warning"):
                has_warned = True
                progress.clear()
                report([f"Warning: {status['warning']}."], sys.stderr)
            if status["idle"] or not status["drained"] or time.monotonic() >= deadline:
                return status
            text = f"Waiting for {_remaining(status)} ..."
        if text != shown and not quiet:
            shown = text
            if sys.stderr.isatty():
                progress.show(text)
            else:
                report([text], sys.stderr)
        time.sleep(_POLL_SECONDS)


def _requests(counts: DrainProgress | GatewayRequests) -> str:
    text = f"{pluralize(counts['requests'], 'request')} in flight"
    if counts["websockets"]:
        text += f" (including {pluralize(counts['websockets'], 'WebSocket')})"
    return text


def _remaining(status: DrainProgress) -> str:
    parts = [_requests(status)] if status["requests"] else []
    if not status["confirmed"]:
        parts.append("confirmation from every gateway")
    return " and ".join(parts)


def _outcome(status: DrainProgress) -> Iterator[str]:
    if status["idle"]:
        yield "No requests are in flight. Only sticky sessions, if any, can still reach the host."
        return
    yield f"Timed out waiting for {_remaining(status)}:"
    for entry in status["gateways"]:
        if entry["requests"]:
            yield f"  {entry['gateway']} has {_requests(entry)}"
        if entry["unconfirmed"]:
            yield f"  {entry['gateway']} {entry['unconfirmed']}"
    yield "Repeat the command to wait longer, or stop the host anyway."


_GATEWAY = argument(
    "gateway",
    metavar="GATEWAY",
    nargs="?",
    help="gateway ID, or CLUSTER/ID (default: this machine's gateway)",
)
GATEWAY_ACTIONS = {
    "drain": action(
        "take a gateway out of service until you undrain it", _GATEWAY, run=_drain_gateway
    )._replace(epilog=_GATEWAY_HELP),
    "undrain": action("return a drained gateway to service", _GATEWAY, run=_drain_gateway),
}
_HOST_ARGUMENTS = (
    argument("host", metavar="HOST", help="host ID"),
    argument("--cluster", metavar="ID", help="the host's cluster, if several have this host ID"),
)
HOST_ACTIONS = {
    "drain": action(
        "take a host out of service and wait for its requests",
        *_HOST_ARGUMENTS,
        duration_option(
            "--timeout",
            "0s",
            "1d",
            default=_WAIT_SECONDS,
            help=f"how long to wait (default: {_WAIT_SECONDS}s)",
        ),
        run=_drain_host,
    )._replace(epilog=_HOST_HELP),
    "undrain": action("return a drained host to service", *_HOST_ARGUMENTS, run=_undrain_host),
}
