"""Splits callers among a route's upstreams, keeping each on the same upstream (15.12)."""

from collections.abc import Sequence
from hashlib import sha256


def upstreams_of(
    to: Sequence[tuple[str, int]], app_id: str, route: str, caller: str
) -> tuple[str, ...]:
    """Return the caller's assigned upstream, followed by the fallback upstreams.

    Upstreams with weight 0 get no traffic. The result is deterministic, so all gateways agree.
    """
    serving = [(name, weight) for name, weight in to if weight]
    if len(serving) > 1:
        text = f"{app_id}\0{route}\0{caller}".encode(errors="surrogateescape")
        total = sum(weight for _, weight in serving)
        point = int.from_bytes(sha256(text).digest()[:4], "big") * total >> 32
        index = 0
        while point >= serving[index][1]:
            point -= serving[index][1]
            index += 1
        serving = serving[index:] + serving[:index]
    return tuple([name for name, _ in serving])
