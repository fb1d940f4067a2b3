"""`smartgw rollouts`: shows rollouts, and starts, promotes or aborts one."""

import argparse
import json
import sys
import time
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.wording import pluralize
from smartgw.client import progress
from smartgw.client.client import ApiClient, action, connect, segment
from smartgw.client.durations import duration_option
from smartgw.client.errors import CommandError
from smartgw.client.output import duration, listing, print_lines, print_result, with_label
from smartgw.client.parser import Command, argument, int_in_range
from smartgw.client.resource import Columns, item_table
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import (
        AppliedChange,
        RollbackOffer,
        RolloutSummary,
        RolloutTraffic,
        RolloutView,
        VariantTraffic,
    )

EXAMPLES = """\
Create a rollout with `smartgw apply FILE --rollout canary`. It pauses after each wave, and rolls
back automatically if a gateway rejects the change or too many requests fail.

Actions that change a rollout wait for the gateways to respond, and exit with 1 if the rollout has
failed. Ctrl-C stops waiting but does not stop the rollout.

examples:
  smartgw rollouts
  smartgw rollouts show r-12 --watch
  smartgw rollouts promote r-12
  smartgw rollouts abort r-12
  smartgw rollouts export r-12 > edit.json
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
    duration_option(
        "--promote-after",
        "0s",
        "30d",
        help=(
            "promote each wave automatically after this delay, once it has served enough "
            "requests, and wait for the rollout to end"
        ),
    ),
    argument(
        "--min-requests",
        metavar="N",
        type=int_in_range(1, 10**9),
        help="requests that a wave must serve before it is evaluated or promoted (default: 200)",
    ),
    argument("--no-start", action="store_true", help="create the rollout without starting it"),
)
"""Options for the commands that can create a rollout."""
_PATH: Final = "/api/v3/rollouts"
_ROLLOUT_PATH: Final = "/api/v3/rollouts/{rollout_id}"
_ENDED: Final = ("complete", "rolled_back", "stopped")
_FAILED: Final = ("rolling_back", "rolled_back", "stopped")
_POLL_SECONDS: Final = 0.3
_UNREACHABLE_TIMEOUT: Final = 30.0
"""How long to tolerate an unreachable gateway, which may restart during the rollout."""


def run(args: argparse.Namespace) -> int:
    api = connect(args)
    action = None if args.action == "show" else args.action
    if action == "exclude":
        action = f"remove?gateway={segment(args.gateway)}"
    rollout = _rollout_request(api, args.id, action)
    should_wait = args.watch or action is not None
    if should_wait:
        rollout = _wait_for_rollout(api, rollout, until_finished=args.watch)
    return print_result(
        args,
        rollout,
        _lines(rollout),
        failed=should_wait and action != "abort" and rollout["state"] in _FAILED,
    )


def requested_rollout(args: argparse.Namespace, from_file: object = None) -> dict[str, Any]:
    """Return the `rollout` field for a change, if any. Options override the file's settings."""
    has_options = args.no_start or args.min_requests or args.promote_after is not None
    if has_options and not (args.rollout or from_file):
        options = "--min-requests, --promote-after and --no-start"
        raise CommandError(f"{options} apply only to a rollout; add --rollout canary")
    options_json = {"strategy": from_file} if isinstance(from_file, str) else from_file or {}
    if isinstance(options_json, dict):
        if args.rollout is not None:
            options_json = {**options_json, "strategy": args.rollout, "waves": None}
        if args.promote_after is not None:
            options_json = {**options_json, "promote_after": args.promote_after}
        if args.min_requests is not None:
            options_json = {**options_json, "min_requests": args.min_requests}
    return {"rollout": options_json} if options_json else {}


def begin_rollout(
    args: argparse.Namespace,
    applied: AppliedChange,
    rollout: RolloutView,
    change_lines: Iterable[str],
) -> int:
    """Print a change, start its rollout unless it must wait, and return the exit code."""
    api = connect(args)
    if not args.json:
        print_lines((*change_lines, ""))
    if not args.no_start and "start" in rollout["actions"]:
        auto_promote = rollout["strategy"]["promote_after"] is not None
        rollout = _rollout_request(api, rollout["id"], "start")
        rollout = _wait_for_rollout(api, rollout, args.wait_timeout, until_finished=auto_promote)
    return print_result(
        args, {**applied, "rollout": rollout}, _lines(rollout), failed=rollout["state"] in _FAILED
    )


def _rollout_request(api: ApiClient, rollout_id: str, action: str | None = None) -> RolloutView:
    if action is None:
        return api.get(_ROLLOUT_PATH, rollout_id=rollout_id)
    rollout: RolloutView = api.post(f"{_PATH}/{segment(rollout_id)}/{action}")
    return rollout


def _wait_for_rollout(
    api: ApiClient, rollout: RolloutView, timeout: int | None = None, *, until_finished: bool
) -> RolloutView:
    """Poll a rollout until it settles or `timeout` seconds pass. Raises CommandError."""
    started_at = last_response_at = time.monotonic()
    explained_wave = 0
    try:
        while rollout["state"] not in _ENDED and (until_finished or _is_busy(rollout)):
            # In a CI pipeline there is no progress line, so log why the command is waiting.
            if (
                rollout["state"] == "paused"
                and rollout["reason"]
                and rollout["wave"] > explained_wave
            ):
                explained_wave = rollout["wave"]
                progress.clear()
                print(f"Rollout {rollout['id']} is waiting: {rollout['reason']}", file=sys.stderr)
            if timeout is not None and time.monotonic() > started_at + timeout:
                raise CommandError(
                    f"stopped waiting after {timeout} s, but the rollout is still in progress; "
                    f"see: {shell(t'smartgw rollouts show {rollout["id"]}')}"
                )
            answers = [
                gateway["status"]
                for gateway in rollout["gateways"]
                if gateway["status"] != "not_started"
            ]
            progress.show(f"{_title(rollout)}; {answers.count('acked')} of {len(answers)} acked")
            time.sleep(_POLL_SECONDS)
            try:
                rollout, last_response_at = _rollout_request(api, rollout["id"]), time.monotonic()
            except CommandError:
                if time.monotonic() > last_response_at + _UNREACHABLE_TIMEOUT:
                    raise
    finally:
        progress.clear()
    return rollout


def _is_busy(rollout: RolloutView) -> bool:
    """Return whether the rollout will advance soon without operator action."""
    answers = {gateway["status"] for gateway in rollout["gateways"]}
    is_progressing = "pending" in answers or not answers & {"refused", "silent"}
    return rollout["state"] == "rolling_back" or (rollout["state"] == "running" and is_progressing)


def _title(rollout: RolloutView) -> str:
    wave = f", wave {rollout['wave']} of {rollout['waves']}" if rollout["wave"] else ""
    return f"Rollout {rollout['id']}: {rollout['state'].replace('_', ' ')}{wave}"


def _lines(rollout: RolloutView) -> Iterator[str]:
    """Yield a human-readable summary of a rollout: its state, gateways and next steps."""
    yield _title(rollout)
    strategy, approvers = rollout["strategy"], rollout["approved_by"]
    approvals = f"{len(approvers)} of {strategy['approvals']} {', '.join(approvers)}"
    pause = strategy["promote_after"] if rollout["state"] == "paused" else None
    required_traffic = f"{strategy['min_requests']:,} requests under the new rules"
    next_wave = next((wave["reach"] for wave in rollout["plan"] if wave["status"] == "pending"), "")
    facts = {
        "reason": rollout["reason"],
        "changes": _records(rollout, 8),
        "by": ": ".join(filter(None, (rollout["author"], rollout["note"]))),
        "approvals": approvals if approvers or strategy["approvals"] else "",
        "next wave": next_wave if {"start", "promote"} & {*rollout["actions"]} else "",
        "continues": ""
        if pause is None
        else f"automatically, after {duration(pause)} and {required_traffic}",
        **{
            label: f"{count['errors']:,} of {count['requests']:,} requests failed"
            for label, count in _variants(rollout["traffic"]).items()
            if count and count["requests"]
        },
    }
    for name, text in facts.items():
        if text:
            yield from with_label(f"  {name:<10} ", text)
    rows = [
        (
            gateway["gateway"],
            str(gateway["wave"]),
            f"{gateway['callers']}%",
            ": ".join(filter(None, (gateway["status"], gateway["error"]))),
        )
        for gateway in rollout["gateways"]
    ]
    yield ""
    hidden = rollout.get("hidden_gateways", 0)
    if rows or not hidden:
        headings = ("GATEWAY", "FROM WAVE", "CALLERS", "STATUS")
        yield from listing(headings, rows, "no gateways remain")
    if hidden:
        yield f"Not listed: {pluralize(hidden, 'gateway')} operated by the platform."
    steps = [shell(t"smartgw rollouts {action} {rollout['id']}") for action in rollout["actions"]]
    if steps:
        silent = (
            gateway["gateway"] for gateway in rollout["gateways"] if gateway["status"] == "silent"
        )
        steps += (shell(t"smartgw rollouts exclude {rollout['id']} {name}") for name in silent)
    if steps:
        yield from ("", f"Next: {steps[0]}", *(f"  or: {step}" for step in steps[1:]))
    elif rollout["has_edit"]:
        yield from (
            "",
            shell(t"To correct its edit: smartgw rollouts export {rollout['id']} > edit.json"),
        )
    elif rollout["state"] == "complete" and (offer := rollout.get("rollback")):
        yield from ("", _rollback_advice(rollout["generation"], offer))


def _variants(traffic: RolloutTraffic | None) -> dict[str, VariantTraffic | None]:
    if traffic is None:
        return {}
    return {"new rules": traffic["new"], "old rules": traffic["old"], "before": traffic["baseline"]}


def _rollback_advice(generation: int, offer: RollbackOffer) -> str:
    if not offer["possible"]:
        return f"It cannot be rolled back: {offer['reason']}"
    options = " --force" * offer["needs_force"] + " --rollout canary" * offer["needs_rollout"]
    return f"To undo it: smartgw rollback {generation}{options}"


def _export(args: argparse.Namespace) -> int:
    rollout = connect(args).get(_ROLLOUT_PATH, rollout_id=args.id, query={"diff": "true"})
    if "edit" not in rollout:
        raise CommandError(
            f"rollout {rollout['id']} has no edit; only a rollout that failed or was aborted "
            "keeps one, up to 42 KB when compressed"
        )
    print(json.dumps(rollout["edit"], indent=2))
    return 0


def _records(rollout: RolloutSummary, limit: int) -> str:
    more = rollout["record_count"] - limit
    return ", ".join(rollout["records"][:limit]) + (f" and {more} more" if more > 0 else "")


def _list(args: argparse.Namespace) -> int:
    result = connect(args).get(_PATH)
    columns: Columns[RolloutSummary] = {
        "ROLLOUT": "id",
        "STATE": "state",
        "WAVE": lambda rollout: f"{rollout['wave']} of {rollout['waves']}",
        "CREATED (UTC)": lambda rollout: rollout["created_at"][:16].replace("T", " "),
        "CHANGES": lambda rollout: _records(rollout, 1),
    }
    empty = "No rollouts. To create one, run: smartgw apply FILE --rollout canary"
    return print_result(args, result, item_table(columns, result["rollouts"], empty))


_ROLLOUT = (
    argument("id", metavar="ID", help="rollout ID"),
    argument("--watch", action="store_true", help="wait until the rollout ends or stops"),
)

COMMAND = Command(
    epilog=EXAMPLES,
    run=run,
    actions={
        "list": action("list rollouts, newest first", run=_list),
        "show": action("show a rollout's gateways and traffic", *_ROLLOUT),
        "approve": action("approve a rollout that requires approval", *_ROLLOUT),
        "start": action("start a pending rollout", *_ROLLOUT),
        "promote": action("advance a rollout to its next wave", *_ROLLOUT),
        "retry": action("retry a stopped rollout", *_ROLLOUT),
        "abort": action(
            "return to the previous configuration, but restore no removed user or old password",
            *_ROLLOUT,
        ),
        "export": action(
            "print the edit of a failed or aborted rollout, for `smartgw apply`",
            _ROLLOUT[0],
            run=_export,
        ),
        "exclude": action(
            "continue a rollout without a gateway that is permanently gone",
            *_ROLLOUT,
            argument("gateway", metavar="CLUSTER/GATEWAY", help="gateway to exclude"),
        ),
    },
)
