"""Says what gateways know of a host, a cluster, a gateway or a failed request (contract 17.9)."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote, urlencode

from smartgw.cli.client import ApiEndpoint, ask, ask_each, done
from smartgw.cli.output import beside, plural
from smartgw.cli.tables import hosts_table, problems_list

MAX_ID = 64
"""No such id is longer."""
_KNOWN_BY = ("host", "requests", "listed", "itself", "problems")
_SUBJECTS = ("cluster", "gateway", "host")


def look_up(gateways: Sequence[ApiEndpoint], text: str) -> list[dict[str, Any]]:
    """Return what each gateway knows of an id, or the error."""
    return ask_each(gateways, lambda gateway: _look_up(gateway, text))


def is_known(found: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a gateway knows something with this id."""
    return any(gateway.get(kind) for gateway in found for kind in _KNOWN_BY)


def _look_up(gateway: ApiEndpoint, text: str) -> dict[str, Any]:
    status = done(ask(gateway, "GET", "/api/v3/status"))
    own = status["gateway"]
    host = ask(gateway, "GET", f"/api/v3/hosts/{quote(text, safe='')}")
    requests = done(ask(gateway, "GET", f"/api/v3/requests?{urlencode({'id': text})}"))
    problems = done(ask(gateway, "GET", "/api/v3/problems"))["problems"]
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
    # A gateway is named by its cluster and its id.
    named = subject["kind"] in _SUBJECTS and text in subject["name"].split("/")
    return named and problem["resolved_at"] is None


def described(found: Sequence[Mapping[str, Any]], text: str) -> Iterator[str]:
    """Yield the lines about an id that is known. What is wrong with it comes first."""
    told = [gateway for gateway in found if "error" not in gateway]
    if any(gateway["problems"] for gateway in told):
        yield from problems_list(gateway["problems"] for gateway in told)
    # The gateway that the client asked comes before those that it forwarded the request to.
    seen = [(gateway, request) for gateway in told for request in gateway["requests"]]
    seen.sort(key=lambda one: one[1]["sender"] is not None)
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
    yield f"{name}: {request['status'] or 'no answer'} {request['reason']}"
    url = f"{request['hostname']}{request['path']}"
    yield from beside("  why        ", request["message"])
    yield from beside("  request    ", f"{request['method']} {url} of {request['client']}")
    yield f"  when       {request['time']}, it took {request['seconds']} s"
    ways = [
        *([f"app {request['app_id']}"] if request["app_id"] else []),
        *([f"host {request['host_id']}"] if request["host_id"] else []),
        *([f"forwarded by {request['sender']}"] if request["sender"] else []),
        *([f"answered by {request['cluster']}"] if request["cluster"] else []),
        plural(request["attempts"], "attempts"),
    ]
    yield from beside("  way        ", ", ".join(ways))
