"""The gateway's log of recent events, such as host state changes."""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

MAX_EVENTS: Final = 1000
MAX_LISTED_SUBJECTS: Final = 5
"""The maximum number of subjects listed in an event. Identical events within a second
are merged.
"""


class EventKind(StrEnum):
    """The kind of an event. Changes made on other gateways have a separate kind."""

    CHANGE = "change"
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
        self._pending: dict[tuple[EventKind, str], dict[str, None]] = {}
        self._last = 0

    def record(self, kind: EventKind, subject: str, description: str) -> None:
        """Record an occurrence for a subject, such as "healthy (verified)"."""
        if len(self._pending) < MAX_EVENTS:
            self._pending.setdefault((kind, description), {})[subject] = None

    def flush(self, now: float) -> list[OperatorEvent]:
        """Return the events since the last call."""
        pending, self._pending = self._pending, {}
        events = []
        for (kind, description), subjects in pending.items():
            # Derive the number from the clock, so that followers miss no events across a restart.
            self._last = max(self._last + 1, int(now * 1000))
            events.append(
                OperatorEvent(self._last, now, kind, f"{summarize_names(subjects)}: {description}")
            )
        self._events.extend(events)
        return events

    def after(self, number: int) -> Sequence[OperatorEvent]:
        """Return the events after this number, oldest first."""
        return [event for event in self._events if event.number > number]


def summarize_names(names: Iterable[str], limit: int = MAX_LISTED_SUBJECTS) -> str:
    """Format names as a short list, such as "a, b and 3 more"."""
    listed = list(names)
    if len(listed) <= limit:
        return ", ".join(listed)
    return f"{', '.join(listed[:limit])} and {len(listed) - limit} more"
