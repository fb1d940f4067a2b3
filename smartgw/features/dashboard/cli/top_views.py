"""Builds the rows of each `smartgw top` view from gateway responses (contract 17.22)."""

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from smartgw.cli.client import ApiClient, ApiEndpoint, query_gateways
from smartgw.cli.errors import CommandError
from smartgw.cli.installation import CLUSTER_COLUMNS, cluster_rows, merge
from smartgw.cli.output import duration, sanitize
from smartgw.cli.tables import active_problems

MAX_VIEW_ROWS = 1000
"""Maximum rows per list, which is the API's largest page size."""
_SEVERITY_SYMBOLS: Final = {"critical": "✕", "warning": "▲", "info": "●"}

GatewayResponses = Mapping[str, Any]
"""The responses of one gateway, by path."""


class DurationCell(float):
    """A number of seconds that is displayed as a duration."""

    def __str__(self) -> str:
        return duration(self)


@dataclass(frozen=True, slots=True)
class ViewRow:
    """One row of a view.

    Attributes:
        needs_attention: whether the row indicates a problem. Such rows are listed first.
        text: details that do not fit in the cells.
        detail_command: the arguments of the command that shows the row's details.
        change: a command that the user can copy to change the resource.
    """

    key: str
    needs_attention: bool
    cells: tuple[str | DurationCell, ...]
    text: str
    detail_command: tuple[str, ...] = ()
    change: str = ""


@dataclass(frozen=True, slots=True)
class View:
    """A view definition. `path` is fetched in addition to the status and the problems."""

    title: str
    headers: tuple[str, ...]
    path: str
    rows: Callable[[Sequence[GatewayResponses]], Iterable[ViewRow]]


@dataclass(frozen=True, slots=True)
class ViewData:
    """The data displayed by a view.

    Attributes:
        state: a short summary of all current problems.
        requests: the number of requests served since the gateways started.
        missing: the reason why some or all rows are missing.
    """

    rows: Sequence[ViewRow]
    state: str
    requests: int
    missing: str


def load(view: View, gateways: Sequence[ApiEndpoint]) -> ViewData:
    """Query all gateways for a view, and report those that do not respond."""

    def fetch(gateway: ApiEndpoint) -> dict[str, Any]:
        found = {
            "status": ApiClient(gateway).get("/api/v3/status"),
            "problems": ApiClient(gateway).get("/api/v3/problems")["problems"],
        }
        if view.path:
            try:
                found[view.path] = ApiClient(gateway).get(f"/api/v3/{view.path}")
            except CommandError as error:
                # Only this part is unavailable, so keep the rest.
                found["refused"] = str(error)
        return found

    found = query_gateways(gateways, fetch)
    responses = [entry for entry in found if "error" not in entry]
    rows: dict[str, ViewRow] = {}
    for row in view.rows(responses):
        # Gateways may disagree about a resource. Prefer the row that shows a problem.
        if row.key not in rows or (row.needs_attention and not rows[row.key].needs_attention):
            rows[row.key] = row
    # Drop the advice after the semicolon, because only one line is available.
    explanation = [str(entry["error"]).partition("; ")[0] for entry in found if "error" in entry]
    explanation += [entry["refused"] for entry in responses if "refused" in entry and not rows]
    if any(_has_more_pages(entry[view.path]) for entry in _responses_with(responses, view.path)):
        explanation.append(
            f"showing only the first {MAX_VIEW_ROWS:,}; run smartgw {view.title.lower()} to list "
            "all"
        )
    return ViewData(
        [*rows.values()],
        _state(responses),
        sum(entry["status"].get("traffic", {}).get("requests", 0) for entry in responses),
        "; ".join(dict.fromkeys(map(sanitize, explanation))),
    )


def filter_and_sort(rows: Iterable[ViewRow], words: str, column: int | None) -> list[ViewRow]:
    """Filter rows by search words, and sort them by a column or with problems first."""
    search_words = words.casefold().split()
    texts = ((row, " ".join((*map(str, row.cells), row.text)).casefold()) for row in rows)
    found = [row for row, text in texts if all(word in text for word in search_words)]
    if column is None:
        return sorted(found, key=lambda row: not row.needs_attention)
    return sorted(found, key=lambda row: _sort_key(row.cells[column]))


def _sort_key(cell: str | DurationCell) -> tuple[float, str]:
    if isinstance(cell, DurationCell):
        return float(cell), ""
    number = cell.partition(" ")[0].replace(",", "")
    return (float(number) if number.isascii() and number.isdigit() else 0.0), cell.casefold()


def _state(responses: Sequence[GatewayResponses]) -> str:
    if not responses:
        return "no gateway is responding"
    severities = [
        entry["severity"] for entry in active_problems(entry["problems"] for entry in responses)
    ]
    counts = [
        f"{_SEVERITY_SYMBOLS[severity]} {severities.count(severity)} {severity}"
        for severity in _SEVERITY_SYMBOLS
        if severity in severities
    ]
    return ", ".join(counts) or "nothing is wrong"


def _problems(responses: Sequence[GatewayResponses]) -> Iterator[ViewRow]:
    for entry in active_problems(entry["problems"] for entry in responses):
        subject = entry["subject"]
        yield ViewRow(
            key=f"{entry['id']} {subject['kind']} {subject['name']}",
            needs_attention=entry["severity"] != "info",
            cells=(
                f"{_SEVERITY_SYMBOLS[entry['severity']]} {entry['severity']}",
                DurationCell(entry["duration_seconds"]),
                entry["message"],
            ),
            text=f"{entry['message']} {entry['effect']}\nNext: {entry['next_step']}",
            detail_command=("status",),
        )


def _hosts(responses: Sequence[GatewayResponses]) -> Iterator[ViewRow]:
    for entry in _responses_with(responses, HOSTS.path):
        cluster = entry["status"]["gateway"]["cluster"]
        # With several gateways, direct the command to the gateway that reported the host.
        endpoint_flags = ("--endpoint", entry["endpoint"]) if len(responses) > 1 else ()
        for host in entry[HOSTS.path]["hosts"]:
            host_id, state = host["host_id"], host["state"]
            reason = host["reason"] + (f" ({host['detail']})" if host["detail"] else "")
            verb = "undrain" if state == "drained" else "drain"
            yield ViewRow(
                key=f"{cluster} {host_id}",
                needs_attention=state not in ("healthy", "drained"),
                cells=(host_id, cluster, state, DurationCell(host["since_seconds"]), reason),
                text=f"{host_id} at {host['address']} serves "
                f"{', '.join(host['apps']) or 'no app'}: {state}, {reason}",
                detail_command=("hosts", "show", host_id),
                change=_command(verb, "--host", host_id, *endpoint_flags),
            )


def _apps(responses: Sequence[GatewayResponses]) -> Iterator[ViewRow]:
    pages = [entry[APPS.path] for entry in _responses_with(responses, APPS.path)]
    registered = {app["app_id"]: app for page in pages for app in page["apps"]}
    fallback_state = "-" if any(map(_has_more_pages, pages)) else "not registered"
    served = set()
    for entry in responses:
        cluster = entry["status"]["gateway"]["cluster"]
        for app in entry["status"].get("apps", {}).get("items", ()):
            served.add(app["app_id"])
            known = registered.get(app["app_id"], {"state": fallback_state, "served": ()})
            yield _app(app["app_id"], cluster, app["hosts"], known)
    for app_id in registered.keys() - served:
        yield _app(app_id, "-", {}, registered[app_id])


def _app(app_id: str, cluster: str, hosts: Mapping[str, int], known: Mapping[str, Any]) -> ViewRow:
    healthy = f"{hosts.get('healthy', 0)} of {sum(hosts.values())} healthy"
    state, names = known["state"], ", ".join(known["served"])
    change = {"active": "suspend", "suspended": "resume", "retired": "resume"}.get(state, "set")
    return ViewRow(
        key=f"{cluster} {app_id}",
        needs_attention=bool(hosts) and not hosts.get("healthy"),
        cells=(app_id, cluster, state, healthy, names),
        text=f"{app_id} has {healthy} hosts in {cluster}. {names}",
        detail_command=("explain", app_id) if change == "set" else ("apps", "show", app_id),
        change=_command("apps", change, app_id),
    )


def _clusters(responses: Sequence[GatewayResponses]) -> Iterator[ViewRow]:
    overview = merge(
        [entry["installation"] for entry in _responses_with(responses, "installation")]
    )
    for cells in cluster_rows(overview, active_problems(entry["problems"] for entry in responses)):
        cluster, state, gateways, *_ = cells
        needs_attention = state not in ("active", "alone")
        text = f"{cluster} is {state}; its gateways: {gateways}"
        yield ViewRow(
            key=cluster,
            needs_attention=needs_attention,
            cells=cells,
            text=text,
            detail_command=("explain", cluster),
        )


def _domains(responses: Sequence[GatewayResponses]) -> Iterator[ViewRow]:
    for gateway in _responses_with(responses, DOMAINS.path):
        for entry in gateway[DOMAINS.path]["domains"]:
            needs_attention = entry["mapped"] and not entry["served"]
            state = "served" if entry["served"] else f"{entry['state']}, not served"
            yield ViewRow(
                key=f"{entry['domain']} {entry['app_id']}",
                needs_attention=needs_attention,
                cells=(entry["domain"], entry["app_id"], state, entry["hint"]),
                text=f"{entry['domain']} of {entry['app_id']} is {state}. {entry['hint']}",
                detail_command=("domains", "show", entry["domain"]),
                change=_command(
                    "domains", "check" if needs_attention else "delete", entry["domain"]
                ),
            )


def _certificates(responses: Sequence[GatewayResponses]) -> Iterator[ViewRow]:
    for gateway in _responses_with(responses, CERTIFICATES.path):
        for entry in gateway[CERTIFICATES.path]["certificates"]:
            explanation = ": ".join(filter(None, (entry["reason"], entry["hint"])))
            expires = (entry["not_after"] or "-")[:10]
            yield ViewRow(
                key=entry["name"],
                needs_attention=entry["state"] in ("failing", "missing"),
                cells=(entry["name"], entry["state"], expires, explanation),
                text=f"{entry['name']} is {entry['state']} and expires {expires}. {explanation}",
                detail_command=("certs", "show", entry["name"]),
                change=_command("certs", "renew", entry["name"]),
            )


def _events(responses: Sequence[GatewayResponses]) -> Iterator[ViewRow]:
    events = [
        (event["time"], str(event["number"]), entry["endpoint"], event["text"])
        for entry in _responses_with(responses, EVENTS.path)
        for event in entry[EVENTS.path]["events"]
        if len(responses) == 1 or event["kind"] != "replicated_change"
    ]
    for time, number, endpoint, text in sorted(events, reverse=True)[:MAX_VIEW_ROWS]:
        yield ViewRow(
            f"{endpoint} {number}",
            needs_attention=False,
            cells=(time[:19].replace("T", " "), text),
            text=text,
        )


def _has_more_pages(page: Mapping[str, Any]) -> bool:
    return page.get("next_cursor") is not None


def _responses_with(responses: Sequence[GatewayResponses], path: str) -> list[GatewayResponses]:
    """Return the responses of the gateways that returned `path`."""
    return [entry for entry in responses if path in entry]


def _command(*words: str) -> str:
    return shlex.join(("smartgw", *words))


HOSTS: Final = View(
    "Hosts", ("HOST", "CLUSTER", "STATE", "FOR", "REASON"), f"hosts?limit={MAX_VIEW_ROWS}", _hosts
)
APPS: Final = View(
    "Apps", ("APP", "CLUSTER", "STATE", "HOSTS", "HOSTNAMES"), f"apps?limit={MAX_VIEW_ROWS}", _apps
)
DOMAINS: Final = View(
    "Domains", ("DOMAIN", "APP", "STATE", "WHAT TO DO"), f"domains?limit={MAX_VIEW_ROWS}", _domains
)
CERTIFICATES: Final = View(
    "Certificates", ("NAME", "STATE", "ENDS", "WHAT TO DO"), "certificates", _certificates
)
EVENTS: Final = View("Events", ("TIME (UTC)", "EVENT"), "events", _events)
VIEWS: Final = (
    View("Now", ("SEVERITY", "FOR", "PROBLEM"), "", _problems),
    APPS,
    HOSTS,
    View("Clusters", CLUSTER_COLUMNS, "installation", _clusters),
    DOMAINS,
    CERTIFICATES,
    EVENTS,
)
