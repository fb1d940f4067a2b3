"""What the control plane and the data planes exchange about tunnels."""

from collections.abc import Mapping, Sequence
from typing import Final

from smartgw.proxy.worker.topics import Call, Event, Stage, Topic
from smartgw.routing.tunnels import (
    AdmittedTunnel,
    AskedOpening,
    EndedTunnel,
    RefusedTunnel,
    TunnelPlace,
)

PLACES: Final = Topic[Sequence[TunnelPlace]]("tunnel places", Stage.IMMEDIATE)
"""The processes that need tunnels."""
HANDOVER_BEGAN: Final = Event[None]("tunnel handover began")
"""Requests should wait longer for each host's first tunnel."""
ADMIT: Final = Call[AskedOpening, AdmittedTunnel | RefusedTunnel]("admit tunnel")
ENDED: Final = Event[EndedTunnel]("tunnel ended")
ROUND_TRIPS: Final = Event[tuple[str, Mapping[int, float]]]("tunnel round trips")
"""A process's `place_id`, and the round trips of its tunnels in seconds, by their number."""
