"""The records in which the shared state keeps a rollout."""

from dataclasses import dataclass
from typing import Annotated, Final

from pydantic import Field

from smartgw.base.codec import Alias, Base64, Codec
from smartgw.state.kinds import Kind

ROLLOUTS: Final = "rollouts"
HEAD: Final = 0
"""The number of the piece with strategy and progress."""
FIRST: Final = 1
"""The number of the first piece with pinned records. These pieces end with the rollout."""


@dataclass(frozen=True, slots=True)
class RolloutPiece:
    """A piece of a rollout that fits into one record."""

    rollout_id: Annotated[str, Field(pattern="^r-[0-9]{1,20}$"), Alias("rollout")]
    number: int
    content: Base64


def piece_key(rollout_id: str, number: int) -> str:
    """Return the key of a piece."""
    return f"{ROLLOUTS}.{rollout_id}.{number}"


_PIECE: Final = Codec(RolloutPiece)


KINDS: Final = (
    Kind(
        prefix=ROLLOUTS,
        model=RolloutPiece,
        key=lambda piece: piece_key(piece.rollout_id, piece.number),
        read=_PIECE.load,
        write=_PIECE.dump,
        listed=lambda _: True,
        versioned=False,
    ),
)
