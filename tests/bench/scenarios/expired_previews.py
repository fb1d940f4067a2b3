"""The memory and disk space that expired previews leave behind.

Each preview is private, gets one request and expires. Every tenth has a join token and a link.
"""

import argparse
import time
from collections import Counter
from collections.abc import Iterable
from itertools import batched
from pathlib import Path

from smartgw.proxy.plugins.scrypt import hash_password
from tests.bench.proc import memory
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

_WARM_UP = 250
_BATCH_SIZE = 250
_ROUND_SIZE = 1_000
"""Comparing the rounds tells what keeps growing from what has only filled up."""
_MIB = 1 << 20
_SETTLING_SECONDS = 12
"""Long enough for the usage and the saved state to be written."""


def _run_previews(platform: Platform, numbers: Iterable[int]) -> None:
    def put(app_ids: Iterable[str], **fields: int) -> None:
        apps = {app_id: {"policy": "team", **fields} for app_id in app_ids}
        platform.call_ok("POST", "changes?wait=30", {"apps": apps})

    for batch in batched((f"pr-{number}" for number in numbers), _BATCH_SIZE, strict=False):
        put(batch)
        for app_id in batch[::10]:
            platform.call_ok("POST", f"apps/{app_id}/join-tokens", {})
            platform.call_ok("POST", f"apps/{app_id}/links", {})
        for app_id in batch:
            platform.gateway.request(f"{app_id}.{BASE_DOMAIN}", "/hooks")
        put(batch, expire_after=1)
        wait_until(lambda: not platform.call_ok("GET", "apps?limit=1")["apps"], timeout=300)
    time.sleep(_SETTLING_SECONDS)


def _sizes(platform: Platform) -> dict[str, int]:
    """Return the bytes of memory and disk, with usage and history apart from the rest."""
    files = Counter[str]()
    for folder in (platform.folder, platform.gateway.folder):
        for path in filter(Path.is_file, folder.rglob("*")):
            parts = path.relative_to(folder).parts
            name = next((part for part in parts if part.startswith("KV_")), "/".join(parts[:2]))
            files[name] += path.stat().st_size
    records = sum(len(key) + len(value) for key, value in platform.stored_values().items())
    bucket = f"KV_{platform.cluster.bucket_of(platform.gateway).name}"
    control = memory(platform.gateway.pid, descendants=False).pss
    return {
        "memory: control process": int(control * _MIB),
        "memory: worker": int((memory(platform.gateway.pid).pss - control) * _MIB),
        "memory: NATS": int(memory(platform.cluster.nats.pid).pss * _MIB),
        "disk: current records": records,
        "disk: history of records": files.pop(bucket) - records,
        "disk: usage, and the list of changes": files.pop(f"{bucket}-usage"),
        **{f"disk: {name}": size for name, size in sorted(files.items())},
    }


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
        for numbers in batched(range(count), _ROUND_SIZE, strict=False):
            _run_previews(platform, numbers)
            print(f"After {numbers[-1] + 1:,} previews:")
            for name, size in _sizes(platform).items():
                if size != (old := before.get(name, 0)):
                    print(f"  {name:40} {old / _MIB:6.1f} MiB {size / _MIB:6.1f} MiB", flush=True)
    return 0
