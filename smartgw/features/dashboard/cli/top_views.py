"""Builds the rows of each `smartgw top` view from gateway responses (contract 17.22)."""

import shlex
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from urllib.parse import urlencode

from smartgw.cli.client import ApiClient, ApiEndpoint, query_gateways
from smartgw.cli.errors import CommandError
from smartgw.cli.installation import CLUSTER_COLUMNS, cluster_rows, merge
from smartgw.cli.output import abbreviate, duration, plural, sanitize
from smartgw.cli.tables import active_problems

MAX_VIEW_ROWS = 1000
"""Maximum rows per list, which is the API's largest page size."""
MAX_INSIGHT_ROWS = 200
"""The largest page size of the lists of apps and hosts."""
_MAX_MATCH_LENGTH: Final = 300
_SEVERITY_SYMBOLS: Final = {"critical": "✕", "warning": "▲", "info": "●"}

GatewayResponses = Mapping[str, Any]
"""The responses of one gateway, by path."""


class DurationCell(float):
    """A number of seconds that is displayed as a duration."""

    def __str__(self) -> str:
        return duration(self)


@dataclass(frozen=True, slots=True)
class TrafficCell:
    """A traffic figure, or None if there was no traffic. The largest values are sorted first."""

    value: float | None
    unit: str = ""

    def __str__(self) -> str:
        if self.value is None:
            return "-"
        decimals = 0 if self.value == 0 or self.value >= 100 else 1 if self.value >= 1 else 2
        return f"{self.value:,.{decimals}f}{self.unit}"


Cell = str | DurationCell | TrafficCell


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
    cells: tuple[Cell, ...]
    text: str
    detail_command: tuple[str, ...] = ()
    change: str = ""


@dataclass(frozen=True, slots=True)
class View:
    """A view definition.

    Attributes:
        path: the API path that is fetched in addition to the problems.
        insights: the field with the rows, if `path` is a list that covers all gateways.
    """

    title: str
    headers: tuple[str, ...]
    path: str
    rows: Callable[[Sequence[GatewayResponses]], Iterable[ViewRow]]
    insights: str = ""


@dataclass(frozen=True, slots=True)
class ViewData:
    """The data displayed by a view.

    Attributes:
        state: a short summary of all current problems.
        traffic: a summary of the installation's traffic in the last minute, if it is known.
        missing: the reason why some or all rows are missing.
    """

    rows: Sequence[ViewRow]
    state: str
    traffic: str
    missing: str


def load(view: View, gateways: Sequence[ApiEndpoint], words: str = "") -> ViewData:
    """Query the gateways for a view, and report those that do not respond.

    `words` is the filter. The gateway applies it to lists that are too long to fetch completely.
    """

    def fetch(gateway: ApiEndpoint) -> dict[str, Any]:
        found = {"problems": ApiClient(gateway).get("/api/v3/problems")["problems"]}
        if view.path and not view.insights:
            try:
                found[view.path] = ApiClient(gateway).get(f"/api/v3/{view.path}")
            except CommandError as error:
                # Only this part is unavailable, so keep the rest.
                found["refused"] = str(error)
        return found

    found = query_gateways(gateways, fetch)
    responses = [entry for entry in found if "error" not in entry]
    # Drop the advice after the semicolon, because only one line is available.
    explanation = [str(entry["error"]).partition("; ")[0] for entry in found if "error" in entry]
    traffic = ""
    if responses:
        # Insights cover the whole installation, so one gateway is enough.
        client = ApiClient(gateways[found.index(responses[0])])
        try:
            summary = client.get("/api/v3/insights/summary")
            traffic = _traffic_summary(summary["stats"])
            if not summary["coverage"]["complete"]:
                missing = abbreviate(summary["coverage"]["missing"], 3) or "some gateways"
                explanation.append(f"no traffic data from {missing}")
            if view.insights:
                responses[0][view.path], note = _load_insights(client, view, words)
                explanation += filter(None, [note])
        except CommandError as error:
            responses[0]["refused"] = str(error)
    rows: dict[str, ViewRow] = {}
    for row in view.rows(responses):
        # Gateways may disagree about a resource. Prefer the row that shows a problem.
        if row.key not in rows or (row.needs_attention and not rows[row.key].needs_attention):
            rows[row.key] = row
    explanation += [entry["refused"] for entry in responses if "refused" in entry and not rows]
    pages = [] if view.insights else _responses_with(responses, view.path)
    if any(_has_more_pages(entry[view.path]) for entry in pages):
        explanation.append(
            f"showing only the first {MAX_VIEW_ROWS:,}; run smartgw {view.title.lower()} to list "
            "all"
        )
    return ViewData(
        rows=[*rows.values()],
        state=_state(responses),
        traffic=traffic,
        missing="; ".join(dict.fromkeys(map(sanitize, explanation))),
    )


def _load_insights(client: ApiClient, view: View, words: str) -> tuple[list[Any], str]:
    """Return the busiest rows of a list and those with problems, and a note if there are more."""

    def page(**query: str) -> Any:
        parameters = urlencode({"limit": MAX_INSIGHT_ROWS, **query})
        return client.get(f"/api/v3/{view.path}?{parameters}")

    busiest = page(sort="-rate")
    match = ""
    if busiest["total"] > MAX_INSIGHT_ROWS and words.split():
        match = max(words.split(), key=len)[:_MAX_MATCH_LENGTH]
        busiest = page(sort="-rate", match=match)
    rows = busiest[view.insights]
    if busiest["found"] <= len(rows):
        return rows, ""
    rows += page(match=match)[view.insights]
    return (
        rows,
        f"{busiest['found']:,} {view.insights}; showing problems and the busiest, / finds others",
    )


def _traffic_cells(stats: Mapping[str, Any]) -> tuple[TrafficCell, ...]:
    """Return the cells for `TRAFFIC_COLUMNS`."""
    ratio = stats["error_ratio"]
    return (
        TrafficCell(stats["rate"]),
        TrafficCell(None if ratio is None else 100 * ratio, "%"),
        TrafficCell(stats["p50_ms"], " ms"),
        TrafficCell(stats["p95_ms"], " ms"),
    )


def _traffic_summary(stats: Mapping[str, Any]) -> str:
    if not stats["requests"]:
        return "no requests"
    rate, errors, _, p95 = _traffic_cells(stats)
    return f"{rate} req/s, {errors} errors, p95 {p95}"


def _last_minute(stats: Mapping[str, Any]) -> str:
    return f"Last minute: {plural(stats['requests'], 'requests')}, {stats['failed']:,} failed."


def filter_and_sort(rows: Iterable[ViewRow], words: str, column: int | None) -> list[ViewRow]:
    """Filter rows by search words, and sort them by a column or with problems first."""
    search_words = words.casefold().split()
    texts = ((row, " ".join((*map(str, row.cells), row.text)).casefold()) for row in rows)
    found = [row for row, text in texts if all(word in text for word in search_words)]
    if column is None:
        return sorted(found, key=lambda row: not row.needs_attention)
    return sorted(found, key=lambda row: _sort_key(row.cells[column]))


def _sort_key(cell: Cell) -> tuple[float, str]:
    if isinstance(cell, TrafficCell):
        return (1.0 if cell.value is None else -cell.value), ""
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
        for host in entry[HOSTS.path]:
            host_id = host["host_id"]
            cluster = host["cluster"]
            state = host["state"]
            age = duration(
                max(0.0, time.time() - datetime.fromisoformat(host["since"]).timestamp())
            )
            address = f" at {host['address']}" if host["address"] else ""
            verb = "undrain" if state == "drained" else "drain"
            yield ViewRow(
                key=f"{cluster} {host_id}",
                needs_attention=state not in ("healthy", "drained"),
                cells=(host_id, cluster, state, *_traffic_cells(host["stats"])),
                text=f"{host_id}{address} serves {', '.join(host['apps']) or 'no app'}: {state} "
                f"for {age}, {host['reason']}\n{_last_minute(host['stats'])}",
                detail_command=("hosts", "show", host_id),
                change=_command(verb, "--host", host_id, "--cluster", cluster),
            )


def _apps(responses: Sequence[GatewayResponses]) -> Iterator[ViewRow]:
    for entry in _responses_with(responses, APPS.path):
        yield from map(_app, entry[APPS.path])


def _app(app: Mapping[str, Any]) -> ViewRow:
    app_id = app["app_id"]
    hosts = app["hosts"]
    state = app["state"] or "not registered"
    healthy = f"{hosts['healthy']} of {hosts['total']}"
    change = {"active": "suspend", "suspended": "resume", "retired": "resume"}.get(state, "set")
    is_down = hosts["total"] > 0 and not hosts["healthy"]
    tenant = f" Tenant: {app['tenant']}." if app["tenant"] else ""
    return ViewRow(
        key=app_id,
        needs_attention=is_down or app["problem"] in ("critical", "warning"),
        cells=(app_id, state, healthy, *_traffic_cells(app["stats"])),
        text=f"{app_id} has {healthy} hosts healthy.{tenant} {app['url'] or ''}\n"
        f"{_last_minute(app['stats'])}",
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
    for at, number, endpoint, text in sorted(events, reverse=True)[:MAX_VIEW_ROWS]:
        yield ViewRow(
            f"{endpoint} {number}",
            needs_attention=False,
            cells=(at[:19].replace("T", " "), text),
            text=text,
        )


def _has_more_pages(page: Mapping[str, Any]) -> bool:
    return page.get("next_cursor") is not None


def _responses_with(responses: Sequence[GatewayResponses], path: str) -> list[GatewayResponses]:
    """Return the responses of the gateways that returned `path`."""
    return [entry for entry in responses if path in entry]


def _command(*words: str) -> str:
    return shlex.join(("smartgw", *words))


TRAFFIC_COLUMNS: Final = ("REQ/S", "ERRORS", "P50", "P95")
HOSTS: Final = View(
    "Hosts", ("HOST", "CLUSTER", "STATE", *TRAFFIC_COLUMNS), "insights/hosts", _hosts, "hosts"
)
APPS: Final = View(
    "Apps", ("APP", "STATE", "HEALTHY", *TRAFFIC_COLUMNS), "insights/apps", _apps, "apps"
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
