"""`smartgw explain`: shows how a gateway would route a request, or looks up an ID (17.9)."""

import argparse
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any
from urllib.parse import quote, urlencode

from smartgw.cli import installation
from smartgw.cli.client import (
    GATEWAY,
    WHERE,
    ApiClient,
    ApiEndpoint,
    ask_each,
    endpoints,
    name_silent,
    segment,
)
from smartgw.cli.errors import CommandError
from smartgw.cli.output import beside, plural, print_result, table, width
from smartgw.cli.parser import Command, argument, key_id
from smartgw.cli.suggest import nearest
from smartgw.cli.tables import hosts_table, problems_list

EXAMPLES = f"""\
Accepts a URL, a hostname, or the ID of an app, host, cluster, gateway or request (error pages show
the request ID). No request is sent to the app, and nothing counts against limits or budgets. One
gateway in each cluster is queried.

{WHERE}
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
_MAX_ID = 64
_KNOWN_BY = ("host", "requests", "listed", "itself", "problems")
_SUBJECTS = ("cluster", "gateway", "host")
_MORE = ("client", "origin", "header", "key")
_NO_HOSTNAME = ("unknown_host", "bad_hostname")
_ID = re.compile(r"[\w:-]+")
"""Matches IDs. Hostnames other than local ones contain a dot, so they don't match."""
_URL = re.compile(
    r"(?:(?:(?P<scheme>[A-Za-z][\w+.-]*):)?//)?(?P<authority>[^/\\?#]*)(?P<path>[^#]*)(?:#.*)?",
    re.DOTALL,
)


def run(args: argparse.Namespace) -> int:
    host, path = requested(args.host)
    asked = {"host": host, "method": args.method, "path": args.path or path}
    asked |= {name: getattr(args, name) for name in _MORE if getattr(args, name)}
    direct = endpoints(args)
    gateways, missing = installation.everywhere(direct)
    installation.warn_of_missing("explain", missing)
    found = _explained(gateways, asked)
    told = [gateway for gateway in found if "error" not in gateway]
    meant = None
    if told and all(each["reason"] in _NO_HOSTNAME for each in told):
        there = gateways[found.index(told[0])]
        apps = dict(ApiClient(there).app_hostnames())
        if served := apps.get(host):
            found = _explained(gateways, asked | {"host": served[0]})
        else:
            meant = nearest_hostname(host, [name for names in apps.values() for name in names])
            code = _explain_id(direct, args, meant)
            if code is not None:
                return code
    told = [gateway for gateway in found if "error" not in gateway]
    problems = _problems([gateways[found.index(one)] for one in told], told)
    sections: list[Iterable[str]] = [
        chain([""] if number else [], _text(one)) for number, one in enumerate(followed(told))
    ]
    if meant is not None:
        sections.append([f"did you mean {meant}?"])
    if problems:
        sections.append(chain([""], problems_list([problems])))
    print_result(args, {"gateways": found, "problems": problems}, chain(*sections))
    return name_silent("explain", found)


def _problems(
    gateways: Sequence[ApiEndpoint], told: Sequence[Mapping[str, Any]]
) -> list[Mapping[str, Any]]:
    """Return the open problems that relate to the results, including those of other clusters."""
    if not told:
        return []
    concerned = {
        *(("app", one["app_id"]) for one in told),
        *(("domain", one["hostname"]) for one in told),
        *(("cluster", one["owner"]) for one in told),
        *(("cluster", attempt["cluster"]) for one in told for attempt in one["attempts"]),
    }
    found = ApiClient(*gateways).get("/api/v3/problems")["problems"]
    return [
        problem
        for problem in found
        if problem["resolved_at"] is None
        and (problem["subject"]["kind"], problem["subject"]["name"]) in concerned
        # Less severe cluster problems affect only individual hosts, which are already listed.
        and (problem["subject"]["kind"] != "cluster" or problem["severity"] == "critical")
    ]


def _explain_id(
    gateways: Sequence[ApiEndpoint], args: argparse.Namespace, meant: str | None
) -> int | None:
    """Describe the object with this ID. Return the exit code, or None for a hostname.

    Raises:
        CommandError: The ID is unknown. The message suggests a similar hostname, if any.
    """
    text = args.host.strip()
    found = []
    if len(text) <= _MAX_ID:
        # Only the gateway that served a request knows its id.
        everyone, _ = installation.everywhere(gateways, every_gateway=True)
        found = ask_each(everyone, lambda gateway: _look_up(gateway, text))
    if any(gateway.get(kind) for gateway in found for kind in _KNOWN_BY):
        print_result(args, {"gateways": found}, _describe_id(found, text))
        return name_silent("explain", found)
    if not _ID.fullmatch(text):
        return None
    silent = any("error" in gateway for gateway in found)
    raise CommandError(
        f"{text} was not found{' on the gateways that responded' if silent else ''}: it is not an "
        "app, host, cluster, gateway or recently failed "
        f"request{'' if meant is None else f'; did you mean {meant}?'}"
    )


def requested(text: str) -> tuple[str, str]:
    """Split a URL into the host (with port) and the path (with query).

    The scheme is optional, and any username and password are removed. Raises CommandError.
    """
    found = _URL.fullmatch(text.strip())
    assert found is not None
    if found["scheme"] and found["scheme"].lower() not in ("http", "https", "ws", "wss"):
        raise CommandError(
            f"unsupported scheme {found['scheme']}://; use https:// or a plain hostname"
        )
    host = found["authority"].rpartition("@")[2]
    path = found["path"] if found["path"].startswith("/") else f"/{found['path']}"
    # Browsers display non-ASCII characters in the address bar but send them encoded.
    return _ascii_host(host), re.sub("[^!-~]+", lambda shown: quote(shown[0]), path)


def _ascii_host(host: str) -> str:
    host.encode()  # raises a clearer error for invalid Unicode
    if host.isascii():
        return host
    import idna

    name, colon, port = host.partition(":")
    try:
        return idna.encode(name, uts46=True).decode() + colon + port
    except idna.IDNAError as error:
        raise CommandError(f"{name}: is not a valid hostname: {error}") from None


def nearest_hostname(host: str, names: Sequence[str]) -> str | None:
    """Return the most similar known hostname, or None.

    If both have the same domain, only their labels are compared.
    """
    label, _, domain = host.partition(":")[0].lower().partition(".")
    labels = {
        name.partition(".")[0]: name for name in names if domain in ("", name.partition(".")[2])
    }
    if labels:
        found = nearest(label, labels)
        return None if found is None else labels[found]
    return nearest(f"{label}.{domain}", names)


def _explained(gateways: Sequence[ApiEndpoint], asked: Mapping[str, str]) -> list[dict[str, Any]]:
    path = f"/api/v3/explain?{urlencode(asked)}"
    return ask_each(gateways, lambda gateway: ApiClient(gateway).get(path))


def followed(found: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Sort the explanations so that the first one describes what the client would get.

    That explanation comes from the cluster that serves the request, because each gateway knows only
    its own hosts.
    """
    if not found or found[0]["outcome"] != "forwarded":
        return list(found)
    without = {gateway["cluster"] for gateway in found if _has_no_host(gateway)}
    asked = [attempt["cluster"] for attempt in found[0]["attempts"]]
    answering = next((cluster for cluster in asked if cluster not in without), None)
    if answering is None:
        refused = {"outcome": "refused", "status": 503, "reason": "no_upstream"}
        return [{**found[0], **refused}, *found[1:]]
    return sorted(found, key=lambda gateway: gateway["cluster"] != answering)


def _has_no_host(found: Mapping[str, Any]) -> bool:
    local = any(attempt["role"] == "local" for attempt in found["attempts"])
    return not local and (found["outcome"] == "forwarded" or found["reason"] == "no_upstream")


def _text(found: Mapping[str, Any]) -> Iterator[str]:
    yield f"{found['gateway']} of cluster {found['cluster']}: {_verdict(found)}"
    for step in found["steps"]:
        yield from beside(f"  {step['step']:<10} ", step["result"])
    if found["app_id"] is not None:
        yield f"  app        {found['app_id']}{_about(found)}"
    for number, attempt in enumerate(found["attempts"]):
        word = "first" if not number else "then"
        aside = ", circuit open after repeated failures" if attempt["circuit_open"] else ""
        deployment = f", deployment {attempt['deployment']}" if attempt.get("deployment") else ""
        yield f"  {word:<10} {attempt['role']}: {attempt['cluster']}{deployment}{aside}"
        if attempt["hosts"]:
            rows = [("HOST", "ADDRESS", "WEIGHT", "IN FLIGHT", "")]
            rows += [
                (
                    host["host_id"],
                    host["address"],
                    str(host["weight"]),
                    str(host["outstanding"]),
                    _trouble(host),
                )
                for host in attempt["hosts"]
            ]
            yield from (f"             {line}" for line in table(rows, width() - 13))
            if (more := attempt["hosts_total"] - len(attempt["hosts"])) > 0:
                yield f"             ... and {more} more"
    for host in found["unrouted"]:
        yield f"  skipped    {host['host_id']} is {host['state']}: {host['reason']}"
    if cors := found["cors"]:
        may = "may" if cors["allowed"] else "may not"
        yield f"  cors       origin {cors['origin']} {may} read the response"


def _trouble(host: Mapping[str, Any]) -> str:
    if fault := host.get("error"):
        return str(fault)
    return "suspect" if host["suspect"] else "failing" if host.get("failing") else ""


def _verdict(found: Mapping[str, Any]) -> str:
    match found["outcome"]:
        case "served":
            return "served by a local host"
        case "forwarded":
            return f"forwarded to {found['attempts'][0]['cluster']}"
        case "preflight":
            return "204 response to a CORS preflight"
        case "api":
            return "answered by the gateway's own API"
    return f"{found['status']} {found['reason']}"


def _about(found: Mapping[str, Any]) -> str:
    facts = []
    if found["registered"] is not None:
        facts.append("registered" if found["registered"] else "not registered, but announced")
    if found["owner"] is not None:
        facts.append(f"owned by {found['owner']}")
    return f" ({', '.join(facts)})" if facts else ""


def _look_up(gateway: ApiEndpoint, text: str) -> dict[str, Any]:
    """Return what a gateway knows about an ID."""
    api = ApiClient(gateway)
    status = api.get("/api/v3/status")
    own = status["gateway"]
    host = api.request("GET", f"/api/v3/hosts/{segment(text)}")
    requests = api.get(f"/api/v3/requests?{urlencode({'id': text})}")
    problems = api.get("/api/v3/problems")["problems"]
    clusters = status.get("peers", {}).get("clusters", [])
    return {
        "gateway": own["id"],
        "cluster": own["cluster"],
        "host": host.body if host.status == 200 else None,
        "requests": requests["requests"],
        "listed": next((cluster for cluster in clusters if cluster["id"] == text), None),
        "itself": status["readiness"] if text in (own["id"], own["cluster"]) else None,
        "problems": [one for one in problems if _is_about(one, text)],
    }


def _is_about(problem: Mapping[str, Any], text: str) -> bool:
    subject = problem["subject"]
    # Gateway names have the form CLUSTER/ID.
    named = subject["kind"] in _SUBJECTS and text in subject["name"].split("/")
    return named and problem["resolved_at"] is None


def _describe_id(found: Sequence[Mapping[str, Any]], text: str) -> Iterator[str]:
    """Yield the output lines for a known ID, starting with any problems."""
    told = [gateway for gateway in found if "error" not in gateway]
    if any(gateway["problems"] for gateway in told):
        yield from problems_list(gateway["problems"] for gateway in told)
    # List the entry gateway before the gateways that it forwarded the request to.
    seen = [(gateway, request) for gateway in told for request in gateway["requests"]]
    seen.sort(key=lambda one: one[1]["from_cluster"] is not None)
    for gateway, request in seen:
        yield from _request(f"{gateway['gateway']} of cluster {gateway['cluster']}", request)
    for _, request in seen[:1]:
        url = f"{request['hostname']}{request['path']}"
        yield f"See what happens now: smartgw explain {url} --method {request['method']}"
    listed = next((gateway["listed"] for gateway in told if gateway["listed"]), None)
    if listed is not None:
        yield f"cluster {text} is {listed['state']}"
        yield from beside("  gateways   ", ", ".join(listed["gateways"]))
    for gateway in told:
        name = f"{gateway['gateway']} of cluster {gateway['cluster']}"
        if ready := gateway["itself"]:
            missing = "; ".join(ready["missing"])
            yield f"{name} is {'ready' if ready['ready'] else f'not ready: {missing}'}"
        if host := gateway["host"]:
            yield f"{name}: host {text} is {host['state']}: {host['reason']}"
            yield from hosts_table([host], 1)


def _request(name: str, request: Mapping[str, Any]) -> Iterator[str]:
    yield f"{name}: {request['status'] or 'no response'} {request['reason']}"
    url = f"{request['hostname']}{request['path']}"
    yield from beside("  why        ", request["message"])
    yield from beside("  request    ", f"{request['method']} {url} from {request['client_ip']}")
    yield f"  when       {request['time']}, took {request['duration_seconds']} s"
    ways = [
        *([f"app {request['app_id']}"] if request["app_id"] else []),
        *([f"host {request['host_id']}"] if request["host_id"] else []),
        *([f"forwarded by {request['from_cluster']}"] if request["from_cluster"] else []),
        *([f"answered by {request['cluster']}"] if request["cluster"] else []),
        plural(request["attempts"], "attempts"),
    ]
    yield from beside("  routing    ", ", ".join(ways))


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
        argument("--key", metavar="ID", type=key_id, help="ID of the caller's API key"),
        *GATEWAY,
    ),
    run=run,
)
