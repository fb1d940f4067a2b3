"""Tracks which tunnel hosts are ready for the cluster's next key (contract 13.4).

A host reports the keys that it has stored in each handshake. The reports are kept in memory, so a
host that has not connected since the gateway started is `unknown`, never wrongly `ready`.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum

from smartgw_hosts.protocol.identity import PublicKey


class PinState(StrEnum):
    """How a host's stored keys compare with the cluster's keys."""

    READY = "ready"
    """It has stored exactly the cluster's keys, or it verifies certificates instead."""
    MISSING_KEY = "missing_key"
    RETIRED_KEY = "retired_key"
    """It has all current keys, but also accepts a key that the cluster no longer lists."""
    UNKNOWN = "unknown"
    """It has not connected since this gateway started, or does not report its keys."""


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
