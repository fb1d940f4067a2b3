"""Tracks counter increases, and reports the capacity limits reached in the last minute."""

import json
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from typing import Final

from smartgw.base.capacity import CapacityLimit
from smartgw.control.health.problems import LIMIT_REACHED
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.problem import Finding, Severity

_HOST_LIMITS: Final = (
    CapacityLimit.CLIENT_SHARE,
    CapacityLimit.CONNECTIONS_PER_HOST,
    CapacityLimit.HOST_STREAMS,
    CapacityLimit.TUNNEL_STREAMS,
)
_PER_ADDRESS_LIMITS: Final = (
    CapacityLimit.CLIENT_BUFFERS,
    CapacityLimit.CLIENT_SHARE,
    CapacityLimit.CONNECTIONS_PER_ADDRESS,
)
_MEMORY_LIMITS: Final = (CapacityLimit.CLIENT_BUFFERS, CapacityLimit.MEMORY)
_MAX_NAMED: Final = 5
_MEMORY_FIXES: Final = {
    # `ip_filter` is no help against a client, because it closes no connections.
    "client": (
        "The gateway ended requests or connections of {names}, which held the most memory. "
        "If that client is unwanted, block it in your firewall. "
        "If it is your own proxy, add it to proxy.trusted_proxies."
    ),
    "tenant": (
        "The gateway closed tunnels of tenant {names}, whose hosts held the most memory. "
        "To free that memory, run: smartgw tenants suspend {first}."
    ),
    "apps": (
        "The gateway closed tunnels of the hosts that may serve {names}, which held the most "
        "memory. Find them with smartgw hosts, and restart them or run: smartgw hosts revoke HOST."
    ),
    "host": (
        "The gateway closed connections to host {names}, which had stopped reading and held the "
        "most memory. Restart its app, or run: smartgw hosts revoke {first}."
    ),
}


class CapacityWatch:
    """Watches the counters of all processes. Call `findings` regularly, with monotonic times."""

    def __init__(self) -> None:
        self._delayed = {limit: CounterWindow() for limit in CapacityLimit}
        self._rejected = {limit: CounterWindow() for limit in CapacityLimit}

    def has_busy_host(self, delays: Mapping[CapacityLimit, int], now: float) -> bool:
        """Return whether a request has waited for a full host in the last minute."""
        return any(self._delayed[limit].increase(delays[limit], now) for limit in _HOST_LIMITS)

    def was_low_on_memory(self, rejections: Mapping[CapacityLimit, int], now: float) -> bool:
        """Return whether a request or connection was ended to free memory in the last minute."""
        return any(
            self._rejected[limit].increase(rejections[limit], now) for limit in _MEMORY_LIMITS
        )

    def findings(
        self,
        delays: Mapping[CapacityLimit, int],
        rejections: Mapping[CapacityLimit, int],
        now: float,
        causes: Collection[str] = (),
        memory_holders: Collection[str] = (),
    ) -> Iterator[Finding]:
        """Yield a single finding that lists all limits reached, given the cumulative totals.

        `causes` are the client addresses that have filled a host, as in `RecentCauses`.
        `memory_holders` are the clients, tenants, apps and hosts that have lost requests or
        connections because they held the most memory.
        """
        reached: dict[CapacityLimit, str] = {}
        severity = Severity.INFO
        for limit in CapacityLimit:
            delayed = self._delayed[limit].increase(delays[limit], now)
            rejected = self._rejected[limit].increase(rejections[limit], now)
            if delayed > 0 or rejected > 0:
                reached[limit] = f"{limit} ({delayed:,} delayed, {rejected:,} rejected)"
            # Any client can hit its own per-address limit, which must not page anyone.
            if rejected > 0 and limit not in _PER_ADDRESS_LIMITS:
                severity = Severity.WARNING
        if reached:
            facts = {
                "limits": ", ".join(reached.values()) + " in the last minute",
                "next": " ".join([*_memory_fixes(memory_holders), *_fixes(reached, causes)]),
            }
            yield Finding(LIMIT_REACHED, facts, severity=severity)


def _memory_fixes(holders: Collection[str]) -> Iterator[str]:
    """Yield the advice about memory for each kind of holder, which the first word tells apart."""
    names_by_kind: dict[str, list[str]] = {}
    for holder in sorted(holders):
        kind, _, name = holder.partition(" ")
        if kind not in _MEMORY_FIXES:
            kind, name = "client", holder
        names_by_kind.setdefault(kind, []).append(name)
    for kind, names in names_by_kind.items():
        yield _MEMORY_FIXES[kind].format(names=", ".join(names[:_MAX_NAMED]), first=names[0])


def _fixes(reached: Collection[CapacityLimit], causes: Collection[str]) -> Iterator[str]:
    """Yield the advice. More hosts do not help against a client that would fill them too."""
    addresses = sorted(set(causes) - {""})[:_MAX_NAMED]
    if addresses:
        yield (
            f"Most of a busy host's requests came from one client: {', '.join(addresses)}. "
            "If it is unwanted, add this plugin to the app's rules (smartgw apps rules set): "
            f"ip_filter = {{ deny = {json.dumps(addresses)} }}. "
            "If it is your own proxy, add it to proxy.trusted_proxies."
        )
    explained = _HOST_LIMITS if addresses and "" not in causes else ()
    yield from (limit.fix for limit in reached if limit not in explained)


def exhaustion_findings(counters: Counters) -> Iterator[Finding]:
    """Yield a finding if a process recently ran out of ports or file descriptors."""
    if counters.sockets_exhausted:
        facts = {
            "limits": "it has no free local port or file descriptor for new connections",
            "next": CapacityLimit.LOCAL_SOCKETS.fix,
        }
        yield Finding(LIMIT_REACHED, facts, severity=Severity.CRITICAL)


MINUTE: Final = 60.0


class CounterWindow:
    """Measures a counter's increase over the last minute. Times are monotonic."""

    __slots__ = ("_samples",)

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()

    def increase(self, total: int, now: float) -> int:
        """Record the current total, and return the increase over the last minute."""
        samples = self._samples
        if not samples or samples[-1][1] != total:
            samples.append((now, total))
        # Keep the last sample from before the window as the baseline.
        while len(samples) > 1 and samples[1][0] <= now - MINUTE:
            samples.popleft()
        return total - samples[0][1]
