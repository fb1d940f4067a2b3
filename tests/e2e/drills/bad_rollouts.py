"""Rolls out bad changes under load: `python -m tests.e2e.drills.bad_rollouts`.

The changes use a missing plugin, crash the serving process, or leave all paths unroutable. They run
on three clusters of two gateways and then on a single gateway. The drill reports how many rollouts
were stopped safely.
"""

import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from pathlib import Path
from typing import Any

from smartgw.features.rollouts.data.traffic import has_new_rules
from tests.support.federation import Federation
from tests.support.gateway import Gateway
from tests.support.raw_http import InvalidResponse
from tests.support.rollout_gateways import (
    UNMATCHED_RULES,
    RolloutDriver,
    call,
    gateway_name,
    markers_by_user,
    register,
    wait_for_all_reports,
)
from tests.support.servers import free_port

CALLERS = [f"user-{number}" for number in range(2000)]
KILLER = "import os\n\ndef before_request(request):\n    os.kill(os.getppid(), 9)\n"
CHANGES: dict[str, tuple[Any, str]] = {
    "plugin missing": ({"plugins": [{"python": {"file": "absent.py"}}]}, "missing_plugin"),
    "kills its process": ({"plugins": [{"python": {"file": "killer.py"}}]}, "crashed"),
    "path to nowhere": (UNMATCHED_RULES, "requests failed"),
}
"""The rules of each change and the expected rollback reason."""


def load(gateway: Gateway, app: str, ended: threading.Event) -> list[tuple[float, str, bool]]:
    """Return each request's start time, its caller, and whether the old rules served it."""
    samples = []
    for user in cycle(CALLERS):
        if ended.wait(0.002):
            break
        begun = time.monotonic()
        try:
            good = markers_by_user(gateway, app, [user])[user] == "old"
        except (OSError, InvalidResponse):
            good = False
        samples.append((begun, user, good))
    return samples


def versions(gateways: Sequence[Gateway]) -> tuple[set[str], int]:
    """Return the active versions and the lowest generation."""
    wait_for_all_reports(gateways)
    found = call(gateways[0], "GET", "gateways")["gateways"]
    return {item["version"] for item in found}, min(item["generation"] for item in found)


def canary(gateways: Sequence[Gateway], app: str, change: str) -> bool:
    """Roll out one change and return whether it was stopped without affecting other callers."""
    (rules, expected_reason), before, ended = CHANGES[change], versions(gateways), threading.Event()
    rollout = RolloutDriver(gateways[0], "canary", rules={app: rules})
    first = rollout.fetch()["gateways"][0]["gateway"]
    rollout.gateway = max(gateways, key=lambda gateway: gateway_name(gateway) != first)
    with ThreadPoolExecutor(len(gateways)) as pool:
        loads = {gateway_name(item): pool.submit(load, item, app, ended) for item in gateways}
        try:
            begun = time.monotonic()
            rollout.act("start")
            while rollout.fetch()["state"] != "rolled_back" and time.monotonic() < begun + 150:
                for dead in (gateway for gateway in gateways if not gateway.running):
                    dead.spawn()  # as its service manager would
                time.sleep(0.2)
            for gateway in gateways:
                gateway.wait_ready()
            back = time.monotonic()
            time.sleep(3)
        finally:
            ended.set()
    samples = [(name, *item) for name, done in loads.items() for item in done.result()]
    failed = Counter(
        "after" if at > back else "inside" if name == first else "outside"
        for name, at, _, good in samples
        if not good
    )
    affected_callers = {user for _, _, user, good in samples if not good}
    # Contract 16.10 defines the hash. With this few callers it selects 10% ± 0.7, depending on the
    # rollout ID.
    canary_callers = {user for user in CALLERS if has_new_rules(rollout.id, user, 10)}
    unexpected_callers = affected_callers - canary_callers
    rollout_status, after = rollout.fetch(), versions(gateways)
    print(
        f"{len(gateways)} gateways, {change}: {rollout_status['state']} in wave "
        f"{rollout_status['wave']} after "
        f"{back - begun:.0f} s ({rollout_status['reason']}); of {len(samples):,} requests failed "
        f"{dict(failed)}; "
        f"{len(affected_callers) / len(CALLERS):.1%} of the callers saw an error, "
        f"{len(unexpected_callers)} of them "
        f"outside the canary's {len(canary_callers) / len(CALLERS):.1%}; same versions: "
        f"{after[0] == before[0]}; generation {before[1]} -> {after[1]}",
        flush=True,
    )
    stopped = (rollout_status["state"], rollout_status["wave"]) == (
        "rolled_back",
        1,
    ) and expected_reason in rollout_status["reason"]
    harmless = failed.keys() <= {"inside"} and (
        expected_reason == "crashed" or not unexpected_callers
    )
    return stopped and harmless and after[0] == before[0] and after[1] > before[1]


def platform(ids: Sequence[str], changes: Sequence[str]) -> list[bool]:
    """Roll out changes on the given clusters, with two gateways each if there are several."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "killer.py").write_text(KILLER)
        disks = {item: {"state": {"dir": str(folder / item)}} for item in ids}
        settings = {"plugins": {"dir": name}, **disks}
        with Federation(folder, ids, settings=settings, jetstream=True) as clusters:
            gateways = [*clusters.gateways.values()]
            for item in ids if len(ids) > 1 else ():
                port, disk = free_port(), {"state": {"dir": str(folder / f"{item}-2")}}
                disks[item].update(disk)
                gateways.append(clusters.start(item, port))
                clusters.urls[item].append(f"http://127.0.0.1:{port}")
            clusters.update_directory()
            app = clusters.app(ids[0])
            for cluster in clusters.clusters.values():
                cluster.host(app=app)
            wait_for_all_reports(gateways)
            register(gateways[0], app)
            return [canary(gateways, app, change) for change in changes]


def main() -> int:
    """Return 1 if a change spread too far or affected requests outside its wave."""
    found = platform(("c1", "c2", "c3"), [*CHANGES]) + platform(("c1",), [*CHANGES][::2])
    print(f"{sum(found)} of {len(found)} bad changes were stopped in their first wave, harmlessly")
    return int(not all(found))


if __name__ == "__main__":
    sys.exit(main())
