"""The options that select a period in the past."""

import argparse
import re
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from smartgw.client.durations import parse_duration
from smartgw.client.errors import CommandError
from smartgw.client.parser import argument, argument_type

TIME_FORMATS: Final = """\
A time is an age such as 2h, or a time such as 15:00, 'yesterday 3pm' or '2027-01-31 15:00'. It is
in UTC unless it ends with an offset, as in 'yesterday 3pm -05:00'. A day without a time, such as
yesterday or 2027-01-31, means the whole day."""
_AROUND: Final = timedelta(hours=1)
_REST_OF_DAY: Final = timedelta(days=1, milliseconds=-1)
_AGE: Final = re.compile(r"([0-9]+[smhd])(?: ago)?")
_TIME: Final = re.compile(
    r"(?P<day>today|yesterday|[12][0-9]{3}-[0-9]{2}-[0-9]{2})?[ t]?(?:at )?"
    r"(?:(?P<hour>[0-9]{1,2})(?P<rest>(?::[0-9]{2}){0,2})(?:\.[0-9]+)? ?(?P<half>am|pm)?)?"
    r" ?(?:z|utc)?(?P<offset>[+-][0-9]{2}(?::?[0-9]{2})?)?"
)


class _Day(datetime):
    """The start of a day that was given without a time."""


def parse_past_time(text: str, now: datetime | None = None) -> int | datetime:
    """Parse one of the `TIME_FORMATS` into an age in seconds or a UTC time. Raises ValueError."""
    now = now or datetime.now(UTC)
    words = " ".join(text.lower().split())
    if age := _AGE.fullmatch(words):
        return parse_duration(age[1], low="0s")
    words = re.sub(r"^(.+) (today|yesterday)$", r"\2 \1", words)
    try:
        return _time_of_day(words, now).astimezone(UTC)
    except ValueError, OverflowError:
        raise ValueError(
            f"{text[:80]!r} is not a time such as 2h, 15:00, 'yesterday 3pm' or "
            "2027-01-31T15:00:00Z"
        ) from None


def _time_of_day(words: str, now: datetime) -> datetime:
    match = _TIME.fullmatch(words)
    # A number alone could be an hour, or an age without its unit.
    if match is None or not (match["day"] or match["rest"] or match["half"]):
        raise ValueError(words)
    hour = int(match["hour"] or 0)
    if match["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(words)
        hour = hour % 12 + (12 if match["half"] == "pm" else 0)
    clock = f"{hour:02}{match['rest'] or ':00'}{match['offset'] or 'Z'}"
    day = match["day"]
    kind = datetime if match["hour"] else _Day
    if day not in (None, "today", "yesterday"):
        return kind.fromisoformat(f"{day}T{clock}")
    zone = datetime.fromisoformat(f"2000-01-01T{clock}").tzinfo
    moment = kind.fromisoformat(f"{now.astimezone(zone).date()}T{clock}")
    is_yesterday = day == "yesterday" or (day is None and moment > now)
    return moment - timedelta(days=1) if is_yesterday else moment


def period_parameters(args: argparse.Namespace) -> dict[str, Any]:
    """Return the API's `since` and `until` for the `PERIOD_OPTIONS`."""
    now = datetime.now(UTC)
    at, since, until = (
        now - timedelta(seconds=value) if isinstance(value, int) else value
        for value in (args.at, args.since, args.until)
    )
    if at is not None and (since or until):
        raise CommandError("--at cannot be combined with --since or --until")
    if isinstance(at, _Day):
        since = until = at
    elif at is not None:
        since, until = at - _AROUND, at + _AROUND
    if isinstance(until, _Day):
        until += _REST_OF_DAY
    bounds = {"since": since, "until": until}
    return {name: moment.isoformat() for name, moment in bounds.items() if moment is not None}


PERIOD_OPTIONS: Final = tuple(
    argument(flag, metavar="DURATION|TIME", type=argument_type(parse_past_time), help=text)
    for flag, text in (
        ("--at", "only on this day, or within an hour of this time"),
        ("--since", "only from this time on"),
        ("--until", "only up to this time, or to the end of this day"),
    )
)
