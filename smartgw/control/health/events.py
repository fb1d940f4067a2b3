"""The gateway's log of recent events, such as host state changes."""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import chain
from typing import Final

from smartgw.base.wording import summarize_names

MAX_EVENTS: Final = 1000
"""The maximum number of subjects listed in an event. Identical events within a second
are merged.
"""
_MAX_APP_REFERENCES: Final = 100_000
"""Beyond this total, the oldest events are no longer found by app."""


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
    """An event.

    Attributes:
        number: Always increases, even across restarts.
        time: In Unix seconds.
        apps: The apps that the event concerns.
    """

    number: int
    time: float
    kind: EventKind
    text: str
    apps: tuple[str, ...] = ()


class EventLog:
    """Buffers occurrences and merges them into events once a second."""

    def __init__(self) -> None:
        self._events: deque[OperatorEvent] = deque(maxlen=MAX_EVENTS)
        self._pending: dict[tuple[EventKind, str], dict[str, list[str]]] = {}
        self._last = 0

    def record(
        self, kind: EventKind, subject: str, description: str, apps: Sequence[str] = ()
    ) -> None:
        """Record an occurrence for a subject, such as "healthy (verified)"."""
        if len(self._pending) < MAX_EVENTS:
            self._pending.setdefault((kind, description), {}).setdefault(subject, []).extend(apps)

    def flush(self, now: float) -> list[OperatorEvent]:
        """Return the events since the last call."""
        pending, self._pending = self._pending, {}
        events = []
        for (kind, description), subjects in pending.items():
            # Derive the number from the clock, so that followers miss no events across a restart.
            self._last = max(self._last + 1, int(now * 1000))
            text = f"{summarize_names(subjects)}: {description}"
            apps = tuple(dict.fromkeys(chain.from_iterable(subjects.values())))
            events.append(OperatorEvent(self._last, now, kind, text, apps))
        if events:
            self._keep([*self._events, *events])
        return events

    def restore(self, earlier: Iterable[OperatorEvent]) -> None:
        """Add the events of earlier processes."""
        by_number = {event.number: event for event in (*earlier, *self._events)}
        self._keep([by_number[number] for number in sorted(by_number)])
        self._last = max([self._last, *by_number])

    def _keep(self, events: Sequence[OperatorEvent]) -> None:
        self._events.clear()
        references = 0
        for event in reversed(events[-MAX_EVENTS:]):
            references += len(event.apps)
            is_over_limit = references > _MAX_APP_REFERENCES and event.apps
            self._events.appendleft(replace(event, apps=()) if is_over_limit else event)

    def after(self, number: int) -> Sequence[OperatorEvent]:
        """Return the events after this number, oldest first."""
        return [event for event in self._events if event.number > number]
