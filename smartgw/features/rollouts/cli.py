"""`smartgw rollouts`: shows rollouts, and starts, promotes or aborts one (contract 16.12)."""

import argparse
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from smartgw.cli import progress
from smartgw.cli.client import (
    GATEWAY,
    WHERE,
    ApiClient,
    action,
    connect,
    segment,
)
from smartgw.cli.errors import CommandError
from smartgw.cli.output import beside, duration, listing, plural, print_result, show
from smartgw.cli.parser import Command, argument, between

EXAMPLES = f"""\
Create a rollout with `smartgw apply FILE --rollout canary`. It pauses after each wave, and rolls
back automatically if a gateway rejects the change or too many requests fail.

Actions that change a rollout wait for the gateways to respond, and exit with 1 if the rollout has
failed. Ctrl-C stops waiting but does not stop the rollout.

{WHERE}
examples:
  smartgw rollouts
  smartgw rollouts show r-12 --watch
  smartgw rollouts promote r-12
  smartgw rollouts abort r-12
  smartgw rollouts exclude r-12 eu-1/gw-2
"""

ROLLOUT_OPTIONS: Final = (
    argument(
        "--rollout",
        metavar="STRATEGY",
        choices=("immediate", "staged", "canary"),
        help=(
            "roll the change out in waves: immediate, staged (10%%, 50%%, then all gateways) or "
            "canary (10%% of one gateway's callers, then all gateways)"
        ),
    ),
    argument(
        "--promote-after",
        metavar="SECONDS",
        type=between(0, 2_592_000),
        help=(
            "promote each wave automatically after this delay, once it has served enough "
            "requests, and wait for the rollout to end"
        ),
    ),
    argument(
        "--min-requests",
        metavar="N",
        type=between(1, 10**9),
        help="requests that a wave must serve before it is evaluated or promoted (default: 200)",
    ),
    argument("--no-start", action="store_true", help="create the rollout without starting it"),
)
"""Options for the commands that can create a rollout."""
_PATH: Final = "/api/v3/rollouts"
_ENDED: Final = ("complete", "rolled_back", "stopped")
_FAILED: Final = ("rolling_back", "rolled_back", "stopped")
_POLL_SECONDS: Final = 0.3
_AWAY_SECONDS: Final = 30.0
"""How long to tolerate an unreachable gateway, which may restart during the rollout."""

Shown = Mapping[str, Any]


def run(args: argparse.Namespace) -> int:
    api = connect(args)
    if args.action == "list":
        found = api.get(_PATH)
        return print_result(args, found, _table(found["rollouts"]))
    act = None if args.action == "show" else args.action
    if act == "exclude":
        act = f"remove?gateway={segment(args.gateway)}"
    rollout = _ask(api, args.id, act)
    waits = args.watch or act is not None
    if waits:
        rollout = _follow(api, rollout, to_the_end=args.watch)
    return print_result(
        args,
        rollout,
        _lines(rollout),
        failed=waits and act != "abort" and rollout["state"] in _FAILED,
    )


def requested_rollout(args: argparse.Namespace, written: object = None) -> dict[str, Any]:
    """Return the `rollout` field for a change, if any. Options override the file's settings."""
    has_options = args.no_start or args.min_requests or args.promote_after is not None
    if has_options and not (args.rollout or written):
        options = "--min-requests, --promote-after and --no-start"
        raise CommandError(f"{options} apply only to a rollout; add --rollout canary")
    wanted = {"strategy": written} if isinstance(written, str) else written or {}
    if isinstance(wanted, dict):
        if args.rollout is not None:
            wanted = {**wanted, "strategy": args.rollout, "waves": None}
        if args.promote_after is not None:
            wanted = {**wanted, "promote_after": args.promote_after}
        if args.min_requests is not None:
            wanted = {**wanted, "min_requests": args.min_requests}
    return {"rollout": wanted} if wanted else {}


def begin_rollout(args: argparse.Namespace, applied: Shown, described: Iterable[str]) -> int:
    """Print a change, start its rollout unless it must wait, and return the exit code."""
    api, rollout = connect(args), applied["rollout"]
    if not args.json:
        show((*described, ""))
    if not args.no_start and "start" in rollout["actions"]:
        by_itself = rollout["strategy"]["promote_after"] is not None
        rollout = _ask(api, rollout["id"], "start")
        rollout = _follow(api, rollout, args.wait_timeout, to_the_end=by_itself)
    return print_result(
        args, {**applied, "rollout": rollout}, _lines(rollout), failed=rollout["state"] in _FAILED
    )


def _ask(api: ApiClient, rollout_id: str, act: str | None = None) -> Any:
    path = f"{_PATH}/{segment(rollout_id)}"
    if act is None:
        return api.get(path)
    return api.post(f"{path}/{act}")


def _follow(api: ApiClient, rollout: Shown, most: int | None = None, *, to_the_end: bool) -> Shown:
    """Poll a rollout until it settles or `timeout` seconds pass. Raises CommandError."""
    begun = answered_at = time.monotonic()
    explained_wave = 0
    try:
        while rollout["state"] not in _ENDED and (to_the_end or _is_busy(rollout)):
            # A pipeline has no progress line, and its log should show why it is waiting.
            if (
                rollout["state"] == "paused"
                and rollout["reason"]
                and rollout["wave"] > explained_wave
            ):
                explained_wave = rollout["wave"]
                progress.clear()
                print(f"Rollout {rollout['id']} is waiting: {rollout['reason']}", file=sys.stderr)
            if most is not None and time.monotonic() > begun + most:
                raise CommandError(
                    f"stopped waiting after {most} s, but the rollout is still in progress; see: "
                    f"smartgw rollouts show {rollout['id']}"
                )
            answers = [
                one["status"] for one in rollout["gateways"] if one["status"] != "not_started"
            ]
            progress.show(f"{_title(rollout)}; {answers.count('acked')} of {len(answers)} acked")
            time.sleep(_POLL_SECONDS)
            try:
                rollout, answered_at = _ask(api, rollout["id"]), time.monotonic()
            except CommandError:
                if time.monotonic() > answered_at + _AWAY_SECONDS:
                    raise
    finally:
        progress.clear()
    return rollout


def _is_busy(rollout: Shown) -> bool:
    """Return whether the rollout will advance soon without operator action."""
    answers = {one["status"] for one in rollout["gateways"]}
    goes_on = "pending" in answers or not answers & {"refused", "silent"}
    return rollout["state"] == "rolling_back" or (rollout["state"] == "running" and goes_on)


def _title(rollout: Shown) -> str:
    wave = f", wave {rollout['wave']} of {rollout['waves']}" if rollout["wave"] else ""
    return f"Rollout {rollout['id']}: {rollout['state'].replace('_', ' ')}{wave}"


def _lines(rollout: Shown) -> Iterator[str]:
    """Yield a human-readable summary of a rollout: its state, gateways and next steps."""
    yield _title(rollout)
    strategy, approvers = rollout["strategy"], rollout["approved_by"]
    approvals = f"{len(approvers)} of {strategy['approvals']} {', '.join(approvers)}"
    pause = strategy["promote_after"] if rollout["state"] == "paused" else None
    tried = f"{strategy['min_requests']:,} requests under the new rules"
    facts = {
        "reason": rollout["reason"],
        "changes": _records(rollout, 8),
        "by": ": ".join(filter(None, (rollout["author"], rollout["note"]))),
        "approvals": approvals if approvers or strategy["approvals"] else "",
        "continues": "" if pause is None else f"automatically, after {duration(pause)} and {tried}",
        **{
            f"{side} rules": f"{count['errors']:,} of {count['requests']:,} requests failed"
            for side, count in (rollout["traffic"] or {}).items()
            if count["requests"]
        },
    }
    for name, text in facts.items():
        if text:
            yield from beside(f"  {name:<10} ", text)
    rows = [
        (
            one["gateway"],
            str(one["wave"]),
            f"{one['callers']} %",
            ": ".join(filter(None, (one["status"], one["error"]))),
        )
        for one in rollout["gateways"]
    ]
    yield ""
    hidden = rollout.get("hidden_gateways", 0)
    if rows or not hidden:
        heads = ("GATEWAY", "FROM WAVE", "CALLERS", "STATUS")
        yield from listing(heads, rows, "no gateways remain")
    if hidden:
        yield f"Not listed: {plural(hidden, 'gateways')} operated by the platform."
    steps = [f"smartgw rollouts {act} {rollout['id']}" for act in rollout["actions"]]
    if steps:
        silent = (one["gateway"] for one in rollout["gateways"] if one["status"] == "silent")
        steps += (f"smartgw rollouts exclude {rollout['id']} {name}" for name in silent)
    if steps:
        yield from ("", f"Next: {steps[0]}", *(f"  or: {step}" for step in steps[1:]))
    elif rollout["state"] == "complete":
        yield from ("", f"To undo it: smartgw rollback {rollout['generation']}")


def _records(rollout: Shown, most: int) -> str:
    more = rollout["record_count"] - most
    return ", ".join(rollout["records"][:most]) + (f" and {more} more" if more > 0 else "")


def _table(rollouts: Sequence[Shown]) -> Iterator[str]:
    rows = [
        (
            one["id"],
            one["state"],
            f"{one['wave']} of {one['waves']}",
            one["created_at"][:16].replace("T", " "),
            _records(one, 1),
        )
        for one in rollouts
    ]
    nothing = "no rollouts; to start one, run: smartgw apply FILE --rollout canary"
    return listing(("ROLLOUT", "STATE", "WAVE", "CREATED (UTC)", "CHANGES"), rows, nothing)


_ROLLOUT = (
    argument("id", metavar="ID", help="rollout ID"),
    argument("--watch", action="store_true", help="wait until the rollout ends or stops"),
)

COMMAND = Command(
    epilog=EXAMPLES,
    arguments=GATEWAY,
    run=run,
    actions={
        "list": action("list rollouts, newest first"),
        "show": action("show a rollout's gateways and traffic", *_ROLLOUT),
        "approve": action("approve a rollout that requires approval", *_ROLLOUT),
        "start": action("start a pending rollout", *_ROLLOUT),
        "promote": action("advance a rollout to its next wave", *_ROLLOUT),
        "retry": action("retry a stopped rollout", *_ROLLOUT),
        "abort": action("abort a rollout and restore the previous configuration", *_ROLLOUT),
        "exclude": action(
            "continue a rollout without a gateway that is permanently gone",
            *_ROLLOUT,
            argument("gateway", metavar="CLUSTER/GATEWAY", help="gateway to exclude"),
        ),
    },
)
