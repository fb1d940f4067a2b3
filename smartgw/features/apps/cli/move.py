"""`smartgw apps move`: changes the owner of an app."""

import argparse
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from smartgw.client.client import TIMEOUT, ApiClient, Unreachable, action, connect, segment
from smartgw.client.errors import CommandError
from smartgw.client.output import print_result, report
from smartgw.client.parser import argument
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import Move, UnconfirmedGateway

_STEP_SECONDS: Final = 20
"""The longest time that the gateway may wait for other gateways during one request."""
_QUIET_SECONDS: Final = 2.0
"""How long the command waits for a response before it prints a progress message."""
_RETRY_SECONDS: Final = 10.0
"""How long a step is retried while NATS elects its leaders, as it does after a partition."""
_REASONS: Final = {
    "pending": "has not applied the change yet",
    "draining": "is giving running writes a few seconds to finish",
    "silent": "is not reporting",
    "stopped": "is stopped, and would start with the old owner in its saved state",
    "rejected": "rejected the change; see smartgw gateways",
    "starting": "has just started and is still discovering the other gateways",
}
_FORCE_RISK: Final = (
    "A gateway that has not confirmed may still send writes to the old owner, where they can be "
    "acknowledged and then lost. Writes still in flight are aborted."
)


def run(args: argparse.Namespace) -> int:
    if args.abort and (args.hold or args.force):
        args.usage_error("--abort cannot be combined with --hold or --force")
    if not (args.abort or args.unpin) and args.to is None:
        args.usage_error("pass --to CLUSTER or --unpin to move the app, or --abort to cancel")
    api = connect(args).with_timeout(TIMEOUT + _STEP_SECONDS)
    path = f"/api/v3/apps/{segment(args.app)}/move"
    if args.abort:
        move = _with_retries(lambda: api.delete(path, name=args.app))
    else:
        move = _move(api, path, args)
    return print_result(args, move, _summary(args, move))


def _with_retries(step: Callable[[], Move]) -> Move:
    """Repeat a step while the shared state is unavailable. No step can take effect twice."""
    deadline = time.monotonic() + _RETRY_SECONDS
    while True:
        try:
            return step()
        except CommandError as error:
            if error.reason != "state_unavailable" or time.monotonic() >= deadline:
                raise
        time.sleep(1)


def _move(api: ApiClient, path: str, args: argparse.Namespace) -> Move:
    """Repeat the request until the move is held or complete, and show what it is waiting for."""
    body = {"to": args.to, "hold": args.hold, "force": args.force}
    unfinished = shell(
        t"Writes may still be paused. Run the command again to continue, or cancel the move "
        t"with: smartgw apps move {args.app} --abort"
    )
    if args.force:
        report([f"Warning: --force does not wait for every gateway. {_FORCE_RISK}"], sys.stderr)
    # The first response either rejects the move or comes after a long wait for other gateways.
    waiting = threading.Timer(
        _QUIET_SECONDS, report, (["Waiting for the gateways ..."], sys.stderr)
    )
    waiting.start()
    shown = None
    try:
        while (move := _with_retries(lambda: api.post(path, body, name=args.app)))[
            "phase"
        ] == "pausing":
            waiting.cancel()
            body["owner_epoch"] = move["owner_epoch"]
            if move["unconfirmed"] != shown:
                shown = move["unconfirmed"]
                report(_waiting_lines(shown), sys.stderr)
    except KeyboardInterrupt:
        report([unfinished], sys.stderr)
        raise
    except CommandError as error:
        if shown is not None or (isinstance(error, Unreachable) and error.changed):
            raise CommandError(f"{error}\n{unfinished}") from None
        raise
    finally:
        waiting.cancel()
    return move


def _gateway_lines(gateways: Sequence[UnconfirmedGateway]) -> Iterator[str]:
    for row in gateways:
        yield f"  {row['gateway']} {_REASONS.get(row['reason'], row['reason'])}"


def _needs_repair(gateway: UnconfirmedGateway) -> bool:
    """Return whether waiting alone is unlikely to bring this gateway's confirmation."""
    return gateway["reason"] in ("silent", "stopped", "rejected")


def _waiting_lines(gateways: Sequence[UnconfirmedGateway]) -> Iterator[str]:
    yield "Writes are paused. Waiting for these gateways to confirm:"
    yield from _gateway_lines(gateways)
    if any(map(_needs_repair, gateways)):
        yield "The move continues once they confirm. You can also press Ctrl-C and use --abort,"
        yield "unless you have already demoted or promoted a database."
        yield f"If you are sure that they are stopped, run again with --force. {_FORCE_RISK}"


def _pin_note(move: Move) -> str:
    """Describe the pin without a command to paste, because removing it is not a cleanup step."""
    default = move["default_owner"]
    if default in (None, move["owner"]):
        return "It is now pinned, so adding or removing other clusters does not move it."
    target = "any cluster" if default == "any" else f"{default}, its default owner"
    return f"It is now pinned. Removing the pin (--unpin) would move its writes to {target}."


def _summary(args: argparse.Namespace, move: Move) -> Iterator[str]:
    owner = "any cluster" if move["owner"] == "any" else move["owner"] or "this cluster"
    command = shell(t"smartgw apps move {args.app}")
    if move["unconfirmed"]:
        yield "Continued without confirmation from:"
        yield from _gateway_lines(move["unconfirmed"])
    if ended := move["ended_writes"]:
        requests, them = ("1 request", "it") if ended == 1 else (f"{ended} requests", "them")
        yield (
            f"This move ended {requests} that did not finish within 5 seconds. "
            f"The old owner may still be working on {them}."
        )
    match move["phase"]:
        case "unchanged" if args.unpin:
            yield f"{args.app} is not pinned, and is owned by {owner}."
        case "unchanged":
            yield f"{args.app} is already owned by {owner}."
        case "held":
            yield f"Writes to {args.app} are paused, and it is still owned by {owner}."
            if not all(map(_needs_repair, move["unconfirmed"])):
                yield "Writes may still be running. Repeat this step before promoting a database."
            # A gateway that has just failed still looks as if it were about to confirm.
            may_be_down = any(row["reason"] != "draining" for row in move["unconfirmed"])
            force = " --force" if may_be_down else ""
            if args.unpin:
                yield f"To finish the move to {move['moving_to']}, run: {command} --unpin{force}"
            else:
                yield f"To finish the move, run: {command} --to {args.to}{force}"
            yield f"To cancel it, run: {command} --abort"
        case "aborted":
            yield f"Aborted the move. {args.app} is still owned by {owner}; writes have resumed."
        case _ if args.unpin:
            yield f"{args.app} is no longer pinned, and is owned by {owner}; writes have resumed."
        case _:
            yield f"{args.app} is now owned by {owner}; writes have resumed."
            yield _pin_note(move)
    skipped = {row["gateway"] for row in move["unconfirmed"]}
    if late := [row["gateway"] for row in move["not_resumed"] if row["gateway"] not in skipped]:
        yield f"Not applied yet on {', '.join(late)}. For details, run: smartgw gateways"


MOVE: Final = action(
    "move an app to another owner cluster, briefly pausing its writes",
    argument("app", metavar="APP", help="app ID"),
    argument("--to", metavar="CLUSTER", one_of="step", help="the new owner: a cluster ID, or any"),
    argument(
        "--unpin",
        action="store_true",
        one_of="step",
        help="remove the pin, and return the app to the cluster that the hash of its ID selects",
    ),
    argument(
        "--abort",
        action="store_true",
        one_of="step",
        help="cancel an unfinished move and resume writes at the current owner",
    ),
    argument(
        "--hold",
        action="store_true",
        help="stop once writes have drained, so that you can promote a database; run again "
        "without --hold to finish",
    ),
    argument(
        "--force",
        action="store_true",
        help="continue without gateways that do not confirm, which may still write to the old "
        "owner",
    ),
    run=run,
)
