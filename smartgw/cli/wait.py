"""The `--wait` option of write commands, which shows where a change was applied (16.4)."""

import argparse
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from smartgw.cli.client import TIMEOUT, ApiClient, connect
from smartgw.cli.output import beside, plural, print_result
from smartgw.cli.parser import argument

_USUAL: Final = 15
"""The default wait in seconds. Older gateways report only every 10 seconds."""


def _seconds(text: str) -> int:
    if not (text.isascii() and text.isdigit() and 1 <= int(text) <= 60):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 1 to 60")
    return int(text)


WAIT = (
    argument(
        "--wait",
        action="store_true",
        help="wait until every gateway has applied the change, and fail otherwise",
    ),
    argument(
        "--wait-timeout",
        metavar="SECONDS",
        type=_seconds,
        help=f"maximum time to wait for the gateways (default: {_USUAL})",
    ),
)


def patient(args: argparse.Namespace) -> tuple[ApiClient, str]:
    """Return a client whose timeout covers the wait, and the query string for the write."""
    seconds = args.wait_timeout or (_USUAL if args.wait else 0)
    return connect(args).with_timeout(TIMEOUT + seconds), f"?wait={seconds}" if seconds else ""


def conclude(args: argparse.Namespace, written: Mapping[str, Any], lines: Iterable[str]) -> int:
    """Print the result of a write and any acknowledgments, and return the exit code."""
    return print_result(
        args,
        written,
        (*lines, *_answers(written)),
        failed=written.get("refused") or written.get("silent"),
    )


def _answers(written: Mapping[str, Any]) -> Iterator[str]:
    if "acked" not in written:
        return
    acked, refused, silent = written["acked"], written["refused"], written["silent"]
    everyone = plural(len(acked) + len(refused) + len(silent), "gateways")
    yield f"Applied on {len(acked)}/{everyone}."
    for one in refused:
        yield from beside("  refused  ", f"{one['gateway']}: {one['reason']}: {one['detail']}")
    if silent:
        yield from beside("  silent   ", ", ".join(silent))
    if refused or silent:
        yield "The change is still stored. For details, run: smartgw gateways"
