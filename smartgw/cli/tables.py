"""Formats the problem lists and host tables that several commands print."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from smartgw.base.telemetry.problem import Severity, same_problems, urgency
from smartgw.cli.output import abbreviate, beside, clean, duration, table, width

MAX_ROWS = 60
MAX_PROBLEMS = 10


def present_problems(told: Iterable[Sequence[Mapping[str, Any]]]) -> list[Mapping[str, Any]]:
    """Merge several gateways' unresolved problems, without duplicates and most urgent first."""
    present = (one for problems in told for one in problems if one["resolved_at"] is None)
    return sorted((same[0] for same in same_problems(present, _identity)), key=_urgency)


def _identity(problem: Mapping[str, Any]) -> tuple[str, str, str, str]:
    subject = problem["subject"]
    return problem["id"], subject["kind"], subject["name"], problem["message"]


def _urgency(problem: Mapping[str, Any]) -> tuple[tuple[int, int, bool], str]:
    severity, kind = Severity(problem["severity"]), problem["subject"]["kind"]
    return urgency(severity, problem.get("requests", 0), kind), problem["since"]


def problems_list(told: Iterable[Sequence[Mapping[str, Any]]]) -> Iterable[str]:
    """Yield the output lines for the problems that the gateways report."""
    ordered = present_problems(told)
    if not ordered:
        yield "Nothing is wrong."
        return
    columns = width()
    counts = Counter(problem["id"] for problem in ordered)
    for problem in ordered[:MAX_PROBLEMS]:
        message = problem["message"]
        if counts[problem["id"]] > 1 and problem["subject"]["kind"] == "gateway":
            # Most messages do not name their gateway and would otherwise appear to be duplicates.
            message = f"{problem['subject']['name']}: {message}"
        yield from beside(f"{problem['severity']:<9} ", clean(message), columns)
        since = f"Since {problem['since'][11:16]} UTC, for {duration(problem['duration_seconds'])}."
        more = (
            f" It has occurred {problem['occurrences']} times."
            if problem["occurrences"] > 1
            else ""
        )
        effect = f"{since}{more} {clean(problem['effect'])}"
        lines = (
            effect,
            *_next(clean(problem["next_step"]), columns),
            f"More: {problem['runbook']}",
        )
        for text in lines:
            yield from beside(" " * 10, text, columns)
    if len(ordered) > MAX_PROBLEMS:
        yield f"... and {len(ordered) - MAX_PROBLEMS} more (--json shows all)"


def _next(text: str, columns: int) -> Sequence[str]:
    """Format the next step, moving a long command to its own line so that it can be copied."""
    before, colon, command = text.rpartition(": ")
    if not colon or len(text) <= columns - 16:
        return (f"Next: {text}",)
    return f"Next: {before}:", f"  {command}"


def hosts_table(hosts: Sequence[Mapping[str, Any]], total: int) -> Iterable[str]:
    """Yield the host table. `hosts` may be only the first part of `total` hosts."""
    if not hosts:
        yield "no hosts have announced themselves"
        return
    # List the hosts that need attention first.
    ordered = sorted(hosts, key=lambda host: (host["state"] == "healthy", host["host_id"]))
    rows = [("HOST", "STATE", "FOR", "ADDRESS", "APPS", "REASON")]
    for host in ordered[:MAX_ROWS]:
        # A tunnel host is never dialed, and its address is really a gateway's address.
        address = "-" if host.get("tunnels") else host["address"].removeprefix("http://")
        if host.get("pending_address"):
            address += f" -> {host['pending_address']}"
        rows.append(
            (
                host["host_id"],
                host["state"],
                " ".join(duration(host["since_seconds"]).split()[:2]),
                address,
                abbreviate(host["apps"], 4) or "-",
                _reason(host),
            )
        )
    yield from table(rows)
    if total > len(rows) - 1:
        yield f"... and {total - len(rows) + 1} more (--json shows all)"


def _reason(host: Mapping[str, Any]) -> str:
    refused = [
        f"{app['app_id']}: {app['reason']}"
        for app in host.get("refused_apps", [])
        if app["reason"] != host["reason"]
    ]
    more = f" (and {len(refused) - 2} more)" if len(refused) > 2 else ""
    why, detail = host["reason"], host.get("detail")
    if detail and detail not in why:
        why += f" ({detail})"
    moving = [f"new address: {host['pending_reason']}"] if host.get("pending_reason") else []
    return "; ".join([why, *moving, *refused[:2]]) + more
