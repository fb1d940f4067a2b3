"""Formats the problem lists and host tables that several commands print."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from smartgw.client.output import duration, table, with_label

if TYPE_CHECKING:
    from smartgw.client.api_types import (
        HostDetail,
        ListedHost,
        ListedOutage,
        ListedProblem,
        ProblemReference,
        StatusView,
    )

type Host = "ListedHost | HostDetail"

AVOIDED = "avoided"
MAX_ROWS = 60
MAX_PROBLEMS = 10
"""The number of problems that are shown in full. Further ones show only what is wrong."""
_INDENT = " " * 10


def problem_lines(problems: Iterable[ListedProblem], total: int | None = None) -> Iterable[str]:
    """Yield the output lines for the unresolved problems, each cause with its effects below it.

    Args:
        total: The gateway's count of the problems, if `problems` is its whole list.
    """
    active = [problem for problem in problems if problem["resolved_at"] is None]
    listed = set(map(_key, active))
    ordered = []
    effects: defaultdict[tuple[str, str, str], list[ListedProblem]] = defaultdict(list)
    for problem in active:
        root = problem["grouped_under"]
        if root and _key(root) in listed:
            effects[_key(root)].append(problem)
        else:
            ordered.append(problem)
    counts = Counter(problem["id"] for problem in ordered)
    for position, problem in enumerate(ordered[:MAX_ROWS]):
        message = problem["message"]
        if counts[problem["id"]] > 1 and problem["subject"]["kind"] == "gateway":
            # Name the gateway, because otherwise messages from different gateways would appear to
            # be duplicates.
            message = f"{problem['subject']['name']}: {message}"
        yield from with_label(f"{problem['severity']:<9} ", message)
        if position >= MAX_PROBLEMS:
            yield from with_label(_INDENT, problem["effect"])
            yield from _effect_lines(effects[_key(problem)])
            continue
        since = f"Since {problem['since'][11:16]} UTC, for {duration(problem['duration_seconds'])}."
        suffix = (
            f" It has occurred {problem['occurrences']} times."
            if problem["occurrences"] > 1
            else ""
        )
        yield from with_label(_INDENT, f"{since}{suffix} {problem['effect']}")
        yield from _effect_lines(effects[_key(problem)])
        yield from with_label(_INDENT, f"Next: {problem['next_step']}")
        yield from with_label(_INDENT, f"More: {problem['runbook']}")
    if len(ordered) > MAX_PROBLEMS:
        yield f"There are {total or len(ordered):,} problems. For more next steps, add --json."


def _key(problem: ListedProblem | ProblemReference) -> tuple[str, str, str]:
    return problem["id"], problem["subject"]["kind"], problem["subject"]["name"]


def _effect_lines(effects: Iterable[ListedProblem]) -> Iterable[str]:
    names = defaultdict[str, list[str]](list)
    totals = Counter[str]()
    for problem in effects:
        is_shared = problem["subject"]["kind"] == "apps"
        # Next to a list of read-only apps, the ID alone would read as a contradiction.
        kind = "down or read-only apps" if problem["id"] == "app_down" else problem["id"]
        names[kind].append("other apps" if is_shared else problem["subject"]["name"])
        totals[kind] += problem.get("count", 1)
    if names:
        parts = (f"{kind} ({_first_names(each, totals[kind])})" for kind, each in names.items())
        yield from with_label(_INDENT, f"Includes: {', '.join(parts)}")


def _first_names(names: Sequence[str], total: int) -> str:
    shown = names[:MAX_PROBLEMS]
    more = total - len(shown)
    return ", ".join(shown) + (f" and {more:,} more" if more > 0 else "")


def hosts_table(hosts: Sequence[Host], total: int, max_rows: int | None = None) -> Iterable[str]:
    """Yield the host table. `hosts` may be only the first part of `total` hosts."""
    if not hosts:
        yield "No hosts. To add one, run: smartgw invite host --app APP"
        return
    rows = [("HOST", "STATE", "FOR", "ADDRESS", "APPS", "REASON")]
    for host in sorted(hosts, key=_attention_order)[:max_rows]:
        address = (host["address"] or "-").removeprefix("http://")
        if host.get("pending_address"):
            address += f" -> {host['pending_address']}"
        age = " ".join(duration(host["since_seconds"]).split()[:2])
        rows.append(
            (
                host["host_id"],
                host["condition"],
                "-" if host.get("avoided") else age,  # the age is that of the state `healthy`
                address,
                ", ".join(host["apps"]) or "-",
                _reason(host),
            )
        )
    yield from table(rows)
    if total > len(rows) - 1:
        yield f"... and {total - len(rows) + 1} more (--json shows all)"


def _attention_order(host: Host) -> tuple[bool, bool, str]:
    """Sort unhealthy hosts first, and stopped containers and revoked hosts last."""
    state = host["condition"]
    is_container = "." in host["host_id"]  # AGENT.NAME; the ID of an enrolled host has no dot
    is_over = state == "revoked" or (state == "stopped" and is_container)
    return is_over, state == "healthy", host["host_id"]


def _reason(host: Host) -> str:
    refused = [
        f"{app['app_id']}: {app['reason']}"
        for app in host.get("refused_apps", [])
        if app["reason"] != host["reason"]
    ]
    suffix = f" (and {len(refused) - 2} more)" if len(refused) > 2 else ""
    reason, detail = host["reason"], host.get("detail")
    if detail and detail not in reason:
        reason += f" ({detail})"
    if avoided := host.get("avoided"):
        reason = ", ".join(sorted({item["message"] for item in avoided}))
    pending = [f"new address: {host['pending_reason']}"] if host.get("pending_reason") else []
    wrong = len(host.get("label_problems", ()))
    labels = [f"label problems: {wrong}"] if wrong else []
    outdated = [f"outdated ({host['release']})"] if host.get("outdated") else []
    return "; ".join([reason, *outdated, *pending, *labels, *refused[:2]]) + suffix


def status_cell(status: StatusView) -> str:
    """Return the state of an app or a hostname, followed by its reason if it has one."""
    if status["state"] == "read_only":
        return f"read-only from {', '.join(status['reads_served_by'])} ({status['reason']})"
    word = state_word(status)
    return f"{word} ({status['reason']})" if status["reason"] else word


def state_word(status: StatusView | ListedOutage) -> str:
    """Return a state, or a word such as "paused" if somebody has chosen it."""
    return status["label"].lower() if status.get("chosen") else status["state"]
