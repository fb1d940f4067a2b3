"""How gateways tell hosts about pinned and moved apps.

Every write to such an app carries the sender's `Placement`. Gateways also send a `Notice` with each
challenge and over each tunnel, because a host of the previous owner gets no more writes to learn
from, except those of a gateway that was cut off.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, unquote

from smartgw_hosts.protocol.ids import ID_PATTERN

PLACEMENT_HEADER: Final = b"x-smartgw-placement"
"""Request header with the placement by which the gateway routed a write."""
NOTICE_HEADER: Final = b"x-smartgw-placements"
"""Header of a challenge that holds a `Notice`."""
MAX_NOTICE_HEADER_BYTES: Final = 6_000
"""Keeps a challenge's head below the 8 KiB that common servers accept."""
MAX_TUNNEL_NOTICE_BYTES: Final = 500_000

_PLACEMENT = re.compile(rf"epoch=([0-9]{{1,10}})(?:; owner=({ID_PATTERN}))?(; moving)?(?:; .*)?")
_GENERATION = re.compile(r"generation=([0-9]{1,20})(?:; confirmed=([0-9]{1,10}))?(?:; .*)?")


@dataclass(frozen=True, slots=True)
class Placement:
    """Where an app's writes go.

    Attributes:
        owner: a cluster id, "any", or None if the formula applies.
        epoch: the ownership epoch, which every step of a move raises.
        moving: a move is in progress, so no cluster may process writes.
    """

    owner: str | None
    epoch: int
    moving: bool = False

    @property
    def text(self) -> str:
        """The form that `parse_placement` reads, such as `epoch=2; owner=west`."""
        owner = "" if self.owner is None else f"; owner={self.owner}"
        return f"epoch={self.epoch}{owner}{'; moving' if self.moving else ''}"


def parse_placement(text: str) -> Placement | None:
    """Parse a placement, or return None if it is malformed. Trailing parameters are ignored."""
    match = _PLACEMENT.fullmatch(text)
    if match is None:
        return None
    return Placement(owner=match[2], epoch=int(match[1]), moving=match[3] is not None)


@dataclass(frozen=True, slots=True)
class Notice:
    """The placements of a host's apps. The formula applies to the apps that are not listed.

    Attributes:
        generation: the generation of the sender's shared state. It orders notices, which epochs
            cannot do, because the epoch starts over once a deleted app has been forgotten.
        confirmed_age: how many seconds ago the sender last confirmed with NATS that it had every
            change, or None if it has not.
    """

    generation: int
    placements: Mapping[str, Placement]
    confirmed_age: int | None = None

    def text(self, max_bytes: int) -> str:
        """Return the form that `parse_notice` reads, without the placements that do not fit."""
        confirmed = "" if self.confirmed_age is None else f"; confirmed={self.confirmed_age}"
        parts = [f"generation={self.generation}{confirmed}"]
        size = len(parts[0])
        for app_id, placement in self.placements.items():
            part = f"{quote(app_id, safe='')}; {placement.text}"
            size += len(part) + 2
            if size > max_bytes:
                break
            parts.append(part)
        return ", ".join(parts)


def parse_notice(text: str) -> Notice | None:
    """Parse a notice, or return None if it is malformed."""
    first, *entries = text.split(", ")
    generation = _GENERATION.fullmatch(first)
    if generation is None:
        return None
    placements = {}
    for entry in entries:
        app_id, _, rest = entry.partition("; ")
        placement = parse_placement(rest)
        if placement is None:
            return None
        placements[unquote(app_id)] = placement
    confirmed_age = None if generation[2] is None else int(generation[2])
    return Notice(int(generation[1]), placements, confirmed_age)
