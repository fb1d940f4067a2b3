"""Tracks which hosts have the cluster's next key.

Hosts report their keys in each handshake. These reports are kept in memory, so a host that has not
connected since the gateway started is `unknown`, never wrongly `ready`.
"""

import math
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

from smartgw.base.wording import summarize_names
from smartgw.control.context import Context
from smartgw.control.health.problems import ROTATION_UNFINISHED
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.registry.pool import Pool
from smartgw.settings.keys import load_cluster_identity
from smartgw.telemetry.problem import Finding
from smartgw_hosts.protocol.identity import PublicKey

_MAX_REMEMBERED: Final = 50_000
"""Maximum number of hosts whose cluster keys are remembered after they disconnect."""
_CHECK_IN_SECONDS: Final = 15.0
"""Time without a check-in after which a host on NATS must be checking in with another gateway."""


class PinState(StrEnum):
    """How a host's stored keys compare with the cluster's keys."""

    READY = "ready"
    """The host has stored exactly the cluster's keys, or it verifies certificates instead."""
    MISSING_KEY = "missing_key"
    RETIRED_KEY = "retired_key"
    """The host has all current keys, but also accepts a key that the cluster no longer lists."""
    UNKNOWN = "unknown"
    """The host has not connected since this gateway started, or does not report its keys."""


@dataclass(frozen=True, slots=True)
class HostPins:
    """The cluster keys that a host has stored. `pins` is None if they are unknown."""

    host_id: str
    connected: bool
    state: PinState
    pins: tuple[PublicKey, ...] | None


def pin_state(pins: Collection[PublicKey] | None, keys: Sequence[PublicKey]) -> PinState:
    """Compare the keys that a host has reported with the cluster's keys."""
    if pins is None:
        return PinState.UNKNOWN
    if not pins or set(pins) == set(keys):
        return PinState.READY
    return PinState.RETIRED_KEY if set(pins).issuperset(keys) else PinState.MISSING_KEY


class ReportedPins(NamedTuple):
    """The cluster keys from a host's last handshake, and whether the host was enrolled then."""

    host_key: PublicKey
    pins: tuple[PublicKey, ...] | None
    enrolled: bool
    checked_in_at: float = math.inf


class KeyTracker:
    """The cluster's keys, and the keys that each host has reported to this gateway."""

    def __init__(self, gateway: Context, pool: Pool, hosts: TunneledHosts) -> None:
        self._gateway = gateway
        self._pool = pool
        self._hosts = hosts
        self.identity = load_cluster_identity(gateway.settings)
        self.own_key = None if self.identity is None else self.identity.public_key
        self._pins: dict[str, ReportedPins] = {}

    @property
    def listed_keys(self) -> tuple[PublicKey, ...]:
        """The cluster's keys in the directory."""
        return self._gateway.view.own_keys

    @property
    def cluster_keys(self) -> tuple[PublicKey, ...]:
        """The keys that a host should pin, beginning with the key that this gateway uses."""
        if self.own_key is None:
            return ()
        return tuple(dict.fromkeys((self.own_key, *self.listed_keys)))

    def remember(self, host_id: str, reported: ReportedPins) -> None:
        """Store a host's report, and forget the oldest report if there are too many."""
        self._pins.pop(host_id, None)
        if len(self._pins) >= _MAX_REMEMBERED:
            del self._pins[next(iter(self._pins))]
        self._pins[host_id] = reported

    def host_pins(self) -> Iterator[HostPins]:
        """Yield the stored cluster keys of every host that may use tunnels, sorted by id.

        An enrollment does not say how its host connects, so this includes all enrolled hosts that
        are not known from NATS, and the hosts on NATS that check in with this gateway.
        """
        cluster = self._gateway.settings.cluster
        keys = self.cluster_keys
        wall = time.time()
        found = {host_id: entry.pins for host_id, entry in self._pins.items() if not entry.enrolled}
        for host_id, enrollment in self._pool.enrollments.items():
            expired = enrollment.expires is not None and enrollment.expires <= wall
            if enrollment.cluster == cluster and not expired:
                reported = self._pins.get(host_id)
                on_nats = self._pool.record(host_id) is not None
                if reported is not None and reported.host_key == enrollment.key:
                    if not on_nats or time.monotonic() < reported.checked_in_at + _CHECK_IN_SECONDS:
                        found[host_id] = reported.pins
                elif not on_nats:
                    found[host_id] = None
        return (
            HostPins(
                host_id=host_id,
                connected=host_id in self._hosts.boots or self._pool.record(host_id) is not None,
                state=pin_state(found[host_id], keys),
                pins=found[host_id],
            )
            for host_id in sorted(found)
        )

    def hosts_behind(self) -> list[str]:
        """Return the IDs of the hosts that have not confirmed all of the cluster's keys."""
        behind = (PinState.MISSING_KEY, PinState.UNKNOWN)
        return [host.host_id for host in self.host_pins() if host.state in behind]

    def findings(self) -> Iterator[Finding]:
        """Yield a finding if a manual rotation, which has no key chain, could lock out hosts."""
        is_manual = not self._gateway.extensions.members_of(self._gateway.settings.cluster)
        if is_manual and len(self.cluster_keys) > 1:
            hosts = self.hosts_behind()
            if hosts:
                facts = {
                    "title": "cluster key",
                    "why": f"these hosts have not confirmed both keys: {summarize_names(hosts)}",
                    "next": "Start the offline hosts before you switch keys, or they will be "
                    "locked out. To list them: smartgw gateways cluster-keys",
                }
                yield Finding(ROTATION_UNFINISHED, facts)
