"""The counters and latency histograms of the data plane."""

# ruff: noqa: RUF009 (the helpers return dataclass fields)

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from enum import StrEnum
from functools import partial
from itertools import pairwise
from typing import Any, Final

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.telemetry.labels import TokenFault, TokenKind, TunnelEnd
from smartgw_hosts.protocol.challenge import Proof
from smartgw_hosts.tunnel.opening import OpeningFault

# Bucket bounds in seconds. They start below a millisecond to show the gateway's own overhead, and
# end at the default timeout.
_DURATIONS: Final = (
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    30.0,
)

# No `slots=True`: mypyc does not support it, and compiled classes have fixed attributes anyway.


@dataclass(eq=False)
class Histogram:
    """Counts observations in buckets.

    `bounds` are in ascending order, and `counts` has an extra bucket for larger values.
    """

    bounds: tuple[float, ...] = _DURATIONS
    counts: list[int] = field(default_factory=list)
    total: float = 0.0

    def __post_init__(self) -> None:
        if not self.bounds or any([a >= b for a, b in pairwise(self.bounds)]):
            raise ValueError(f"bounds must be strictly increasing: {self.bounds}")
        self.counts = self.counts or [0] * (len(self.bounds) + 1)

    def observe(self, value: float) -> None:
        """Count one observation."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def add(self, other: "Histogram") -> None:
        """Add the observations of a histogram with the same bounds."""
        for index, count in enumerate(other.counts):
            self.counts[index] += count
        self.total += other.total


class StoreFault(StrEnum):
    """Why Redis could not be used for rate limiting. Appears in metrics and the status."""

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


def _counter(text: str) -> Any:
    return field(default=0, metadata={"kind": "counter", "help": text})


def _gauge(text: str) -> Any:
    return field(default=0, metadata={"kind": "gauge", "help": text})


def _labeled(label: str, values: Iterable[str], text: str) -> Any:
    metadata = {"kind": "counter", "help": text, "label": label}
    return field(default_factory=partial(dict.fromkeys, values, 0), metadata=metadata)


@dataclass(eq=False, repr=False)
class Counters:
    """The counters and gauges of one process.

    A field declared with `_counter` or `_labeled` is exposed as `smartgw_<name>_total`, and one
    declared with `_gauge` as `smartgw_<name>`. All fields are summed over the workers.

    Attributes:
        requests: finished requests by the first digit of the status, 0 without a response.
        refused: those requests that ended with an error response from the gateway itself.
        links_opened, links_accepted: connections to and from other clusters' gateways.
    """

    requests: list[int] = field(default_factory=([0] * 6).copy)
    refused: list[int] = field(default_factory=([0] * 6).copy)
    duration: Histogram = field(default_factory=Histogram)
    links_opened: int = 0
    links_accepted: int = 0
    own_errors: dict[Reason, int] = _labeled(
        "reason", Reason, "Error responses of the gateway itself."
    )
    capacity_delayed: dict[CapacityLimit, int] = _labeled(
        "limit", CapacityLimit, "Requests that had to wait because of a capacity limit."
    )
    capacity_rejected: dict[CapacityLimit, int] = _labeled(
        "limit", CapacityLimit, "Requests and connections rejected by a capacity limit."
    )
    in_flight: int = _gauge("Requests in progress.")
    received: int = _counter("Bytes of request bodies.")
    sent: int = _counter("Bytes of response bodies.")
    attempts_failed: int = _counter("Failed attempts to connect to a host.")
    downstream_aborts: int = _counter("Requests whose client disconnected.")
    connections: int = _gauge("Open client connections.")
    connections_total: int = _counter("Client connections.")
    connections_refused: int = _counter("Client connections above a limit.")
    handshakes: int = _counter("TLS handshakes of clients and peers.")
    handshakes_failed: dict[HandshakeFault, int] = _labeled(
        "reason", HandshakeFault, "Failed TLS handshakes of clients and peers."
    )
    floods: int = _counter("HTTP/2 connections closed because of a flood.")
    upgrades: int = _counter("Upgrades to WebSocket.")
    relays: int = _gauge("Upgraded connections.")
    tunnels: int = _gauge("Connections that hosts have opened.")
    tunnel_ends: dict[TunnelEnd, int] = _labeled("reason", TunnelEnd, "Ended tunnels.")
    openings_refused: dict[OpeningFault, int] = _labeled(
        "reason", OpeningFault, "Refused attempts of hosts to open a tunnel."
    )
    upstream_connections: int = _gauge("Open connections to hosts.")
    upstream_connections_total: int = _counter("Connections to hosts.")
    upstream_failures: int = _counter("Connections to hosts that failed.")
    link_failures: dict[Proof, int] = _labeled(
        "reason", Proof, "Failed handshakes with peers' gateways."
    )
    links_refused: dict[TokenFault, int] = _labeled(
        "reason", TokenFault, "Refused handshakes of peers' gateways."
    )
    marks: int = _counter("Valid forward tokens.")
    marks_refused: dict[TokenFault, int] = _labeled("reason", TokenFault, "Refused forward tokens.")
    forwards: dict[TokenKind, int] = _labeled("kind", TokenKind, "Requests forwarded to peers.")
    forwards_received: dict[TokenKind, int] = _labeled(
        "kind", TokenKind, "Requests that peers forwarded to this gateway."
    )
    epochs_differed: int = _counter(
        "Forwarded requests between gateways with different directories."
    )
    failovers: int = _counter("Responses from another cluster than the intended one.")
    retries: int = _counter("Requests that were sent again.")
    peers_set_aside: int = _counter("How often the circuit breaker of a peer opened.")
    misplaced: int = _counter("Writes that a host refused because another cluster owns the app.")
    passed_on: int = _counter(
        "Requests that the next upstream of a route got, because the first had no host."
    )
    model_fallbacks: dict[FallbackCause, int] = _labeled(
        "reason", FallbackCause, "Calls that moved from one model server to another."
    )
    model_cooldowns: int = _counter("How often a model server began a cooldown.")
    limited: dict[str, int] = _labeled(
        "window",
        ("app", "unknown", "gateway", "metered"),
        "Requests over the rate limit, by kind of window.",
    )
    limit_alone: int = _counter("Rate limit decisions without the shared store.")
    limit_callers: int = _gauge("Callers with a window of their own.")
    limit_squeezed: int = _counter("Callers that shared a window because of rates.callers.")
    meter_unavailable: int = _counter("Metered calls refused with 503 without the shared store.")
    store_checks: int = _counter("Windows checked in the store.")
    store_trips: int = _counter("Round trips to the store.")
    store_faults: dict[StoreFault, int] = _labeled(
        "reason", StoreFault, "Failures of the store of the rate limits."
    )
    sockets_exhausted: int = _gauge("Processes that recently had no free port or file descriptor.")
    store_away: int = _gauge("Processes without connection to the store of the rate limits.")


_FIELDS: Final = {one.name: one for one in fields(Counters)}


def exported(counters: Counters) -> dict[str, Any]:
    """Return the counters by name, for sending to another process."""
    return {name: getattr(counters, name) for name in _FIELDS}


def add(total: Counters, part: Mapping[str, Any], *, ended: bool = False) -> None:
    """Add exported counters to `total`. For a process that has `ended`, skip its gauges."""
    for name, value in part.items():
        if not ended or _FIELDS[name].metadata.get("kind") != "gauge":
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
