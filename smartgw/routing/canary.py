"""A rollout as the data path sees it: its new rules, and the side of a request."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from smartgw.base.errors import Reason
from smartgw.base.telemetry.traffic_counts import SideKey
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.snapshot import Snapshot
from smartgw.routing.table import AppUpdate, PlatformUpdate


@dataclass(frozen=True, slots=True)
class Trial:
    """The new rules of a rollout, and who has them at this gateway (contract 16.10).

    Attributes:
        step: that of the rollout. Requests are counted for each step apart.
        share: percent of the callers, 0 at a gateway that is in no wave yet.
        apps: the changed apps. With a share of 0 they come without their rules.
        gone: the ids of the deleted apps.
        platform: the plugins for all apps, None if they stay as they are.
    """

    rollout_id: str
    step: int
    share: int
    apps: tuple[AppUpdate, ...]
    gone: tuple[str, ...]
    platform: PlatformUpdate | None


@dataclass(frozen=True, slots=True)
class RolloutSide:
    """The old or the new rules, chosen once for a request (contract 16.7, 16.10).

    Attributes:
        table: returns the routing table of this side, with the present hosts.
        platform: the plugins for all apps, None if they cannot be read.
        cookie: the value of a new cookie that keeps the caller on its side, or None.
        keys: the rollouts that concern the request, and its side in each.
        count: takes `keys`, and the status and the reason with which the request ends.
    """

    table: Callable[[], Snapshot]
    platform: tuple[PluginEntry, ...] | None
    cookie: bytes | None
    keys: Sequence[SideKey]
    count: Callable[[Sequence[SideKey], int, Reason | None], None]
