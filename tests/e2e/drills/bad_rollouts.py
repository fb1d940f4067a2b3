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
    NOWHERE,
    Rolling,
    acquainted,
    call,
    marks,
    name_of,
    register,
)
from tests.support.servers import free_port

CALLERS = [f"user-{number}" for number in range(2000)]
KILLER = "import os\n\ndef before_request(request):\n    os.kill(os.getppid(), 9)\n"
CHANGES: dict[str, tuple[Any, str]] = {
    "plugin missing": ({"plugins": [{"python": {"file": "absent.py"}}]}, "missing_plugin"),
    "kills its process": ({"plugins": [{"python": {"file": "killer.py"}}]}, "crashed"),
    "path to nowhere": (NOWHERE, "requests failed"),
}
"""The rules of each change and the expected rollback reason."""


def load(gateway: Gateway, app: str, ended: threading.Event) -> list[tuple[float, str, bool]]:
    """Return each request's start time, its caller, and whether the old rules served it."""
    asked = []
    for user in cycle(CALLERS):
        if ended.wait(0.002):
            break
        begun = time.monotonic()
        try:
            good = marks(gateway, app, [user])[user] == "old"
        except (OSError, InvalidResponse):
            good = False
        asked.append((begun, user, good))
    return asked


def versions(gateways: Sequence[Gateway]) -> tuple[set[str], int]:
    """Return the active versions and the lowest generation."""
    acquainted(gateways)
    found = call(gateways[0], "GET", "gateways")["gateways"]
    return {one["version"] for one in found}, min(one["generation"] for one in found)


def canary(gateways: Sequence[Gateway], app: str, change: str) -> bool:
    """Roll out one change and return whether it was stopped without affecting other callers."""
    (rules, why), before, ended = CHANGES[change], versions(gateways), threading.Event()
    rollout = Rolling(gateways[0], "canary", rules={app: rules})
    first = rollout.shown()["gateways"][0]["gateway"]
    rollout.gateway = max(gateways, key=lambda gateway: name_of(gateway) != first)
    with ThreadPoolExecutor(len(gateways)) as pool:
        loads = {name_of(one): pool.submit(load, one, app, ended) for one in gateways}
        try:
            begun = time.monotonic()
            rollout.act("start")
            while rollout.shown()["state"] != "rolled_back" and time.monotonic() < begun + 150:
                for dead in (gateway for gateway in gateways if not gateway.running):
                    dead.spawn()  # as its service manager would
                time.sleep(0.2)
            for gateway in gateways:
                gateway.wait_ready()
            back = time.monotonic()
            time.sleep(3)
        finally:
            ended.set()
    asked = [(name, *one) for name, done in loads.items() for one in done.result()]
    failed = Counter(
        "after" if at > back else "inside" if name == first else "outside"
        for name, at, _, good in asked
        if not good
    )
    hit = {user for _, _, user, good in asked if not good}
    # Contract 16.10 defines the hash. With this few callers it selects 10% ± 0.7, depending on the
    # rollout ID.
    tenth = {user for user in CALLERS if has_new_rules(rollout.id, user, 10)}
    strays = hit - tenth
    shown, after = rollout.shown(), versions(gateways)
    print(
        f"{len(gateways)} gateways, {change}: {shown['state']} in wave {shown['wave']} after "
        f"{back - begun:.0f} s ({shown['reason']}); of {len(asked):,} requests failed "
        f"{dict(failed)}; "
        f"{len(hit) / len(CALLERS):.1%} of the callers saw an error, {len(strays)} of them "
        f"outside the canary's {len(tenth) / len(CALLERS):.1%}; same versions: "
        f"{after[0] == before[0]}; generation {before[1]} -> {after[1]}",
        flush=True,
    )
    stopped = (shown["state"], shown["wave"]) == ("rolled_back", 1) and why in shown["reason"]
    harmless = failed.keys() <= {"inside"} and (why == "crashed" or not strays)
    return stopped and harmless and after[0] == before[0] and after[1] > before[1]


def platform(ids: Sequence[str], changes: Sequence[str]) -> list[bool]:
    """Roll out changes on the given clusters, with two gateways each if there are several."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "killer.py").write_text(KILLER)
        disks = {one: {"state": {"dir": str(folder / one)}} for one in ids}
        settings = {"plugins": {"dir": name}, **disks}
        with Federation(folder, ids, settings=settings, jetstream=True) as clusters:
            gateways = [*clusters.gateways.values()]
            for one in ids if len(ids) > 1 else ():
                port, disk = free_port(), {"state": {"dir": str(folder / f"{one}-2")}}
                disks[one].update(disk)
                gateways.append(clusters.start(one, port))
                clusters.urls[one].append(f"http://127.0.0.1:{port}")
            clusters.follow()
            app = clusters.app(ids[0])
            for cluster in clusters.clusters.values():
                cluster.host(app=app)
            acquainted(gateways)
            register(gateways[0], app)
            return [canary(gateways, app, change) for change in changes]


def main() -> int:
    """Return 1 if a change spread too far or affected requests outside its wave."""
    found = platform(("c1", "c2", "c3"), [*CHANGES]) + platform(("c1",), [*CHANGES][::2])
    print(f"{sum(found)} of {len(found)} bad changes were stopped in their first wave, harmlessly")
    return int(not all(found))


if __name__ == "__main__":
    sys.exit(main())
