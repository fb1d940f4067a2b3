"""The `--wait` option of write commands, which shows where a change was applied."""

import argparse
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, cast

from smartgw.base.wording import pluralize
from smartgw.client.client import TIMEOUT, ApiClient, connect
from smartgw.client.durations import duration_option
from smartgw.client.output import print_result, with_label
from smartgw.client.parser import argument

if TYPE_CHECKING:
    from smartgw.client.api_types import WriteOutcome

_DEFAULT_WAIT_SECONDS: Final = 15
_MAX_WAIT_SECONDS: Final = 60
"""The API's limit for one write. A rollout is polled instead, so its wait can be longer."""

WAIT_OPTIONS = (
    argument(
        "--wait",
        action="store_true",
        help="wait until every gateway has applied the change, and fail otherwise",
    ),
    duration_option(
        "--wait-timeout",
        "1s",
        "30d",
        help=(
            f"maximum time to wait for the gateways (default: {_DEFAULT_WAIT_SECONDS}s, capped at "
            f"{_MAX_WAIT_SECONDS}s) or for a rollout (default: no limit)"
        ),
    ),
)
GUARD_FORCE: Final = argument("--force", action="store_true", help="confirm the removal of a guard")


def connect_for_write(args: argparse.Namespace, *, forces: bool = False) -> tuple[ApiClient, str]:
    """Return a client whose timeout covers the wait, and the query string for the write.

    With `forces`, the query string also passes on `--force`.
    """
    force = "?force=true" if forces and getattr(args, "force", False) else ""
    if "wait" not in args:
        return connect(args), force
    seconds = args.wait_timeout or (_DEFAULT_WAIT_SECONDS if args.wait else 0)
    seconds = min(seconds, _MAX_WAIT_SECONDS)
    query = f"{force}{'&' if force else '?'}wait={seconds}" if seconds else force
    return connect(args).with_timeout(TIMEOUT + seconds), query


def print_write_result(
    args: argparse.Namespace, result: Mapping[str, Any], lines: Iterable[str]
) -> int:
    """Print the result of a write and any acknowledgments, and return the exit code."""
    outcome = cast("WriteOutcome", result)  # the response to every write has these fields
    has_failed = outcome.get("refused") or outcome.get("silent")
    return print_result(args, result, (*lines, *_ack_lines(outcome)), failed=has_failed)


def _ack_lines(outcome: WriteOutcome) -> Iterator[str]:
    if "acked" not in outcome:
        return
    acked, refused, silent = outcome["acked"], outcome["refused"], outcome["silent"]
    total = pluralize(len(acked) + len(refused) + len(silent), "gateway")
    yield f"Applied on {len(acked)}/{total}."
    for rejection in refused:
        yield from with_label(
            "  refused  ", f"{rejection['gateway']}: {rejection['reason']}: {rejection['detail']}"
        )
    if silent:
        yield from with_label("  silent   ", ", ".join(silent))
    if refused or silent:
        yield "The change is still stored. For details, run: smartgw gateways"
