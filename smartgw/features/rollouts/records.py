"""The records in which the shared state keeps a rollout."""

import base64
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from smartgw.state.kinds import Kind
from smartgw_hosts.protocol.strict_json import check_members

ROLLOUTS: Final = "rollouts"
HEAD: Final = 0
"""The number of the piece with strategy and progress."""
FIRST: Final = 1
"""The number of the first piece with pinned records. These pieces end with the rollout."""
_ID: Final = re.compile(r"r-[0-9]{1,20}")
_MEMBERS: Final = frozenset(("v", "rollout", "number", "content"))


@dataclass(frozen=True, slots=True)
class RolloutPiece:
    """A piece of a rollout that fits into one record."""

    rollout_id: str
    number: int
    content: bytes


def piece_key(rollout_id: str, number: int) -> str:
    """Return the key of a piece."""
    return f"{ROLLOUTS}.{rollout_id}.{number}"


def piece_members(piece: RolloutPiece) -> dict[str, Any]:
    """Return the stored members of a piece, without the version."""
    content = base64.b64encode(piece.content).decode()
    return {"rollout": piece.rollout_id, "number": piece.number, "content": content}


def piece_of(members: Mapping[str, Any]) -> RolloutPiece:
    """Parse the stored members of a piece. Raises ValueError."""
    check_members(members, _MEMBERS)
    rollout_id, number, content = members["rollout"], members["number"], members["content"]
    if not _ID.fullmatch(str(rollout_id)) or type(number) is not int or type(content) is not str:
        raise ValueError("must have the id of a rollout, a number and a content")
    return RolloutPiece(rollout_id, number, base64.b64decode(content, validate=True))


KINDS: Final = (
    Kind(
        prefix=ROLLOUTS,
        model=RolloutPiece,
        key=lambda piece: piece_key(piece.rollout_id, piece.number),
        read=piece_of,
        write=piece_members,
        listed=lambda _: True,
        versioned=False,
    ),
)
