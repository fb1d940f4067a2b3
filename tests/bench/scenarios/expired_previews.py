"""The memory and disk space that expired previews leave behind.

Each preview is private, has a join token and a link, gets one request, and then expires.
"""

import argparse
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from smartgw.proxy.plugins.scrypt import hash_password
from tests.bench.proc import memory
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

_WARM_UP = 250
"""Enough previews to fill the history of changes."""
_SETTLING_SECONDS = 12
"""Long enough for the usage and the saved state to be written."""


def _preview(platform: Platform, number: int) -> None:
    path = f"apps/pr-{number}"
    platform.call_ok("PUT", path, {"policy": "team", "expire_after": 3})
    platform.call_ok("POST", f"{path}/join-tokens", {})
    platform.call_ok("POST", f"{path}/links", {})
    platform.gateway.request(f"pr-{number}.{BASE_DOMAIN}", "/hooks")


def _run_previews(platform: Platform, numbers: range) -> None:
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(partial(_preview, platform), numbers))
    wait_until(lambda: not platform.call_ok("GET", "apps?limit=1")["apps"])
    time.sleep(_SETTLING_SECONDS)


def _sizes(platform: Platform) -> Counter[str]:
    """Return the memory of the processes, and the size of each bucket and saved file, in KiB."""
    sizes = Counter[str]()
    for folder in (platform.folder, platform.gateway.folder):
        for path in filter(Path.is_file, folder.rglob("*")):
            parts = path.relative_to(folder).parts
            name = next((part for part in parts if part.startswith("KV_")), "/".join(parts[:2]))
            sizes[f"disk: {name}"] += (path.stat().st_size + 512) >> 10
    sizes["memory: gateway"] = int(memory(platform.gateway.pid).pss * 1024)
    sizes["memory: NATS"] = int(memory(platform.cluster.nats.pid).pss * 1024)
    return sizes


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--previews", type=int, default=3_000)
    count = parser.parse_args(argv).previews
    sign_in = {"users": {"anna": hash_password(b"secret", bytes(16))}, "exempt": ["/hooks"]}
    limits = {"service_requests": 1_000_000}
    with run_platform(hostnames=["api.test"], rate_limits=limits) as platform:
        platform.call_ok("PUT", "policies/team", {"plugins": [{"sign_in": sign_in}]})
        _run_previews(platform, range(-_WARM_UP, 0))
        before = _sizes(platform)
        _run_previews(platform, range(count))
        after = _sizes(platform)
        for name in sorted(name for name in after if after[name] != before[name]):
            print(f"{name:50} {before[name]:>10,} KiB {after[name]:>10,} KiB")
        print("records:", dict(Counter(key.partition(".")[0] for key in platform.stored_values())))
    return 0
