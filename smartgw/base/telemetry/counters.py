"""The counters of the data path (contract 11.3)."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.telemetry.histogram import Histogram
from smartgw.base.telemetry.labels import TokenFault, TokenKind, TunnelEnd
from smartgw_hosts.protocol.challenge import Proof
from smartgw_hosts.tunnel.opening import OpeningFault

NAMES: Final = (
    "attempts_failed",
    "capacity_delayed",
    "capacity_rejected",
    "connections",
    "connections_refused",
    "connections_total",
    "downstream_aborts",
    "duration",
    "epochs_differed",
    "floods",
    "failovers",
    "forwards",
    "forwards_received",
    "handshakes",
    "handshakes_failed",
    "in_flight",
    "limit_alone",
    "limit_callers",
    "limit_squeezed",
    "limited",
    "link_failures",
    "links_accepted",
    "links_opened",
    "links_refused",
    "marks",
    "marks_refused",
    "meter_unavailable",
    "misplaced",
    "model_cooldowns",
    "model_fallbacks",
    "openings_refused",
    "own_errors",
    "passed_on",
    "peers_set_aside",
    "received",
    "refused",
    "relays",
    "requests",
    "retries",
    "sent",
    "sockets_exhausted",
    "store_away",
    "store_checks",
    "store_faults",
    "store_trips",
    "tunnel_ends",
    "tunnels",
    "upgrades",
    "upstream_connections",
    "upstream_connections_total",
    "upstream_failures",
)
"""The attributes of Counters, because mypyc does not provide `__slots__`."""


class StoreFault(StrEnum):
    """Why the store of the rate limits could not be used. Metrics and status show it."""

    NOT_TRIED = "not_tried"
    REFUSED = "refused"
    NAME = "name"
    TLS = "tls"
    AUTH = "auth"
    CLOSED = "closed"
    LATE = "late"
    LOADING = "loading"
    READONLY = "readonly"
    MEMORY = "memory"
    MOVED = "moved"
    ANSWER = "answer"
    CLOCK = "clock"


class HandshakeFault(StrEnum):
    """Why a TLS handshake with a client failed."""

    CROWDED = "crowded"
    MALFORMED = "malformed"
    TIMEOUT = "timeout"
    UNKNOWN_NAME = "unknown_name"


class FallbackCause(StrEnum):
    """Why a call moved from one model server to another."""

    DECLINED = "declined"
    ERROR = "error"
    RESET = "reset"
    UNREACHABLE = "unreachable"


class Counters:
    """The counters and gauges of one process.

    Attributes:
        requests: by the first digit of the status, 0 without a response.
        refused: those of them that ended with an error of our own.
        capacity_delayed, capacity_rejected: requests that a capacity limit queued or rejected.
        links_opened, links_accepted: connections to and from peers' gateways.
        marks, marks_refused: valid and refused forward tokens.
        forwards: attempts at peers.
        retries: requests that were sent again.
        failovers: responses from another cluster than the intended one.
        peers_set_aside: how often a peer's circuit breaker opened.
        passed_on: requests that the next upstream of a route got.
        misplaced: writes that a host refused because another cluster owns the app.
        limited: requests over the rate limit, by kind of window.
        limit_alone: rate limit decisions without the shared store.
        limit_callers, sockets_exhausted, store_away: gauges of the present state.
    """

    __slots__ = NAMES

    def __init__(self) -> None:
        self.requests = [0] * 6
        self.refused = [0] * 6
        self.duration = Histogram()
        self.own_errors = dict.fromkeys(Reason, 0)
        self.capacity_delayed = dict.fromkeys(CapacityLimit, 0)
        self.capacity_rejected = dict.fromkeys(CapacityLimit, 0)
        self.in_flight = 0
        self.received = 0
        self.sent = 0
        self.attempts_failed = 0
        self.downstream_aborts = 0
        self.connections = 0
        self.connections_total = 0
        self.connections_refused = 0
        self.handshakes = 0
        self.handshakes_failed = dict.fromkeys(HandshakeFault, 0)
        self.floods = 0
        self.upgrades = 0
        self.relays = 0
        self.tunnels = 0
        self.tunnel_ends = dict.fromkeys(TunnelEnd, 0)
        self.openings_refused = dict.fromkeys(OpeningFault, 0)
        self.upstream_connections = 0
        self.upstream_connections_total = 0
        self.upstream_failures = 0
        self.links_opened = 0
        self.link_failures = dict.fromkeys(Proof, 0)
        self.links_accepted = 0
        self.links_refused = dict.fromkeys(TokenFault, 0)
        self.marks = 0
        self.marks_refused = dict.fromkeys(TokenFault, 0)
        self.forwards = dict.fromkeys(TokenKind, 0)
        self.forwards_received = dict.fromkeys(TokenKind, 0)
        self.epochs_differed = 0
        self.failovers = 0
        self.retries = 0
        self.peers_set_aside = 0
        self.misplaced = 0
        self.passed_on = 0
        self.model_fallbacks = dict.fromkeys(FallbackCause, 0)
        self.model_cooldowns = 0
        self.limited = {"app": 0, "unknown": 0, "gateway": 0, "metered": 0}
        self.limit_alone = 0
        self.limit_callers = 0
        self.limit_squeezed = 0
        self.meter_unavailable = 0
        self.store_checks = 0
        self.store_trips = 0
        self.store_faults = dict.fromkeys(StoreFault, 0)
        self.sockets_exhausted = 0
        self.store_away = 0


HELD = frozenset(
    (
        "connections",
        "in_flight",
        "relays",
        "tunnels",
        "upstream_connections",
        "limit_callers",
        "sockets_exhausted",
        "store_away",
    )
)
"""Gauges, which end with their process."""


def exported(counters: Counters) -> dict[str, Any]:
    """Return the counters by name, as another process can get them."""
    return {name: getattr(counters, name) for name in NAMES}


def add(total: Counters, part: Mapping[str, Any], *, ended: bool = False) -> None:
    """Add exported counters to `total`. For a process that has `ended`, skip its gauges."""
    for name, value in part.items():
        if not ended or name not in HELD:
            setattr(total, name, _sum(getattr(total, name), value))


def _sum(into: Any, value: Any) -> Any:
    if isinstance(into, Histogram):
        into.add(value)
        return into
    if isinstance(into, dict):
        return {key: count + value[key] for key, count in into.items()}
    if isinstance(into, list):
        return [a + b for a, b in zip(into, value, strict=True)]
    return into + value
