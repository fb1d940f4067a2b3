"""Encodes the problems, events and failed requests that explain an outage, for the next process."""

import contextlib
import time
from collections.abc import Iterable
from typing import Final

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic_core import to_json

from smartgw.control.health.events import OperatorEvent
from smartgw.control.health.history import TrackedProblem
from smartgw.telemetry.recent_requests import MESSAGES, FinishedRequest

MAX_REQUESTS: Final = 2_000
_STORED_FIELDS: Final = FinishedRequest._fields.index("route")
"""After a rollback, an older gateway would drop all requests if they had any more fields."""

_EVENT: Final = TypeAdapter(tuple[OperatorEvent], config=ConfigDict(defer_build=True))
_PROBLEMS: Final = TypeAdapter(list[TrackedProblem], config=ConfigDict(defer_build=True))
_REQUESTS: Final = TypeAdapter(list[FinishedRequest], config=ConfigDict(defer_build=True))


def encode_event(event: OperatorEvent) -> bytes:
    return _EVENT.dump_json((event,))


def decode_events(encoded: Iterable[bytes]) -> list[OperatorEvent]:
    """Return the events that this version can read."""
    events: list[OperatorEvent] = []
    for data in encoded:
        with contextlib.suppress(ValidationError):
            events += _EVENT.validate_json(data)
    return events


def encode_problems(problems: list[TrackedProblem]) -> bytes:
    return _PROBLEMS.dump_json(problems)


def decode_problems(data: bytes) -> list[TrackedProblem] | None:
    """Return the problems, or None if there is no record that this version can read."""
    try:
        return _PROBLEMS.validate_json(data)
    except ValidationError:
        return None


def encode_requests(requests: Iterable[FinishedRequest]) -> bytes:
    """Encode requests with Unix times, because monotonic time starts over with the machine."""
    offset = time.time() - time.monotonic()
    rows = (item._replace(started=item.started + offset) for item in requests)
    return to_json([row[:_STORED_FIELDS] for row in rows])


def decode_requests(data: bytes) -> list[FinishedRequest]:
    """Return the requests that this version can read."""
    offset = time.time() - time.monotonic()
    try:
        requests = _REQUESTS.validate_json(data)
    except ValidationError:
        return []
    known = (item for item in requests if item.kind in MESSAGES)
    return [item._replace(started=item.started - offset) for item in known]
