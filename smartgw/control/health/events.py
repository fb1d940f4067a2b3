"""The last events of one gateway: what has changed, and when (17.11)."""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

MAX_EVENTS: Final = 1000
SHOWN: Final = 5
"""Subjects that an event names. Many alike in a second are one event."""


class EventKind(StrEnum):
    """What has changed. `replicated_change`: a change that was made at another gateway."""

    CHANGE = "change"
    CLUSTERS = "clusters"
    REPLICATED_CHANGE = "replicated_change"
    GATEWAY = "gateway"
    HOST = "host"
    PROBLEM = "problem"
    ROLLOUT = "rollout"


@dataclass(frozen=True, slots=True)
class OperatorEvent:
    """An event. `number` rises with each one, also with a restart. `time` is in Unix seconds."""

    number: int
    time: float
    kind: EventKind
    text: str


class EventLog:
    """Collects what happens, and makes it events once a second."""

    def __init__(self) -> None:
        self._events: deque[OperatorEvent] = deque(maxlen=MAX_EVENTS)
        self._waiting: dict[tuple[EventKind, str], dict[str, None]] = {}
        self._last = 0

    def note(self, kind: EventKind, subject: str, what: str) -> None:
        """Record that something happened to a subject, such as "healthy (verified)"."""
        if len(self._waiting) < MAX_EVENTS:
            self._waiting.setdefault((kind, what), {})[subject] = None

    def flush(self, now: float) -> list[OperatorEvent]:
        """Return the events since the last call."""
        waiting, self._waiting = self._waiting, {}
        made = []
        for (kind, what), subjects in waiting.items():
            # By the clock, so that it also rises with a restart, and who follows misses nothing.
            self._last = max(self._last + 1, int(now * 1000))
            made.append(OperatorEvent(self._last, now, kind, f"{named(subjects)}: {what}"))
        self._events.extend(made)
        return made

    def after(self, number: int) -> Sequence[OperatorEvent]:
        """Return the events with a higher number, the oldest first."""
        return [event for event in self._events if event.number > number]


def named(names: Iterable[str], most: int = SHOWN) -> str:
    """Return names as text: "a, b and 3 more"."""
    shown = list(names)
    if len(shown) <= most:
        return ", ".join(shown)
    return f"{', '.join(shown[:most])} and {len(shown) - most} more"
