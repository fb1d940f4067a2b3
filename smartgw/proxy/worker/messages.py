"""The messages between the control process and workers.

Large changes are split into several messages, so that neither side blocks. Both sides are our own
processes of one version, so they exchange pickled objects.
"""

import copyreg
import pickle
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields
from typing import Any, TypeVar

from smartgw.base.telemetry.histogram import Histogram
from smartgw.base.telemetry.traffic_counts import HostCounts, TrafficCounts
from smartgw.routing.access_policy import AppTerms, IssuerRule, LlmTerms, TokenWeights, UnitBudgets
from smartgw.routing.policy import AppPolicy, Sticky
from smartgw.routing.table import AppUpdate, DomainUpdate, HostUpdate, PlatformUpdate
from smartgw.state.desired import Desired
from smartgw_hosts.protocol import messages as host_messages

PART_BYTES = 16_384
"""A message with hosts or apps ends after this: a worker carries traffic between two of them."""
_HOST_BYTES = 300
_APP_BYTES, _APPS_BYTES = 60, 4_096
_KEY_BYTES = 300

Message = dict[str, Any]
T = TypeVar("T")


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


def encode(message: Mapping[str, Any]) -> bytes:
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


def _changes(
    kind: str, changed: Iterable[tuple[str, Any, int]], most: int = PART_BYTES
) -> Iterator[Message]:
    """Return messages of this type, each of which ends after `most` bytes.

    `changed` has the ids, their values and the sizes of these in bytes.
    """
    changes: dict[str, Any] = {}
    total = 0
    for name, value, size in changed:
        changes[name] = value
        total += len(name) + size
        if total >= most:
            yield {"type": kind, "changes": changes}
            changes, total = {}, 0
    if changes:
        yield {"type": kind, "changes": changes}


def parted(changes: Mapping[str, T | None]) -> tuple[list[T], list[str]]:
    """Return the changed values of a message, and the ids of the removed ones."""
    changed = [value for value in changes.values() if value is not None]
    return changed, [name for name, value in changes.items() if value is None]


def hosts_messages(host_ids: Iterable[str], known: Mapping[str, HostUpdate]) -> Iterator[Message]:
    """Return the messages that update these hosts. Hosts that are not in `known` are removed."""
    hosts = ((host_id, known.get(host_id)) for host_id in host_ids)
    return _changes("hosts", ((host_id, host, _host_bytes(host)) for host_id, host in hosts))


def _host_bytes(host: HostUpdate | None) -> int:
    return _HOST_BYTES + (0 if host is None else sum(map(len, (*host.apps, *host.granted))))


def keys_messages(key_ids: Iterable[str], desired: Desired) -> Iterator[Message]:
    """Return the messages that update these API keys."""
    keys = ((key_id, desired.api_key(key_id)) for key_id in key_ids)
    return _changes("keys", ((key_id, key, _KEY_BYTES) for key_id, key in keys))


def apps_messages(
    apps: Collection[str], before: Collection[str], complete: bool
) -> Iterator[Message]:
    """Return the messages that change the declared apps from `before` to `apps`.

    The last one says whether the table is complete.
    """
    changed = sorted({*apps} ^ {*before})
    yield from _changes("apps", ((app, app in apps, 3) for app in changed))
    yield {"type": "complete", "complete": complete}


def registered_messages(
    app_ids: Iterable[str], desired: Desired, linked: Sequence[Collection[str]] = ()
) -> Iterator[Message]:
    """Return the messages that update these registered apps and domains.

    The last one publishes them. See `LocalDataPlane.register` for `linked`.
    """
    updates = ((app_id, desired.update(app_id)) for app_id in app_ids)
    changed = ((app_id, update, _app_bytes(update)) for app_id, update in updates)
    yield from _changes("registered", changed, _APPS_BYTES)
    yield {"type": "publish", "linked": linked}


def _app_bytes(update: AppUpdate | DomainUpdate | PlatformUpdate | None) -> int:
    names = (*update.hostnames, *update.policy.origins) if isinstance(update, AppUpdate) else ()
    rules = None if isinstance(update, DomainUpdate | None) else update.rules
    return _APP_BYTES + sum(map(len, (*names, rules or b"")))
