"""How a feature reports events to webhooks.

A feature describes what is true now, and the webhooks feature compares that with what it has last
reported. An event therefore cannot be lost in a crash, or be sent once by each gateway.
"""

from collections.abc import AsyncIterator, Callable, Mapping, Set
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """The current state of a subject. A change of `state` or `reason` causes an event.

    Attributes:
        subject: Identifies the subject within its source.
        state: One of the source's `states`, or None while it is not known.
        broader_state: A state that includes `state`, for webhooks that do not list that one.
        audience: The tenants whose webhooks get the event. None stands for the platform.
        identity: The JSON fields of all events about the subject, including the final one.
        details: Returns further JSON fields. Called only if there is an event.
        remember_until: The Unix time before which the subject does not count as gone, even if it
            is no longer observed. If it returns in the same state, the event is not repeated.
    """

    subject: str
    state: str | None
    broader_state: str = ""
    reason: str = ""
    audience: tuple[str | None, ...]
    identity: Mapping[str, Any]
    details: Callable[[], Mapping[str, Any]] = dict
    remember_until: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class EventSource:
    """Event types named `GROUP.STATE`. Pass it to `WebhooksFeature` in `app.py`.

    Attributes:
        group: Needed only if two sources share a group. By default, it is `name`.
        final_state: Reported when a subject is no longer observed. If empty, nothing is reported.
        observe: Given the audiences that have a webhook, yields all current subjects. It runs on
            one gateway, at most once a second. It must not block the event loop for long.
        is_over: Given a subject that is no longer observed, returns False if it may only be unknown
            at the moment.
        version: Returns a value that changes whenever `observe` or `is_over` may have a new
            result. By default, the value always changes.
        changes: Returns the subjects that may have changed since its last call, with None for those
            that are gone. If it returns None instead, as by default, `observe` runs again.
        is_urgent: The events ask the receiver to act now. Only a subject's latest one is delivered,
            and none once the subject is gone.
        on_change: Callbacks that an urgent source calls, so that it is observed at once.
    """

    name: str
    group: str = ""
    states: tuple[str, ...]
    final_state: str
    observe: Callable[[Set[str | None]], AsyncIterator[Observation]]
    is_over: Callable[[str], bool] = lambda subject: True
    version: Callable[[], object] = object
    changes: Callable[[], Mapping[str, Observation | None] | None] = lambda: None
    is_urgent: bool = False
    on_change: list[Callable[[], None]] = field(default_factory=list, compare=False)

    @property
    def types(self) -> list[str]:
        return [self.type_of(state) for state in (*self.states, self.final_state) if state]

    def type_of(self, state: str) -> str:
        return f"{self.group or self.name}.{state}"
