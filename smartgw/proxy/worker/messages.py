"""The messages between the control process and its workers.

Both sides are our own processes of one version, so they exchange pickled objects. Features add no
messages: their topics, events and calls travel as `Publication`, `Request` and `Response`.
"""

import copyreg
import pickle
from collections.abc import Mapping
from dataclasses import fields
from enum import Enum, auto
from typing import Any, NamedTuple

from smartgw.base.telemetry.histogram import Histogram
from smartgw.base.telemetry.traffic_counts import HostCounts, TrafficCounts
from smartgw.proxy.worker.data_plane import ProcessConfig
from smartgw.proxy.worker.drain import DrainStep
from smartgw.routing.access_policy import AppTerms, IssuerRule, LlmTerms, TokenWeights, UnitBudgets
from smartgw.routing.policy import AppPolicy, Sticky
from smartgw_hosts.protocol import messages as host_messages


class Configure(NamedTuple):
    """The first message to a worker, repeated on each reload. `settings` is a JSON dump."""

    settings: dict[str, Any]
    api: str | None
    process: ProcessConfig


class Signal(Enum):
    """A message without a value.

    After the initial state, a worker is sent `ACCEPT` to accept clients or `STAND_BY` to wait, and
    responds to both with `STARTED`. `REPORT` requests a `Report`.
    """

    ACCEPT = auto()
    STAND_BY = auto()
    STARTED = auto()
    REPORT = auto()
    STOP = auto()


class Publication(NamedTuple):
    """The value of an event or a topic, or one part of a keyed topic's changes."""

    name: str
    value: object
    deferred: bool = False


class Ack(NamedTuple):
    """Follows a value of an acknowledged topic. The worker sends it back."""

    topic: str
    version: int


class Request(NamedTuple):
    """A call. The `Response` has the same number."""

    name: str
    argument: object
    number: int


class Response(NamedTuple):
    """The result of a `Request`."""

    number: int
    value: object


class Report(NamedTuple):
    """A worker's statistics. `traffic` counts since the last report, the others since the start."""

    counters: Mapping[str, Any]
    traffic: TrafficCounts
    log_written: int = 0
    log_dropped: int = 0
    filling: bool = False
    memory: int = 0
    cpu: float = 0.0


Message = Configure | Signal | DrainStep | Publication | Ack | Request | Response | Report


def _parts(value: Any) -> tuple[type, tuple[object, ...]]:
    return type(value), tuple(getattr(value, field.name) for field in fields(value) if field.init)


# Objects of compiled classes can only be pickled with this.
_COMPILED = (
    AppPolicy,
    Sticky,
    HostCounts,
    TrafficCounts,
    Histogram,
    AppTerms,
    IssuerRule,
    LlmTerms,
    TokenWeights,
    UnitBudgets,
    host_messages.Description,
    host_messages.Message,
)
for _compiled in _COMPILED:
    copyreg.pickle(_compiled, _parts)


def encode(message: Message) -> bytes:
    """Return the message with its length, 4 bytes big-endian."""
    data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    return len(data).to_bytes(4, "big") + data


class Frames:
    """Splits a byte stream into messages."""

    __slots__ = ("_buffer",)

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[Message]:
        """Process received bytes. Return the complete messages."""
        buffer = self._buffer
        buffer += data
        messages: list[Message] = []
        start = 0
        while len(buffer) - start >= 4:
            end = start + 4 + int.from_bytes(buffer[start : start + 4], "big")
            if len(buffer) < end:
                break
            messages.append(pickle.loads(buffer[start + 4 : end]))
            start = end
        del buffer[:start]
        return messages
