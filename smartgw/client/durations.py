"""Parses the durations and expiration times of all commands."""

import math
import time
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple

from smartgw.client.parser import Argument, argument, argument_type
from smartgw_hosts.spelling import DURATION, duration_seconds

_LONGEST: Final = "36500d"


class Expiry(NamedTuple):
    """When a credential expires, both in seconds from now and as an RFC 3339 timestamp."""

    seconds: int
    timestamp: str


def parse_duration(text: str, low: str = "1s", high: str = _LONGEST) -> int:
    """Return the seconds in a duration such as `15m`. The default unit is seconds.

    Raises:
        ValueError: The text is not a duration from `low` to `high`.
    """
    seconds = duration_seconds(text)
    if not duration_seconds(low) <= seconds <= duration_seconds(high):
        raise ValueError(f"{text!r} is not a duration from {low} to {high}")
    return seconds


def parse_expiry(text: str, high: str = _LONGEST) -> Expiry:
    """Parse a duration, or a future time at most `high` away. Raises ValueError."""
    now = time.time()
    # A number without a unit could also be meant as days, a year or a Unix time.
    if DURATION.fullmatch(text) and not text.isdigit():
        seconds = parse_duration(text, high=high)
        return Expiry(seconds, datetime.fromtimestamp(math.ceil(now) + seconds, UTC).isoformat())
    try:
        remaining = datetime.fromisoformat(text) - datetime.fromtimestamp(now, UTC)
    except ValueError, TypeError:  # TypeError means that the time has no UTC offset
        raise ValueError(
            f"{text[:80]!r} is not a duration such as 30d or a time such as 2027-01-31T12:00:00Z"
        ) from None
    if not 0 < remaining.total_seconds() <= duration_seconds(high):
        raise ValueError(f"{text!r} must be in the future, and at most {high} away")
    return Expiry(math.ceil(remaining.total_seconds()), text)


def duration_option(flag: str, low: str, high: str, **settings: Any) -> Argument:
    """Return an option whose value is parsed into seconds."""
    parse = partial(parse_duration, low=low, high=high)
    return argument(flag, metavar="DURATION", type=argument_type(parse), **settings)


def expires_option(usual: str, high: str = _LONGEST, **settings: Any) -> Argument:
    """Return `--expires`, which is parsed into an `Expiry`. `usual` describes the default."""
    return argument(
        "--expires",
        metavar="DURATION|TIME",
        type=argument_type(partial(parse_expiry, high=high)),
        help=f"when it expires, such as 12h, 7d or 2027-01-31T12:00:00Z (default: {usual})",
        **settings,
    )
