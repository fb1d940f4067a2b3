"""Builds the rows of each `smartgw top` view from gateway responses (contract 17.22)."""

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from smartgw.cli.client import ApiClient, ApiEndpoint, ask_each
from smartgw.cli.errors import CommandError
from smartgw.cli.installation import CLUSTER_HEADS, clusters_rows, merge
from smartgw.cli.output import clean, duration
from smartgw.cli.tables import present_problems

MOST = 1000
"""Maximum rows per list, which is the API's largest page size."""
_SIGNS: Final = {"critical": "✕", "warning": "▲", "info": "●"}

Answers = Mapping[str, Any]
"""The responses of one gateway, by path."""


class Lasting(float):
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
    wrong: bool
    cells: tuple[str | Lasting, ...]
    text: str
    more: tuple[str, ...] = ()
    change: str = ""


@dataclass(frozen=True, slots=True)
class View:
    """A view definition. `path` is fetched in addition to the status and the problems."""

    title: str
    heads: tuple[str, ...]
    path: str
    rows: Callable[[Sequence[Answers]], Iterable[ViewRow]]


@dataclass(frozen=True, slots=True)
class Shown:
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


def load(view: View, gateways: Sequence[ApiEndpoint]) -> Shown:
    """Query all gateways for a view, and report those that do not respond."""

    def asked(gateway: ApiEndpoint) -> dict[str, Any]:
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

    found = ask_each(gateways, asked)
    told = [one for one in found if "error" not in one]
    rows: dict[str, ViewRow] = {}
    for row in view.rows(told):
        # Gateways may disagree about a resource. Prefer the row that shows a problem.
        if row.key not in rows or (row.wrong and not rows[row.key].wrong):
            rows[row.key] = row
    # Drop the advice after the semicolon, because only one line is available.
    why = [str(one["error"]).partition("; ")[0] for one in found if "error" in one]
    why += [one["refused"] for one in told if "refused" in one and not rows]
    if any(_is_part(one[view.path]) for one in _with(told, view.path)):
        why.append(f"showing only the first {MOST:,}; run smartgw {view.title.lower()} to list all")
    return Shown(
        [*rows.values()],
        _state(told),
        sum(one["status"].get("traffic", {}).get("requests", 0) for one in told),
        "; ".join(dict.fromkeys(map(clean, why))),
    )


def arranged(rows: Iterable[ViewRow], words: str, column: int | None) -> list[ViewRow]:
    """Filter rows by search words, and sort them by a column or with problems first."""
    sought = words.casefold().split()
    texts = ((row, " ".join((*map(str, row.cells), row.text)).casefold()) for row in rows)
    found = [row for row, text in texts if all(word in text for word in sought)]
    if column is None:
        return sorted(found, key=lambda row: not row.wrong)
    return sorted(found, key=lambda row: _order(row.cells[column]))


def _order(cell: str | Lasting) -> tuple[float, str]:
    if isinstance(cell, Lasting):
        return float(cell), ""
    number = cell.partition(" ")[0].replace(",", "")
    return (float(number) if number.isascii() and number.isdigit() else 0.0), cell.casefold()


def _state(told: Sequence[Answers]) -> str:
    if not told:
        return "no gateway is responding"
    severities = [one["severity"] for one in present_problems(one["problems"] for one in told)]
    counts = [
        f"{_SIGNS[severity]} {severities.count(severity)} {severity}"
        for severity in _SIGNS
        if severity in severities
    ]
    return ", ".join(counts) or "nothing is wrong"


def _problems(told: Sequence[Answers]) -> Iterator[ViewRow]:
    for one in present_problems(one["problems"] for one in told):
        subject = one["subject"]
        yield ViewRow(
            key=f"{one['id']} {subject['kind']} {subject['name']}",
            wrong=one["severity"] != "info",
            cells=(
                f"{_SIGNS[one['severity']]} {one['severity']}",
                Lasting(one["duration_seconds"]),
                one["message"],
            ),
            text=f"{one['message']} {one['effect']}\nNext: {one['next_step']}",
            more=("status",),
        )


def _hosts(told: Sequence[Answers]) -> Iterator[ViewRow]:
    for one in _with(told, HOSTS.path):
        cluster = one["status"]["gateway"]["cluster"]
        # With several gateways, direct the command to the gateway that reported the host.
        there = ("--endpoint", one["endpoint"]) if len(told) > 1 else ()
        for host in one[HOSTS.path]["hosts"]:
            host_id, state = host["host_id"], host["state"]
            reason = host["reason"] + (f" ({host['detail']})" if host["detail"] else "")
            verb = "undrain" if state == "drained" else "drain"
            yield ViewRow(
                key=f"{cluster} {host_id}",
                wrong=state not in ("healthy", "drained"),
                cells=(host_id, cluster, state, Lasting(host["since_seconds"]), reason),
                text=f"{host_id} at {host['address']} serves "
                f"{', '.join(host['apps']) or 'no app'}: {state}, {reason}",
                more=("hosts", "show", host_id),
                change=_command(verb, "--host", host_id, *there),
            )


def _apps(told: Sequence[Answers]) -> Iterator[ViewRow]:
    pages = [one[APPS.path] for one in _with(told, APPS.path)]
    registered = {app["app_id"]: app for page in pages for app in page["apps"]}
    others = "-" if any(map(_is_part, pages)) else "not registered"
    served = set()
    for one in told:
        cluster = one["status"]["gateway"]["cluster"]
        for app in one["status"].get("apps", {}).get("items", ()):
            served.add(app["app_id"])
            known = registered.get(app["app_id"], {"state": others, "served": ()})
            yield _app(app["app_id"], cluster, app["hosts"], known)
    for app_id in registered.keys() - served:
        yield _app(app_id, "-", {}, registered[app_id])


def _app(app_id: str, cluster: str, hosts: Mapping[str, int], known: Mapping[str, Any]) -> ViewRow:
    healthy = f"{hosts.get('healthy', 0)} of {sum(hosts.values())} healthy"
    state, names = known["state"], ", ".join(known["served"])
    change = {"active": "suspend", "suspended": "resume", "retired": "resume"}.get(state, "set")
    return ViewRow(
        key=f"{cluster} {app_id}",
        wrong=bool(hosts) and not hosts.get("healthy"),
        cells=(app_id, cluster, state, healthy, names),
        text=f"{app_id} has {healthy} hosts in {cluster}. {names}",
        more=("explain", app_id) if change == "set" else ("apps", "show", app_id),
        change=_command("apps", change, app_id),
    )


def _clusters(told: Sequence[Answers]) -> Iterator[ViewRow]:
    overview = merge([one["installation"] for one in _with(told, "installation")])
    for cells in clusters_rows(overview, present_problems(one["problems"] for one in told)):
        cluster, state, gateways, *_ = cells
        wrong = state not in ("active", "alone")
        text = f"{cluster} is {state}; its gateways: {gateways}"
        yield ViewRow(key=cluster, wrong=wrong, cells=cells, text=text, more=("explain", cluster))


def _domains(told: Sequence[Answers]) -> Iterator[ViewRow]:
    for gateway in _with(told, DOMAINS.path):
        for one in gateway[DOMAINS.path]["domains"]:
            wrong = one["mapped"] and not one["served"]
            state = "served" if one["served"] else f"{one['state']}, not served"
            yield ViewRow(
                key=f"{one['domain']} {one['app_id']}",
                wrong=wrong,
                cells=(one["domain"], one["app_id"], state, one["hint"]),
                text=f"{one['domain']} of {one['app_id']} is {state}. {one['hint']}",
                more=("domains", "show", one["domain"]),
                change=_command("domains", "check" if wrong else "delete", one["domain"]),
            )


def _certificates(told: Sequence[Answers]) -> Iterator[ViewRow]:
    for gateway in _with(told, CERTIFICATES.path):
        for one in gateway[CERTIFICATES.path]["certificates"]:
            why = ": ".join(filter(None, (one["reason"], one["hint"])))
            ends = (one["not_after"] or "-")[:10]
            yield ViewRow(
                key=one["name"],
                wrong=one["state"] in ("failing", "missing"),
                cells=(one["name"], one["state"], ends, why),
                text=f"{one['name']} is {one['state']} and expires {ends}. {why}",
                more=("certs", "show", one["name"]),
                change=_command("certs", "renew", one["name"]),
            )


def _events(told: Sequence[Answers]) -> Iterator[ViewRow]:
    events = [
        (event["time"], str(event["number"]), one["endpoint"], event["text"])
        for one in _with(told, EVENTS.path)
        for event in one[EVENTS.path]["events"]
        if len(told) == 1 or event["kind"] != "replicated_change"
    ]
    for time, number, endpoint, text in sorted(events, reverse=True)[:MOST]:
        yield ViewRow(
            f"{endpoint} {number}",
            wrong=False,
            cells=(time[:19].replace("T", " "), text),
            text=text,
        )


def _is_part(page: Mapping[str, Any]) -> bool:
    return page.get("next_cursor") is not None


def _with(told: Sequence[Answers], path: str) -> list[Answers]:
    """Return the responses of the gateways that returned `path`."""
    return [one for one in told if path in one]


def _command(*words: str) -> str:
    return shlex.join(("smartgw", *words))


HOSTS: Final = View(
    "Hosts", ("HOST", "CLUSTER", "STATE", "FOR", "REASON"), f"hosts?limit={MOST}", _hosts
)
APPS: Final = View(
    "Apps", ("APP", "CLUSTER", "STATE", "HOSTS", "HOSTNAMES"), f"apps?limit={MOST}", _apps
)
DOMAINS: Final = View(
    "Domains", ("DOMAIN", "APP", "STATE", "WHAT TO DO"), f"domains?limit={MOST}", _domains
)
CERTIFICATES: Final = View(
    "Certificates", ("NAME", "STATE", "ENDS", "WHAT TO DO"), "certificates", _certificates
)
EVENTS: Final = View("Events", ("TIME (UTC)", "EVENT"), "events", _events)
VIEWS: Final = (
    View("Now", ("SEVERITY", "FOR", "PROBLEM"), "", _problems),
    APPS,
    HOSTS,
    View("Clusters", CLUSTER_HEADS, "installation", _clusters),
    DOMAINS,
    CERTIFICATES,
    EVENTS,
)
