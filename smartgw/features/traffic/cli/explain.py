"""`smartgw explain`: shows how a gateway would route a request, or looks up an ID."""

import argparse
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import chain
from typing import TYPE_CHECKING, Any, TypedDict, cast

from smartgw.base.pasted import MAX_PASTED, read_pasted_url, request_id_in, unwrapped
from smartgw.base.wording import pluralize
from smartgw.client import installation, traffic
from smartgw.client.api_keys import KEYS, key_id
from smartgw.client.client import (
    GATEWAY_OPTIONS,
    ApiClient,
    ApiEndpoint,
    query_gateways,
    report_failed_gateways,
    segment,
    select_gateway,
)
from smartgw.client.errors import CommandError
from smartgw.client.output import print_result, table, width, with_label
from smartgw.client.parser import Command, argument
from smartgw.client.suggest import nearest
from smartgw.client.tables import hosts_table, problem_lines
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import (
        ExplainedHost,
        HostDetail,
        ListedCluster,
        ListedProblem,
        Ready,
        RecentRequest,
        RouteExplanation,
    )

EXAMPLES = """\
Accepts a URL, a hostname, or the ID of an app, host, cluster, gateway or request (error pages show
the request ID). No request is sent to the app, and nothing counts against limits or budgets. One
gateway in each cluster is queried. For a URL, the app's latest failed requests are listed too.
Without a scheme, HTTPS is assumed wherever the gateway offers it.

examples:
  smartgw explain shop.smart-app.example
  smartgw explain 'https://shop.smart-app.example/cart?item=7'
  smartgw explain shop-1
  smartgw explain 4be1c0a8d2f3e596-2a
  smartgw explain shop.smart-app.example --method POST --client 203.0.113.7
  smartgw explain shop.smart-app.example --method OPTIONS --origin https://www.example.com
  smartgw explain shop.smart-app.example --header 'Cookie: sid=31d4d96e; smartgw_host=kX2b'
  smartgw explain shop.smart-app.example --path /.well-known/smartgw/challenge --json
"""
_LOOKUP_FIELDS = ("host", "requests", "listed", "itself", "problems")
_SUBJECTS = ("cluster", "gateway", "host")
_OPTIONAL_PARAMS = ("client", "origin", "header", "listener")
_UNKNOWN_HOST_REASONS = ("unknown_host", "bad_hostname")
_ID = re.compile(r"[\w:-]+")
"""Matches IDs. Hostnames other than local ones contain a dot, so they don't match."""


class Lookup(TypedDict):
    """What one gateway knows about an ID."""

    gateway: str | None
    cluster: str | None
    host: HostDetail | None
    requests: list[RecentRequest]
    note: str | None
    listed: ListedCluster | None
    itself: Ready | None
    problems: list[ListedProblem]


def run(args: argparse.Namespace) -> int:
    args.host.encode()  # `main` reports an argument that is not UTF-8.
    is_request = request_id_in(args.host) is not None
    args.host = request_id_in(args.host) or args.host
    is_id = is_request or bool(_ID.fullmatch(args.host.strip()))
    try:
        host = read_pasted_url(args.host).host
    except ValueError as error:
        raise CommandError(str(error)) from None
    params = {"url": args.host or "-", "method": args.method}
    if args.path:
        params["path"] = args.path
    params |= {name: getattr(args, name) for name in _OPTIONAL_PARAMS if getattr(args, name)}
    direct = select_gateway(args)
    if args.key:
        params["key"] = KEYS.resolve(ApiClient(direct), args.key) or args.key
    gateways, missing = installation.all_endpoints(direct)
    installation.warn_about_missing_clusters("explain", missing)
    results = _query_gateways(gateways, params)
    responses = [cast("RouteExplanation", item) for item in results if "error" not in item]
    responsive = [each for each, item in zip(gateways, results, strict=True) if "error" not in item]
    suggested_host = None
    is_unknown = all(response["reason"] in _UNKNOWN_HOST_REASONS for response in responses)
    # A default app accepts every hostname, including one that is meant as an ID, and a gateway
    # that has just started does not call any hostname unknown.
    may_be_id = is_id and any(
        response["app_id"] not in (None, host) or response["reason"] == "not_ready"
        for response in responses
    )
    if responses and not args.listener and (is_unknown or may_be_id):
        steps = {step["step"] for step in responses[0]["steps"]}
        found = _look_up_everywhere(direct, args.host)
        if any(gateway.get(kind) for gateway in found for kind in _LOOKUP_FIELDS):
            print_result(args, {"gateways": found}, _describe_id(found, unwrapped(args.host)))
            return report_failed_gateways("explain", found)
        if is_unknown and not steps & {"deleted", "domain"} and not is_request:
            apps = ApiClient(responsive[0]).app_hostnames()
            known = [name for _, names in apps for name in names if "*" not in name]
            suggested_host = nearest_hostname(host, known)
        if is_unknown and "deleted" not in steps and is_id:
            raise _not_found(args.host, found, suggested_host)
    problems = _problems(responsive, responses)
    sections: list[Iterable[str]] = [
        chain([""] if number else [], _text(item))
        for number, item in enumerate(sort_by_serving_cluster(responses))
    ]
    listeners = []
    if responses and all(response["reason"] == "unknown_host" for response in responses):
        listeners = _listeners_serving(ApiClient(responsive[0]), host)
    if listeners:
        hint = f"add --listener with a named listener that serves it: {', '.join(listeners)}"
        sections.append(with_label("  hint       ", hint))
    elif suggested_host is not None:
        sections.append([f"did you mean {suggested_host}?"])
    is_failing = any(problem["id"] in ("app_down", "app_failing") for problem in problems)
    if is_failing and not any(response["verdict"]["status"] for response in responses):
        # The route alone would suggest that all is well.
        sections.insert(0, chain(problem_lines(problems), [""]))
    elif problems:
        sections.append(chain([""], problem_lines(problems)))
    failures = []
    if responses and (app_id := responses[0]["app_id"]):
        # The route may be fine now, or the app itself may have returned the error.
        with suppress(CommandError):
            failures = traffic.failed_requests(ApiClient(direct), app=app_id)
    sections.append(traffic.failed_requests_table(failures))
    result = {"gateways": results, "problems": problems, "failed_requests": failures}
    print_result(args, result, chain(*sections))
    return report_failed_gateways("explain", results)


def _listeners_serving(api: ApiClient, host: str) -> list[str]:
    """Return the named listeners that have an app for this host, if the token may list apps."""
    hostname = host.partition(":")[0].lower().removesuffix(".")
    listeners = set()
    with suppress(CommandError):
        for page in api.pages("/api/v3/apps"):
            for app in page["apps"]:
                if app["listener"] and any(
                    fnmatchcase(hostname, pattern) for pattern in app["served"]
                ):
                    listeners.add(app["listener"])
    return sorted(listeners)


def _problems(
    gateways: Sequence[ApiEndpoint], responses: Sequence[RouteExplanation]
) -> list[ListedProblem]:
    """Return the open problems that relate to the results, including those of other clusters."""
    if not responses:
        return []
    subjects = {
        *(("app", item["app_id"]) for item in responses),
        *(("domain", item["hostname"]) for item in responses),
        *(("cluster", item["owner"]) for item in responses),
        *(("cluster", attempt["cluster"]) for item in responses for attempt in item["attempts"]),
    }
    problems = ApiClient(gateways[0]).get("/api/v3/problems")["problems"]
    return [
        problem
        for problem in problems
        if problem["resolved_at"] is None
        and (problem["subject"]["kind"], problem["subject"]["name"]) in subjects
        # Less severe cluster problems affect only individual hosts, which are already listed.
        and (problem["subject"]["kind"] != "cluster" or problem["severity"] == "critical")
    ]


def _look_up_everywhere(direct: ApiEndpoint, text: str) -> list[dict[str, Any]]:
    """Ask every gateway about an ID, because only the one that served a request knows it."""
    if len(text) > MAX_PASTED:
        return []
    gateways, _ = installation.all_endpoints(direct, every_gateway=True)
    return query_gateways(gateways, lambda gateway: _look_up(gateway, unwrapped(text)))


def _not_found(
    text: str, results: Sequence[Mapping[str, Any]], suggested_host: str | None
) -> CommandError:
    has_unreachable = any("error" in gateway for gateway in results)
    where = " on the gateways that responded" if has_unreachable else ""
    message = (
        f"{text.strip()} was not found{where}: it is not an app, host, cluster, gateway or recent "
        "request"
    )
    if suggested_host is not None:
        return CommandError(f"{message}; did you mean {suggested_host}?")
    note = next(filter(None, (gateway.get("note") for gateway in results)), None)
    return CommandError(f"{message}. {note}" if note else message)


def nearest_hostname(host: str, names: Sequence[str]) -> str | None:
    """Return the most similar known hostname, or None.

    If both have the same domain, only their labels are compared.
    """
    label, _, domain = host.partition(":")[0].lower().partition(".")
    labels = {
        name.partition(".")[0]: name for name in names if domain in ("", name.partition(".")[2])
    }
    if labels:
        closest = nearest(label, labels)
        return None if closest is None else labels[closest]
    return nearest(f"{label}.{domain}", names)


def _query_gateways(
    gateways: Sequence[ApiEndpoint], params: Mapping[str, str]
) -> list[dict[str, Any]]:
    return query_gateways(
        gateways, lambda gateway: ApiClient(gateway).get("/api/v3/explain", query=params)
    )


def sort_by_serving_cluster(results: Sequence[RouteExplanation]) -> list[RouteExplanation]:
    """Sort the explanations so that the one of the cluster whose host gets the request is first."""
    cluster = results[0]["verdict"]["cluster"] if results else None
    return sorted(results, key=lambda gateway: gateway["cluster"] != cluster)


def _gateway_name(result: RouteExplanation | Lookup) -> str:
    """Name the gateway that sent a result, as far as the token may know it."""
    name = result["gateway"] or "a gateway"
    return f"{name} of cluster {result['cluster']}" if result["cluster"] else name


def _text(explanation: RouteExplanation) -> Iterator[str]:
    yield f"{_gateway_name(explanation)}: {_outcome_text(explanation)}"
    verdict = explanation["verdict"]
    # A refusal and a condition are in the heading, and in their steps.
    if explanation["attempts"] and verdict["state"] not in ("ok", "depends"):
        yield from with_label("  result     ", verdict["message"])
    for step in explanation["steps"]:
        yield from with_label(f"  {step['step']:<10} ", step["result"])
    if explanation["app_id"] is not None:
        yield f"  app        {explanation['app_id']}{_app_details(explanation)}"
    for number, attempt in enumerate(explanation["attempts"]):
        word = "first" if not number else "then"
        circuit_note = ", circuit open after repeated failures" if attempt["circuit_open"] else ""
        deployment = f", deployment {attempt['deployment']}" if attempt.get("deployment") else ""
        yield f"  {word:<10} {attempt['role']}: {attempt['cluster']}{deployment}{circuit_note}"
        if attempt["hosts"]:
            rows = [("HOST", "ADDRESS", "WEIGHT", "IN FLIGHT", "")]
            rows += [
                (
                    host["host_id"],
                    host["address"] or "-",
                    str(host["weight"]),
                    str(host["outstanding"]),
                    _host_warning(host),
                )
                for host in attempt["hosts"]
            ]
            yield from (f"             {line}" for line in table(rows, width() - 13))
            if (more := (attempt["hosts_total"] or 0) - len(attempt["hosts"])) > 0:
                yield f"             ... and {more} more"
    for host in explanation["unrouted"]:
        yield f"  skipped    {host['host_id']} is {host['condition']}: {host['reason']}"
    if cors := explanation["cors"]:
        permission = "may" if cors["allowed"] else "may not"
        yield f"  cors       origin {cors['origin']} {permission} read the response"


def _host_warning(host: ExplainedHost) -> str:
    if fault := host.get("error"):
        return fault
    return "suspect" if host["suspect"] else "failing" if host.get("failing") else ""


def _outcome_text(explanation: RouteExplanation) -> str:
    if (verdict := explanation["verdict"])["reason"]:
        failure = f"{verdict['status']} {verdict['reason']}"
        is_waiting = verdict["state"] == "depends"
        return f"waits for a host to return, and otherwise {failure}" if is_waiting else failure
    match explanation["outcome"]:
        case "served":
            return "served by a local host"
        case "forwarded" if explanation["attempts"][0]["role"] == "sibling":
            return "forwarded to another gateway in this cluster that has a tunnel to a host"
        case "forwarded":
            return f"forwarded to {explanation['attempts'][0]['cluster']}"
        case "depends":
            return f"depends on {', and on '.join(explanation['depends_on'])}"
        case "wakes":
            return "wakes the app, and waits for it"
        case "preflight":
            return "204 response to a CORS preflight"
        case "api":
            return "answered by the gateway's own API"
    return f"{explanation['status']} response from the app's rules"


def _app_details(explanation: RouteExplanation) -> str:
    facts = []
    if explanation["registered"] is not None:
        facts.append("registered" if explanation["registered"] else "not registered")
    if explanation["owner"] is not None:
        facts.append(f"owned by {explanation['owner']}")
    return f" ({', '.join(facts)})" if facts else ""


def _look_up(gateway: ApiEndpoint, text: str) -> Lookup:
    """Return what a gateway knows about an ID."""
    api = ApiClient(gateway)
    if api.is_tenant():
        found = api.get("/api/v3/requests", query={"id": text})
        return Lookup(
            gateway=None,
            cluster=None,
            host=None,
            listed=None,
            itself=None,
            requests=found["requests"],
            note=found["note"],
            problems=[],
        )
    status = api.get("/api/v3/status")
    identity = status["gateway"]
    host = api.request("GET", f"/api/v3/hosts/{segment(text)}")
    query = {"id": text, "gateway": f"{identity['cluster']}/{identity['id']}"}
    requests = api.get("/api/v3/requests", query=query)
    problems = api.get("/api/v3/problems")["problems"]
    clusters = status.get("peers", {}).get("clusters", [])
    return {
        "gateway": identity["id"],
        "cluster": identity["cluster"],
        "host": host.body if host.status == 200 else None,
        "requests": requests["requests"],
        "note": requests["note"],
        "listed": next((cluster for cluster in clusters if cluster["id"] == text), None),
        "itself": status["readiness"] if text in (identity["id"], identity["cluster"]) else None,
        "problems": [item for item in problems if _is_about(item, text)],
    }


def _is_about(problem: ListedProblem, text: str) -> bool:
    subject = problem["subject"]
    # Gateway names have the form CLUSTER/ID.
    named = subject["kind"] in _SUBJECTS and text in subject["name"].split("/")
    return named and problem["resolved_at"] is None


def _describe_id(results: Sequence[Mapping[str, Any]], text: str) -> Iterator[str]:
    """Yield the output lines for a known ID, starting with any problems."""
    responses = [cast(Lookup, gateway) for gateway in results if "error" not in gateway]
    if responses and responses[0]["problems"]:  # each gateway lists the problems of all
        yield from problem_lines(responses[0]["problems"])
    # List the entry gateway before the gateways that it forwarded the request to.
    requests = [(gateway, request) for gateway in responses for request in gateway["requests"]]
    requests.sort(key=lambda item: item[1]["from_cluster"] is not None)
    for gateway, request in requests:
        yield from _request(_gateway_name(gateway), request)
    for _, request in requests[:1]:
        scheme = "http://" if request["reason"] == "https_required" else ""
        url = f"{scheme}{request['hostname']}{request['path']}"
        method = request["method"]
        yield shell(t"See what happens now: smartgw explain {url} --method {method}")
        if request.get("route"):
            yield "Add its query and headers, such as cookies, which are not recorded."
    listed = next((gateway["listed"] for gateway in responses if gateway["listed"]), None)
    if listed is not None:
        yield f"cluster {text} is {listed['state']}"
        yield from with_label("  gateways   ", ", ".join(listed["gateways"]))
    for gateway in responses:
        name = _gateway_name(gateway)
        if ready := gateway["itself"]:
            missing = "; ".join(ready["missing"])
            yield f"{name} is {'ready' if ready['ready'] else f'not ready: {missing}'}"
        if host := gateway["host"]:
            yield f"{name}: host {text} is {host['condition']}: {host['reason']}"
            yield from hosts_table([host], 1)


def _request(name: str, request: RecentRequest) -> Iterator[str]:
    yield f"{name}: {request['status'] or 'no response'} {request['reason']}"
    url = f"{request['hostname']}{request['path']}"
    yield from with_label("  why        ", request["message"])
    yield from with_label("  request    ", f"{request['method']} {url} from {request['client_ip']}")
    if request["caller"]:
        yield from with_label("  caller     ", request["caller"])
    yield f"  when       {request['time']}, took {request['duration_seconds']} s"
    details = [
        *([f"app {request['app_id']}"] if request["app_id"] else []),
        *(f"{name} {value}" for name in ("route", "upstream") if (value := request.get(name))),
        *([f"host {request['host_id']}"] if request["host_id"] else []),
        *([f"forwarded by {request['from_cluster']}"] if request["from_cluster"] else []),
        *([f"answered by {request['cluster']}"] if request["cluster"] else []),
        pluralize(request["attempts"], "attempt"),
    ]
    yield from with_label("  routing    ", ", ".join(details))


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("host", metavar="URL|ID", help="URL, hostname or ID to explain"),
        argument("--method", default="GET", help="HTTP method (default: GET)"),
        argument("--client", metavar="IP", help="client IP address (default: your own)"),
        argument("--path", help="path and query string (default: from the URL)"),
        argument(
            "--origin", help="Origin header; with --method OPTIONS, simulates a CORS preflight"
        ),
        argument(
            "--header",
            metavar="'NAME: VALUE'",
            help="additional request header, such as Cookie",
        ),
        argument("--key", type=key_id, help="name or ID of the caller's API key"),
        argument("--listener", metavar="NAME", help="named listener that receives the request"),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
