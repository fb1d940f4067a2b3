"""Tracks the downtime of gateways, which is stored once for all apps. Times are Unix seconds."""

from collections.abc import Mapping
from enum import StrEnum, auto
from typing import Final

from smartgw.features.status.outages.records import GatewayReason, Outage

MESSAGES: Final[Mapping[GatewayReason, str]] = {
    "gateway_stopped": "The gateway was stopped or drained.",
    "gateway_crashed": "The gateway crashed or was killed, or its machine went down.",
    "gateway_stalled": "The gateway was frozen, or its machine was paused.",
    "gateway_memory_full": "The gateway refused connections, because its memory was full.",
    "gateway_unreachable": "The gateway was down, or cut off from the other gateways.",
}


class Ending(StrEnum):
    """How the last process ended. A process that is running has stored `CRASHED`."""

    CRASHED = auto()
    STOPPED = auto()
    REPLACED = auto()
    """It handed over to a successor without a gap. A new history also begins this way."""


def downtime(gateway: str, reason: GatewayReason, start: float, end: float | None = None) -> Outage:
    return Outage("", gateway, "", start, end, "down", reason, MESSAGES[reason])


def downtime_before_start(
    gateway: str, ending: Ending, last_alive: float, ongoing: Outage | None
) -> Outage | None:
    """Return the downtime that lasts until a new process is ready.

    Args:
        ongoing: The downtime in which the previous process ended. It names the cause, such as the
            full memory for which that process was killed.
    """
    if ongoing is not None:
        return ongoing._replace(end=None)
    if ending is Ending.REPLACED:
        return None
    reason: GatewayReason = "gateway_stopped" if ending is Ending.STOPPED else "gateway_crashed"
    return downtime(gateway, reason, last_alive)


class Downtimes:
    """The gateways that are down now, as this gateway sees it."""

    def __init__(self) -> None:
        self.ongoing: dict[str, Outage] = {}

    def update(self, down: Mapping[str, Outage], now: float) -> list[Outage]:
        """Set the gateways that are down, and return the downtimes that began or ended."""
        began = {name: outage for name, outage in down.items() if name not in self.ongoing}
        ended = [self.ongoing.pop(name) for name in self.ongoing.keys() - down.keys()]
        self.ongoing |= began
        return [*began.values(), *(item._replace(end=max(item.start, now)) for item in ended)]
