"""The gateway's log of recent events, such as host state changes (17.11)."""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

MAX_EVENTS: Final = 1000
SHOWN: Final = 5
"""The maximum number of subjects listed in an event. Identical events within a second
are merged.
"""


class EventKind(StrEnum):
    """The kind of an event. Changes made on other gateways have a separate kind."""

    CHANGE = "change"
    CLUSTERS = "clusters"
    REPLICATED_CHANGE = "replicated_change"
    GATEWAY = "gateway"
    HOST = "host"
    PROBLEM = "problem"
    ROLLOUT = "rollout"


@dataclass(frozen=True, slots=True)
class OperatorEvent:
    """An event. `number` always increases, even across restarts. `time` is in Unix seconds."""

    number: int
    time: float
    kind: EventKind
    text: str


class EventLog:
    """Buffers occurrences and merges them into events once a second."""

    def __init__(self) -> None:
        self._events: deque[OperatorEvent] = deque(maxlen=MAX_EVENTS)
        self._waiting: dict[tuple[EventKind, str], dict[str, None]] = {}
        self._last = 0

    def note(self, kind: EventKind, subject: str, what: str) -> None:
        """Record an occurrence for a subject, such as "healthy (verified)"."""
        if len(self._waiting) < MAX_EVENTS:
            self._waiting.setdefault((kind, what), {})[subject] = None

    def flush(self, now: float) -> list[OperatorEvent]:
        """Return the events since the last call."""
        waiting, self._waiting = self._waiting, {}
        made = []
        for (kind, what), subjects in waiting.items():
            # Derive the number from the clock, so that followers miss no events across a restart.
            self._last = max(self._last + 1, int(now * 1000))
            made.append(OperatorEvent(self._last, now, kind, f"{named(subjects)}: {what}"))
        self._events.extend(made)
        return made

    def after(self, number: int) -> Sequence[OperatorEvent]:
        """Return the events after this number, oldest first."""
        return [event for event in self._events if event.number > number]


def named(names: Iterable[str], most: int = SHOWN) -> str:
    """Format names as a short list, such as "a, b and 3 more"."""
    shown = list(names)
    if len(shown) <= most:
        return ", ".join(shown)
    return f"{', '.join(shown[:most])} and {len(shown) - most} more"
