"""Tests rate limits at full scale: random histories, shared keys, many callers (6.1, 6.7).

`python -m tests.e2e.drills.limits [histories|callers|flood]...` prints its result last. It exits
with 1 if the in-memory limiter and the Lua script disagree, a limit is exceeded, or a busy caller's
window is reset. Shorter versions are in tests/*/admission and
tests/e2e/proxy/test_limits_shared.py.
"""

from __future__ import annotations

import argparse
import resource
import sys
import time
from collections.abc import Callable, Iterator, Sequence

from smartgw.base.client_ip import client_ip_key
from smartgw.base.clock import SECOND
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import MAX_OVERFLOW_WINDOWS, Table
from tests.support.concurrent_requests import send_concurrently
from tests.support.gateway import Cluster
from tests.support.lua_limiter import Script, compare
from tests.support.servers import Valkey

HISTORIES, TIMES, CALLERS = 100_000, 20, 5_000_000
CAPACITY, LIMIT = 200_000, 600


def histories(scale: float) -> tuple[str, bool]:
    """Compare the in-memory limiter and the Lua script on random histories."""
    count = round(HISTORIES * scale)
    with Valkey() as server:
        script = Script(server)
        try:
            refused = sum(
                compare(script, range(start, min(count, start + 1_000)))
                for start in range(0, count, 1_000)
            )
        finally:
            script.close()
    return f"{count} histories agree, {refused} charges in them refused", True


def callers(scale: float) -> tuple[str, bool]:
    """Repeatedly race 50 clients of one caller over 3 gateways for a limit of 600."""
    times = max(1, round(TIMES * scale))
    cluster = Cluster("callers", enrolled=8)
    try:
        with Valkey() as valkey:
            changes = {
                "rate_limits": {"requests": LIMIT},
                "redis": {"servers": [valkey.url], "timeout": 1.0},
                "proxy": {"trusted_proxies": ["127.0.0.1/32"]},
            }
            gateways = [cluster.gateway(changes) for _ in range(3)]
            host = cluster.host()
            found = [
                send_concurrently(gateways, host, f"X-Forwarded-For: 198.51.100.{number}", 50, 14)
                for number in range(times)
            ]
    finally:
        cluster.stop()
    exact = sum(statuses.count(200) == LIMIT for statuses in found)
    return f"exactly {LIMIT} admitted in {exact} of {times}", exact == times


def addresses() -> Iterator[str]:
    """Distinct callers of every kind: IPv4, mapped, NAT64, and IPv6 in one /48 and in many."""
    number = 0
    while True:
        number += 1
        low = f"{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"
        yield f"11.{low}"
        yield f"::ffff:12.{low}"
        yield f"64:ff9b::13.{low}"
        yield f"2001:db8:1:{number >> 16:x}::{number & 0xFFFF:x}"
        yield f"2600:{number >> 12 & 0xFFFF:x}:{number & 0xFFF:x}::1"


def flood(scale: float) -> tuple[str, bool]:
    """Add millions of callers in one window, next to a caller that has reached its limit."""
    count = round(CALLERS * scale)
    table = Table(Span.of(60), CAPACITY)
    for _ in range(LIMIT):
        table.find("busy", 0).charge(0, 1, LIMIT, table.span)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    start, refused = time.perf_counter(), 0
    source = addresses()
    for number in range(count):
        # Stay within 50 s so that no window expires.
        now = number * 50 * SECOND // count
        key = ("app", "shop", client_ip_key(next(source)))
        refused += table.find(key, now).charge(now, 1, LIMIT, table.span) > 0
        if number % 100_000 == 0:
            table.evict_idle(now)
    us_per_caller = (time.perf_counter() - start) / count * 1e6
    growth_mib = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024
    busy = table.find("busy", 50 * SECOND).charge(50 * SECOND, 1, LIMIT, table.span) > 0
    # A /48 counts as one caller and is rejected after 600 requests like any other.
    expected_rejections = count // 5 - LIMIT
    figure = (
        f"{count} callers: {len(table)} windows, +{growth_mib:.0f} MiB, {us_per_caller:.1f} us "
        "each, busy caller "
        f"{'still refused' if busy else 'BEGAN ANEW'}, {refused - expected_rejections} refused "
        "beside one /48"
    )
    return figure, busy and len(table) <= CAPACITY + MAX_OVERFLOW_WINDOWS and growth_mib < 200


DRILLS: dict[str, Callable[[float], tuple[str, bool]]] = {
    "histories": histories,
    "callers": callers,
    "flood": flood,
}


def main(argv: Sequence[str]) -> int:
    """Run the drills and print the results."""
    parser = argparse.ArgumentParser("limits", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", choices=[*DRILLS, []], help="all by default")
    parser.add_argument("--scale", type=float, default=1.0, help="a share of the full size")
    args = parser.parse_args(argv)
    good, figures = True, []
    for name in args.names or DRILLS:
        figure, passed = DRILLS[name](args.scale)
        good = good and passed
        figures.append(figure)
        print(f"{name}: {figure}", flush=True)
    print("; ".join(figures))
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
