"""What gateways tell each other about changes, so that one without NATS learns that it is behind.

The answer only says which requests to refuse. The changes themselves always come from NATS.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from struct import Struct
from typing import Final

from smartgw.routing.clusters.recent_moves import app_digest

MAX_RECENT_APPS: Final = 300
"""As many as fit in the response to a peer handshake."""
MAX_MISSED_APPS: Final = 10_000
_HEADER: Final = Struct(">Q?")
_ENTRY: Final = Struct("8s")


@dataclass(frozen=True, slots=True)
class MissedChanges:
    """What a gateway knows about the changes that it has not applied.

    Attributes:
        generation: The generation of the latest of them, or 0 if none is known.
        apps: The `app_digest` of each app whose access they have restricted.
        all_apps: They may have restricted any other app too.
    """

    generation: int = 0
    apps: frozenset[bytes] = frozenset()
    all_apps: bool = False

    def restricts(self, app_id: str) -> bool:
        """Return whether the changes may refuse requests that an app used to admit."""
        return self.all_apps or (bool(self.apps) and app_digest(app_id) in self.apps)

    def merged_with(self, other: MissedChanges) -> MissedChanges:
        """Return what the two say together."""
        generation = max(self.generation, other.generation)
        apps = self.apps | other.apps
        if self.all_apps or other.all_apps or len(apps) > MAX_MISSED_APPS:
            return MissedChanges(generation, all_apps=True)
        return MissedChanges(generation, apps)

    def encode(self) -> bytes:
        """Return the form in docs/internals/peer-connections.md."""
        return _HEADER.pack(self.generation, self.all_apps) + b"".join(sorted(self.apps))


def decode_missed_changes(data: bytes) -> MissedChanges | None:
    """Reverse `MissedChanges.encode`, or return None if the data is malformed."""
    entries = data[_HEADER.size :]
    if len(data) < _HEADER.size or len(entries) % _ENTRY.size:
        return None
    generation, all_apps = _HEADER.unpack_from(data)
    apps = frozenset(digest for (digest,) in _ENTRY.iter_unpack(entries))
    return MissedChanges(generation, apps, all_apps)


@dataclass(frozen=True, slots=True)
class RecentChanges:
    """The changes that a gateway has applied most recently.

    Attributes:
        latest: The generation of the last one.
        restrictions: The generation at which each app was last restricted, and the app's
            `app_digest`, oldest first.
        horizon: Up to this generation, any app may have been restricted.
    """

    latest: int = 0
    restrictions: tuple[tuple[int, bytes], ...] = ()
    horizon: int = 0

    def with_change(self, generation: int, restricted: Collection[str] | None) -> RecentChanges:
        """Return a copy with a newer change, which restricts these apps. None means any app."""
        if restricted is None:
            return RecentChanges(latest=generation, horizon=generation)
        if not restricted:
            return replace(self, latest=generation)
        digests = set(map(app_digest, restricted))
        entries = [entry for entry in self.restrictions if entry[1] not in digests]
        entries += [(generation, digest) for digest in digests]
        dropped = entries[:-MAX_RECENT_APPS]
        horizon = dropped[-1][0] if dropped else self.horizon
        return RecentChanges(generation, tuple(entries[-MAX_RECENT_APPS:]), horizon)

    def since(self, generation: int) -> MissedChanges:
        """Return what a gateway with this generation of the shared state has missed."""
        if generation >= self.latest:
            return MissedChanges()
        if generation < self.horizon:
            return MissedChanges(self.latest, all_apps=True)
        apps = frozenset(digest for at, digest in self.restrictions if at > generation)
        return MissedChanges(self.latest, apps)


NO_RECENT_CHANGES: Final = RecentChanges()
