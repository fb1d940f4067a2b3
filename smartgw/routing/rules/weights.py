"""Splits callers or requests among a route's upstreams."""

from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final

from smartgw.routing.rules.document import MAX_EXCLUDED_UPSTREAMS, HostSubset

POINT_BITS: Final = 32
"""The size of the number that selects an upstream."""


def remaining_hosts(to: Sequence[tuple[str, int]], upstreams: Mapping[str, object]) -> HostSubset:
    """Return what `hosts` means in a route: the hosts that its other upstreams do not select."""
    weighted: list[HostSubset] = []
    disabled: list[HostSubset] = []
    for name, weight in to:
        upstream = upstreams.get(name)
        if not isinstance(upstream, HostSubset) or upstream.group:
            continue
        # An upstream without a version or a region is only another name for all the hosts.
        if upstream.version is not None or upstream.region is not None:
            (weighted if weight else disabled).append(upstream)
    # The upstreams with weight 0 are always excluded, because their hosts must get nothing.
    room = max(0, MAX_EXCLUDED_UPSTREAMS - len(disabled))
    return HostSubset(without=(*disabled, *weighted[:room]))


def upstreams_of(
    to: Sequence[tuple[str, int]], app_id: str, route: str, caller: str
) -> tuple[str, ...]:
    """Return the caller's assigned upstream, followed by the fallback upstreams.

    The result is deterministic, so all gateways agree.
    """
    text = f"{app_id}\0{route}\0{caller}".encode(errors="surrogateescape")
    return upstreams_at(to, int.from_bytes(sha256(text).digest()[: POINT_BITS // 8], "big"))


def upstreams_at(to: Sequence[tuple[str, int]], point: int) -> tuple[str, ...]:
    """Return the upstream whose share contains a point, followed by the fallback upstreams.

    `point` is a number of `POINT_BITS` bits. Upstreams with weight 0 get no traffic.
    """
    serving = [(name, weight) for name, weight in to if weight]
    if len(serving) > 1:
        total = sum(weight for _, weight in serving)
        offset = point * total >> POINT_BITS
        index = 0
        while offset >= serving[index][1]:
            offset -= serving[index][1]
            index += 1
        serving = serving[index:] + serving[:index]
    return tuple([name for name, _ in serving])
