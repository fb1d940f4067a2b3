"""What gateways tell each other about moves, so that one without NATS still learns of them."""

import heapq
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from struct import Struct
from typing import Final, NamedTuple

MAX_RECENT_MOVES: Final = 200
"""As many as fit in the response to a peer handshake."""
MAX_MISSED_MOVES: Final = 10_000
_DIGEST_BYTES: Final = 8
_HEADER: Final = Struct(">Q?")
_ENTRY: Final = Struct(f">{_DIGEST_BYTES}sI")


def app_digest(app_id: str) -> bytes:
    """Return a short stand-in for an app ID, which can be long."""
    return blake2b(app_id.encode(), digest_size=_DIGEST_BYTES).digest()


@dataclass(frozen=True, slots=True)
class MissedMoves:
    """The moves that a gateway has not applied.

    Attributes:
        epochs: The latest ownership epoch of each app, by `app_digest`.
        generation: The generation of the latest of these moves.
        is_incomplete: Any other app may have moved too.
    """

    epochs: Mapping[bytes, int] = field(default_factory=dict)
    generation: int = 0
    is_incomplete: bool = False

    @property
    def is_empty(self) -> bool:
        """Whether no app's owner is in doubt."""
        return not self.epochs and not self.is_incomplete

    def epoch_of(self, app_id: str) -> int:
        """Return the ownership epoch that an app is known to have reached, or 0."""
        return self.epochs.get(app_digest(app_id), 0) if self.epochs else 0

    def merged_with(self, other: MissedMoves) -> MissedMoves:
        """Return what the two say together."""
        epochs = dict(self.epochs)
        for digest, epoch in other.epochs.items():
            epochs[digest] = max(epoch, epochs.get(digest, 0))
        generation = max(self.generation, other.generation)
        if len(epochs) > MAX_MISSED_MOVES:
            return MissedMoves(generation=generation, is_incomplete=True)
        return MissedMoves(epochs, generation, self.is_incomplete or other.is_incomplete)

    def encode(self) -> bytes:
        """Return the form in docs/internals/peer-connections.md."""
        entries = (_ENTRY.pack(digest, epoch) for digest, epoch in self.epochs.items())
        return _HEADER.pack(self.generation, self.is_incomplete) + b"".join(entries)


def decode_missed_moves(data: bytes) -> MissedMoves | None:
    """Reverse `MissedMoves.encode`, or return None if the data is malformed."""
    entries = data[_HEADER.size :]
    if len(data) < _HEADER.size or len(entries) % _ENTRY.size:
        return None
    generation, is_incomplete = _HEADER.unpack_from(data)
    return MissedMoves(dict(_ENTRY.iter_unpack(entries)), generation, is_incomplete)


class MoveStep(NamedTuple):
    """A change of an app's ownership epoch, which is stored at or before `generation`.

    The app is identified by its `app_digest`.
    """

    generation: int
    digest: bytes
    epoch: int


@dataclass(frozen=True, slots=True)
class RecentMoves:
    """The last step of each app that has moved most recently.

    Attributes:
        horizon: Steps up to this generation may have been dropped for lack of room.
    """

    steps: tuple[MoveStep, ...] = ()
    horizon: int = 0

    @classmethod
    def reported_in(cls, answer: MissedMoves) -> RecentMoves:
        """Return the steps in another gateway's answer, which all get the answer's generation."""
        steps = (MoveStep(answer.generation, *entry) for entry in answer.epochs.items())
        return cls(horizon=answer.generation if answer.is_incomplete else 0).with_steps(steps)

    def merged_with(self, other: RecentMoves) -> RecentMoves:
        """Return what the two say together."""
        return RecentMoves(self.steps, max(self.horizon, other.horizon)).with_steps(other.steps)

    def with_steps(self, steps: Iterable[MoveStep]) -> RecentMoves:
        """Return a copy that includes these steps, which replace earlier ones of the same apps."""
        by_app = {step.digest: step for step in sorted((*self.steps, *steps))}
        newest = heapq.nlargest(MAX_RECENT_MOVES + 1, by_app.values())
        dropped = newest.pop().generation if len(newest) > MAX_RECENT_MOVES else 0
        return RecentMoves(tuple(newest), max(self.horizon, dropped))

    def since(self, generation: int) -> MissedMoves:
        """Return what a gateway with this generation of the shared state has missed."""
        missed = [step for step in self.steps if step.generation > generation]
        return MissedMoves(
            epochs={step.digest: step.epoch for step in missed},
            generation=max((step.generation for step in missed), default=0),
            is_incomplete=generation < self.horizon,
        )


NO_RECENT_MOVES: Final = RecentMoves()
