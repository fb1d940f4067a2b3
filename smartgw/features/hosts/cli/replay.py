"""`smartgw replay`: shows the state of the hosts at any point in a recording (contract 1.9)."""

import argparse
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from smartgw.cli.errors import CommandError
from smartgw.cli.output import print_result
from smartgw.cli.parser import Command, argument
from smartgw.cli.suggest import did_you_mean
from smartgw.cli.tables import hosts_table

if TYPE_CHECKING:
    from smartgw_hosts.registry.event_log import Player, RecordedInput
    from smartgw_hosts.registry.records import HostRecord, Ignored


EXAMPLES = """\
A gateway writes a recording when discovery.record_file is set, and rotates it to FILE.1. Each file
can be replayed on its own. By default, the state at the end of the file is shown. TIME is a
timestamp such as 2027-01-31T12:00:00Z, or Unix time in seconds.

examples:
  smartgw replay discovery.jsonl
  smartgw replay discovery.jsonl --at 2027-01-31T12:00:00Z --host shop-1
  smartgw replay discovery.jsonl --history shop-1
"""

MAX_LISTED_HOSTS = 20


def run(args: argparse.Namespace) -> int:
    from smartgw_hosts.registry.event_log import InvalidRecording, Player
    from smartgw_hosts.registry.records import Ignored, Update

    player = Player()
    last: RecordedInput | None = None
    printed = False
    seen: set[str] = set()
    try:
        with args.file.open("rb") as file:
            for entry in _read_until(file, args):
                before = player.pool.record(args.history) if args.history else None
                actions = player.play(entry)
                if args.history:
                    after = player.pool.record(args.history)
                    refused = [a for a in actions if isinstance(a, Ignored)]
                    rejection = next((a for a in refused if a.host_id == args.history), None)
                    if rejection is not None or _changed(before, after):
                        _print_change(entry, before, after, rejection, args)
                        printed = True
                    seen.update(a.record.host_id for a in actions if isinstance(a, Update))
                last = entry
    except OSError as error:
        raise CommandError(
            f"{args.file}: {error.strerror}; specify the path of a recording"
        ) from None
    except InvalidRecording as error:
        raise CommandError(
            f"{args.file}: {error}; use --until LINE to replay the lines before it"
        ) from None
    if last is None:
        problem = (
            "the recording starts after that time"
            if args.at is not None
            else "contains no complete line"
        )
        older = args.file.with_name(f"{args.file.name}.1")
        raise CommandError(f"{args.file}: {problem}" + f"; try {older}" * older.exists())
    if args.history:
        # A recording starts with a snapshot of the hosts known at that time.
        seen.update(record.host_id for record in player.pool.records())
        if not printed and args.history not in seen:
            hosts = sorted(seen)
            more = f" and {len(hosts) - MAX_LISTED_HOSTS} more" * (len(hosts) > MAX_LISTED_HOSTS)
            host_list = f"; hosts: {', '.join(hosts[:MAX_LISTED_HOSTS]) or 'none'}{more}"
            hint = did_you_mean(args.history, hosts)
            raise CommandError(f"no host {args.history} in this recording{hint or host_list}")
        return 0
    return _show(player, last, args)


def _read_until(lines: Iterable[bytes], args: argparse.Namespace) -> "Iterator[RecordedInput]":
    from smartgw_hosts.registry.event_log import read

    for entry in read(lines):
        if args.at is not None and entry.wall > args.at:
            return
        yield entry
        if entry.line == args.until:
            return


def _show(player: "Player", last: "RecordedInput", args: argparse.Namespace) -> int:
    from smartgw.control.api.responses import rfc3339
    from smartgw.features.hosts.api.hosts import host_json

    offset = last.wall - last.now
    hosts = [
        {**host_json(record, last.now, offset), "detail": record.detail}
        for record in player.pool.records()
        if args.host in (None, record.host_id)
    ]
    refused = {str(reason): count for reason, count in player.pool.counters.items() if count}
    result = {"line": last.line, "time": rfc3339(last.wall), "refused": refused, "hosts": hosts}
    lines = [f"after line {last.line}, {rfc3339(last.wall)}: {_describe_input(last)}"]
    if refused:
        counts = ", ".join(f"{reason} {count}" for reason, count in sorted(refused.items()))
        lines.append(f"refused   {counts}")
    lines += ["", *hosts_table([_with_detail(host) for host in hosts], len(hosts))]
    print_result(args, result, lines)
    if args.host is not None and not hosts:
        hint = did_you_mean(args.host, (record.host_id for record in player.pool.records()))
        raise CommandError(f"host {args.host} is not known at that point in the recording{hint}")
    return 0


def _with_detail(host: dict[str, Any]) -> dict[str, Any]:
    detail = f": {host['detail']}" if host["detail"] else ""
    return {**host, "reason": host["reason"] + detail}


def _print_change(
    entry: "RecordedInput",
    before: "HostRecord | None",
    after: "HostRecord | None",
    ignored: "Ignored | None",
    args: argparse.Namespace,
) -> None:
    """Print how an input changed a host, or why the host's message was ignored."""
    from smartgw.control.api.responses import rfc3339

    if ignored is not None:
        step = f"ignored ({ignored.reason}: {ignored.detail})"
    else:
        step = f"{_describe_state(before)} -> {_describe_state(after)}"
    result = {
        "line": entry.line,
        "time": rfc3339(entry.wall),
        "cause": _describe_input(entry),
        "before": None if before is None else str(before.state),
        "after": None if after is None else str(after.state),
        "reason": None if after is None else after.reason,
        "step": step,
    }
    print_result(
        args,
        result,
        [f"{entry.line:>8}  {rfc3339(entry.wall)}  {step}  [{_describe_input(entry)}]"],
    )


def _changed(before: "HostRecord | None", after: "HostRecord | None") -> bool:
    """Return whether a host changed, ignoring the time of its last verification."""
    if before is None or after is None:
        return before is not after
    return replace(before, verified_at=None) != replace(after, verified_at=None)


def _describe_state(record: "HostRecord | None") -> str:
    if record is None:
        return "unknown"
    detail = f": {record.detail}" if record.detail else ""
    moving = f", moving to {record.pending_address}" if record.pending_address else ""
    return f"{record.state} ({record.reason}{detail}) at {record.address}{moving}"


def _describe_input(entry: "RecordedInput") -> str:
    """Describe an input in a few words."""
    values = entry.input[2:]
    match entry.kind:
        case "begin":
            reasons = {"start": "the gateway started", "full": "a new file", "lost": "after a gap"}
            return f"the recording begins, {reasons.get(values[-1], values[-1])}"
        case "message":
            return f"message on {values[1]}"
        case "verdict":
            return f"verdict of challenge {values[0]}: {values[1]}{values[2] and ', ' + values[2]}"
        case "suspect":
            return f"the data plane could not reach {values[0]}"
        case "enroll":
            return f"{len(values[1])} enrollments loaded"
        case "restore":
            return f"{len(values[1])} hosts restored from the snapshot"
        case "tick":
            return "time passed"
        case "bus_lost":
            return "NATS is unavailable"
        case "nats_degraded":
            return "NATS is degraded" if values[0] else "NATS has recovered"
        case "bus_answered":
            return "NATS responded"
        case "stalled":
            return f"the gateway stalled or lost messages for {values[0]:.1f} s"
        case "refused":
            return f"a message was refused: {values[0]}"
    return entry.kind


def _parse_time(text: str) -> float:
    # Require at least nine digits, so that a bare year is not parsed as Unix time.
    if re.fullmatch(r"[0-9]{9,12}(\.[0-9]*)?", text):
        return float(text)
    try:
        found = datetime.fromisoformat(text)
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a valid time; use a timestamp such as 2027-01-31T12:00:00Z"
        ) from None
    return (found if found.tzinfo else found.replace(tzinfo=UTC)).timestamp()


def _parse_line_number(text: str) -> int:
    if not re.fullmatch(r"[1-9][0-9]{0,11}", text):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a valid line number; line numbers start at 1"
        )
    return int(text)


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "file",
            metavar="FILE",
            type=Path,
            help="recording written by a gateway (discovery.record_file)",
        ),
        argument(
            "--at",
            metavar="TIME",
            type=_parse_time,
            help="show the state at this time",
            one_of="moment",
        ),
        argument(
            "--until",
            metavar="LINE",
            type=_parse_line_number,
            help="show the state after this line of the recording",
            one_of="moment",
        ),
        argument("--host", metavar="ID", help="show only this host", one_of="what"),
        argument(
            "--history",
            metavar="ID",
            help="show every state change of this host and its cause",
            one_of="what",
        ),
        argument("--json", action="store_true", help="print JSON in the format of the hosts API"),
    ),
    run=run,
)
