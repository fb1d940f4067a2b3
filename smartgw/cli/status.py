"""`smartgw status`: shows current problems, then every cluster."""

import argparse
import json
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, TypedDict, cast

from smartgw.base.wording import pluralize
from smartgw.client import client, installation, local_gateway
from smartgw.client.client import ApiClient, ApiEndpoint, Unreachable
from smartgw.client.errors import CommandError
from smartgw.client.output import duration, print_lines, print_result, redraw, table, with_label
from smartgw.client.parser import Command, argument
from smartgw.client.tables import (
    MAX_ROWS,
    hosts_table,
    problem_lines,
    status_cell,
)
from smartgw.telemetry.installation_health import (
    lacks_gateways,
)

if TYPE_CHECKING:
    from smartgw.client.api_types import (
        GatewayList,
        HealthSummary,
        ListedHost,
        ListedProblem,
        Ready,
        StatusView,
    )

EXAMPLES = """\
Exits with 1 if a problem is critical or a gateway is not ready, and otherwise with 0. With --json,
the same verdict is in `healthy`.

examples:
  smartgw status --apps
  until smartgw status; do sleep 5; done
"""
_MEMORY_SOURCES = {
    "setting": "limits.memory_mib",
    "container": "the container's or unit's limit",
    "address_space": "the address space limit (ulimit -v or -d)",
    "machine": "the machine's memory",
}
WATCH_INTERVAL = 2.0

Section = Mapping[str, Any]
"""The response of `/api/v3/status` or a part of it. The API has no schema for these sections."""


class Report(TypedDict):
    """What the command fetches from each gateway."""

    status: Section
    hosts: list[ListedHost]
    summary: HealthSummary
    problems: list[ListedProblem]


def run(args: argparse.Namespace) -> int:
    selected = client.select_gateway(args)
    try:
        while True:
            code = _show(selected, args)
            if not args.watch:
                return code
            time.sleep(WATCH_INTERVAL)
    except KeyboardInterrupt:
        return 0


def _supervisor_error(endpoint: ApiEndpoint, args: argparse.Namespace) -> str | None:
    """Return why the gateway is down, if it belongs to a machine that `init` or `join` set up."""
    root = local_gateway.selected_directory(args.dir)
    with suppress(CommandError, OSError, ModuleNotFoundError):
        if local_gateway.machine_address(root, client.DEFAULT_ENDPOINT) == endpoint.address:
            from smartgw.features.gateways.local.directory import MachineDirectory
            from smartgw.machine.supervisor.start import explain_missing_gateway

            return explain_missing_gateway(MachineDirectory(root))
    return None


def _show_for_tenant(endpoint: ApiEndpoint, args: argparse.Namespace) -> int:
    """Show the problems of a tenant's apps, which is all that its token may know."""
    listed = ApiClient(endpoint).get("/api/v3/problems")
    apps = _apps_table(endpoint) if args.apps else ()
    summary = listed["summary"]
    is_healthy = summary["healthy"]
    lines = (*_summary(listed["problems"], summary), *apps)
    print_result(args, {"healthy": is_healthy, **listed}, lines)
    return 0 if is_healthy else 1


def _summary(problems: Sequence[ListedProblem], summary: HealthSummary) -> Iterator[str]:
    """Yield the problems, and then the apps that are not live unless a problem is critical.

    Not every such app is a problem: it may be new, or only one of its routes may fail.
    """
    lines = list(problem_lines(problems, summary["problem_count"]))
    yield from lines
    if summary["apps"] and (summary["healthy"] or not lines):
        yield from [""] if lines else []
        yield "These apps are not fully served. For the cause and the fix: smartgw apps show APP"
        yield from table(
            [
                (f"  {app['app_id']}", status_cell(cast("StatusView", app["status"])))
                for app in summary["apps"]
            ]
        )
        if more := summary["app_count"] - len(summary["apps"]):
            yield f"  ... and {more:,} more (smartgw apps lists all)"
    elif not lines or summary["state"] == "unknown":
        yield summary["message"]
    if summary["state"] != "ok" and summary.get("turned_off"):
        yield summary["turned_off"]


def _show(selected: ApiEndpoint, args: argparse.Namespace) -> int:
    def details(endpoint: ApiEndpoint) -> Report:
        status = fetch_status(endpoint)
        name = f"{status['gateway']['cluster']}/{status['gateway']['id']}"
        pages = ApiClient(endpoint).pages("/api/v3/hosts", {"gateway": name})
        max_pages = None if args.json else int(args.hosts)
        hosts = [host for page in islice(pages, max_pages) for host in page["hosts"]]
        return {"status": status, "hosts": hosts, **ApiClient(endpoint).get("/api/v3/problems")}

    def details_and_overview(endpoint: ApiEndpoint) -> dict[str, Any]:
        try:
            report = details(endpoint)
        except CommandError as error:
            if error.reason == "not_allowed":
                installation.fetch_overview(endpoint)  # raises if the token is a tenant's
            raise
        return {**report, "installation": installation.fetch_overview(endpoint)}

    results = client.query_gateways([selected], details_and_overview)
    if results[0].get("reason") == installation.TENANT_TOKEN:
        return _show_for_tenant(selected, args)
    if results[0].get("reason") == client.NO_CONNECTION:
        results[0]["error"] = _supervisor_error(selected, args) or results[0]["error"]
    overview: GatewayList = results[0].pop(
        "installation", {"connected": False, "clusters": [], "gateways": []}
    )
    if overview["gateways"] and (args.gateways or args.hosts or args.json):
        relayed, _ = installation.relayed_endpoints(selected, overview, every_gateway=args.gateways)
        results += client.query_gateways(relayed, details)
    is_healthy = not any("error" in gateway for gateway in results) and bool(overview["healthy"])
    if args.json:
        document = {"healthy": is_healthy, "gateways": results, "installation": overview}
        print(json.dumps(document), flush=True)
    else:
        reports = [cast(Report, gateway) for gateway in results if "error" not in gateway]
        failed_count = len(results) - len(reports)
        lines = list(_lines(reports, overview, failed_count, args))
        if args.apps and reports:
            lines += _apps_table(selected)
        if args.watch and sys.stdout.isatty():
            # Reserve two lines for the error of each gateway that did not respond.
            redraw(lines, 2 * failed_count)
        else:
            print_lines(lines)
        sys.stdout.flush()
    client.report_failed_gateways("status", results)
    return 0 if is_healthy else 1


def _lines(
    reports: Sequence[Report],
    overview: GatewayList,
    failed_count: int,
    args: argparse.Namespace,
) -> Iterator[str]:
    """Yield the status report.

    Args:
        failed_count: The number of unresponsive gateways.
    """
    if reports:
        # Each gateway knows the problems of all, so this is the list that the API and the
        # dashboard show.
        active = [problem for problem in reports[0]["problems"] if problem["resolved_at"] is None]
        subjects = {
            problem["subject"]["kind"] for problem in active if problem["severity"] != "info"
        }
        is_short_of_gateways = lacks_gateways(overview)
        if (failed_count or is_short_of_gateways) and not active:
            yield "Some gateways are not ready. The others report no problems."
        else:
            yield from _summary(active, reports[0]["summary"])
        clusters = installation.cluster_rows(overview, active)
        yield from ("", *table([installation.CLUSTER_COLUMNS, *clusters]))
        if args.gateways or is_short_of_gateways or subjects & {"gateway", "redis"}:
            yield from ("", *installation.gateways_table(overview))
        if machines := reports[0]["status"].get("machines"):
            yield from ("", *machines_lines(machines))
        wants_nats = (
            args.gateways
            or "nats" in subjects
            or any(problem["id"] == "changes_blocked" for problem in active)
        )
        if wants_nats and (nats := list(nats_lines(reports[0]["status"]))):
            yield from ("", *nats)
    for gateway in reports:
        status = gateway["status"]
        if args.gateways:
            yield from ("", *gateway_details(status))
        if args.hosts:
            heading = f"{status['gateway']['id']} of cluster {status['gateway']['cluster']}"
            total = status["hosts"]["total"]
            yield from ("", heading, *hosts_table(gateway["hosts"], total, MAX_ROWS))


def fetch_status(endpoint: ApiEndpoint) -> Section:
    """Fetch a gateway's status.

    Raises:
        Unreachable: No gateway responds at the endpoint.
        CommandError: The gateway rejected the request.
    """
    response = client.send_api_request(endpoint, "GET", "/api/v3/status")
    if response.status == 404:
        raise Unreachable(
            f"{endpoint.address} returned 404 for /api/v3/status; pass a gateway's internal "
            "listener with --endpoint HOST:PORT"
        )
    return dict(client.response_body(response))


def gateway_details(status: Section) -> Iterable[str]:
    """Yield what no problem, metric or other command shows about a gateway."""
    if gateway := status.get("gateway"):
        values = [f"{gateway.get('id')} of cluster {gateway.get('cluster')}"]
        if version := gateway.get("version"):
            values.append(f"version {version}")
        if gateway.get("compiled"):
            values.append("compiled")
        if started := gateway.get("started_at"):
            values.append(f"up {duration(max(0.0, time.time() - started))}")
        if pid := gateway.get("pid"):
            values.append(f"pid {pid}")
        yield from _labeled_line("gateway", values)
        yield from _labeled_line(
            "listens", [*gateway.get("http", []), f"internal {gateway.get('internal')}"]
        )
    if memory := status.get("memory_limit"):
        yield from _labeled_line("memory", _memory_summary(memory))
    readiness = status.get("readiness", {})
    yield from _labeled_line(
        "ready", ["yes" if readiness.get("ready") else f"no: {_unready_reasons(readiness)}"]
    )
    if shared := status.get("shared_state"):
        yield from _labeled_line("state", _state_summary(shared))
    if (peers := status.get("peers")) and peers["mode"] != "none":
        yield from _labeled_line("clusters", _cluster_summary(peers))
    if refused := _counts(status.get("discovery", {}).get("refused", {})):
        yield from _labeled_line("refused", [f"NATS messages: {refused[0]}", *refused[1:]])


def machines_lines(machines: Section) -> Iterable[str]:
    """Yield the number of machines that are up, and the failures that they would survive."""
    values = [f"{machines['up']} of {machines['total']} up"]
    if machines["down"]:
        values.append(f"down: {', '.join(machines['down'])}")
    return _labeled_line("machines", [*values, machines["redundancy"]])


def nats_lines(status: Section) -> Iterable[str]:
    """Yield one gateway's view of the NATS servers and bucket replicas."""
    nats = status.get("nats") or {}
    servers = []
    for server in nats.get("servers", ()):
        address = "" if server["name"] == server["address"] else f" ({server['address']})"
        detail = f": {server['detail']}" if server["detail"] else ""
        servers.append(f"{server['name']}{address} {server['state']}{detail}")
    if servers:
        yield from _labeled_line("NATS", servers)
    for bucket in nats.get("buckets", ()):
        if bucket["error"]:
            yield from _labeled_line(
                "bucket", [f"{bucket['name']}: replicas unknown ({bucket['error']})"]
            )
            continue
        replicas = bucket["replicas"]
        current = sum(replica["state"] in ("leader", "current") for replica in replicas)
        values = [f"{bucket['name']}: {current}/{bucket['configured']} replicas current"]
        if bucket["configured"] > 1:
            values += [f"{replica['server']} {replica['state']}" for replica in replicas]
        yield from _labeled_line("bucket", values)


def _memory_summary(memory: Section) -> Iterable[str]:
    """Yield the memory limit, where it comes from, and what each worker gets."""
    source = _MEMORY_SOURCES.get(memory["source"], memory["source"])
    yield f"limit {memory['total'] >> 20:,} MiB, from {source}"
    connections = f"{memory['connections_per_process']:,} connections"
    if memory["per_process"] == memory["total"]:
        yield f"up to {connections}"
    else:
        yield f"{memory['per_process'] >> 20:,} MiB and up to {connections} per worker"


def _state_summary(shared: Section) -> Iterable[str]:
    """Yield the summary of the shared state."""
    yield pluralize(shared["records"], "record")
    yield f"revision {shared['revision']}"
    yield f"digest {shared['digest'][:12]}"
    if shared["age_seconds"] is None:
        yield "never read"
    elif shared["age_seconds"]:
        yield f"{duration(shared['age_seconds'])} old"


def _cluster_summary(peers: Section) -> Iterable[str]:
    """Yield the summary of the cluster directory."""
    states = Counter(cluster["state"] for cluster in peers["clusters"])
    yield ", ".join(f"{count} {state}" for state, count in sorted(states.items())) or "none known"
    yield (
        f"{peers['mode']}, hash {peers['directory_hash']}"
        if peers["directory_hash"]
        else peers["mode"]
    )
    if peers["mode"] == "grace":
        yield f"confirmed {duration(peers['age_seconds'])} ago"
    disabled = [
        name for name in ("affinity", "failover") if peers["directory_hash"] and not peers[name]
    ]
    yield from (f"{name} is off" for name in disabled)


def _unready_reasons(readiness: Ready) -> str:
    return "; ".join(text.removeprefix("drain: ") for text in readiness.get("missing", []))


def _apps_table(endpoint: ApiEndpoint) -> Iterable[str]:
    """Yield the status of the apps, those that are down first."""
    listed = ApiClient(endpoint).get("/api/v3/traffic/apps", query={"limit": MAX_ROWS})
    rows = [
        (app["app_id"], status_cell(app["status"]), app["url"] or "-") for app in listed["apps"]
    ]
    yield from ("", *table([("APP", "STATUS", "URL"), *rows]))
    if (more := listed["total"] - len(rows)) > 0:
        yield f"... and {more} more (smartgw apps lists all)"


def _counts(counts: Mapping[str, int]) -> list[str]:
    return [f"{name} {count}" for name, count in sorted(counts.items()) if count]


def _labeled_line(name: str, values: Iterable[object]) -> Iterable[str]:
    return with_label(f"{name:<9} ", " · ".join(map(str, values)))


COMMAND = Command(
    EXAMPLES,
    arguments=(
        argument(
            "--gateways",
            action="store_true",
            help="also show each gateway and NATS",
        ),
        argument("--hosts", action="store_true", help="also show each host and its health"),
        argument("--apps", action="store_true", help="also show the status of each app"),
        argument("--watch", action="store_true", help="refresh every 2 seconds until Ctrl-C"),
        *client.GATEWAY_OPTIONS,
    ),
    run=run,
)
