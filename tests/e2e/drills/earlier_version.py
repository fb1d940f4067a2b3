"""Runs this version and an earlier one from git on one shared state (contract 16.1, 16.4).

`run_side_by_side`: no app disappears or becomes accessible on either version, and changes that the
earlier version cannot read are rejected. `cost`: measures the CPU time of a simple write with
100,000 apps, on the writer and on another gateway.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from smartgw.state import jetstream
from tests.e2e.drills.many_apps import fill
from tests.support.config_changes import (
    apply,
    call,
    fetch_text,
    gateway_reports,
    respond_with,
    with_own_folders,
)
from tests.support.gateway import Cluster, Gateway, wait_until
from tests.support.jetstream_api import jetstream_request
from tests.support.legacy_settings import command_for
from tests.support.paths import REPO
from tests.support.resources import cpu
from tests.support.servers import Nats
from tests.support.state_stores import BUCKET, generate_apps

PARTS = "smartgw", "hosts", "dns", "certs"
WITHOUT_RULES = "47dd1977"
WITHOUT_CHANGES = "94edfd44"
MAX_COST_RATIO = 1.2
WRITES, PER_SECOND = 600, 10


class Released(Gateway):
    """A gateway that runs the code in `source`."""

    def __init__(self, cluster: Cluster, source: Path, folder: Path, name: str) -> None:
        settings = dict(with_own_folders(folder, name, {"state": {"resync_interval": 3600}}))
        del settings["plugins"]
        super().__init__(cluster, settings)
        self._source = source
        self._path = python_path(source)

    def command(self) -> list[str]:
        command = command_for(self._source, super().command())
        return ["env", f"PYTHONPATH={self._path}", "PYTHONSAFEPATH=1", *command]


def python_path(source: Path) -> str:
    """Return the PYTHONPATH with which Python runs the code in `source`."""
    return os.pathsep.join(map(str, (source, *(source / part for part in PARTS[1:]))))


def checked_out(commit: str, folder: Path) -> Path:
    source = folder / commit
    source.mkdir()
    archive = ("git", "archive", commit, *PARTS)
    subprocess.run(
        ("tar", "x"), input=subprocess.check_output(archive, cwd=REPO), cwd=source, check=True
    )
    return source


@contextmanager
def isolated_cluster() -> Iterator[Cluster]:
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            yield cluster
        finally:
            cluster.stop()


def run_side_by_side(folder: Path, _: int) -> tuple[str, bool]:
    with isolated_cluster() as cluster:
        # The earlier version creates the bucket.
        (old,) = cluster.start(Released(cluster, checked_out(WITHOUT_RULES, folder), folder, "old"))
        (new,) = cluster.start(Released(cluster, REPO, folder, "new"))
        served, suspended = cluster.host().app, cluster.host().app
        wait_until(lambda: "old" in gateway_reports(new))
        call(old, "PUT", f"/api/v3/apps/{served}", {"label": "served"}, 201)
        apps = {suspended: {"state": "suspended"}, served: {"label": "served", "limit": 999}}
        acked = apply(new, apps=apps)["acked"]
        errors = [
            call(new, "PUT", f"/api/v3/apps/{served}", {"callers": ["keys"]}, 409),
            call(new, "PUT", f"/api/v3/apps/{served}/rules", respond_with("no"), 409),
            call(new, "PUT", "/api/v3/plugins", respond_with("no"), 409),
            apply(new, 409, apps={suspended: {"exposure": "internal"}, served: {}}),
        ]
        named = sum(
            item["reason"] == "gateway_too_old" and "c1/old" in item["message"] for item in errors
        )
        vanished = sum(fetch_text(item, "served") in ("404", "503") for item in (old, new))
        opened = sum(fetch_text(item, suspended) != "503" for item in (old, new))
        old.terminate()
        wait_until(lambda: "old" not in gateway_reports(new))
        apply(new, rules={served: respond_with("upgraded")})
    return (
        f"{vanished} apps vanished, {opened} opened, {len(acked)} of 2 gateways acknowledged; "
        f"{named} of {len(errors)} unreadable writes were 409 with the older gateway's name"
    ), (vanished, opened, len(acked), named) == (0, 0, 2, len(errors))


def cost(folder: Path, apps: int) -> tuple[str, bool]:
    gateways: list[Gateway] = []
    with ExitStack() as stack:
        for age, source in (("old", checked_out(WITHOUT_CHANGES, folder)), ("new", REPO)):
            cluster = stack.enter_context(isolated_cluster())
            jetstream_request(cluster.nats, *jetstream.create_bucket_request(BUCKET, 1))
            fill(cluster, iter(generate_apps(apps)))
            for role in ("writer", "other"):
                gateways.append(Released(cluster, source, folder, f"{age}-{role}"))
                stack.callback(gateways[-1].stop)
                gateways[-1].spawn()
        wait_until(lambda: all(gateway.ready() for gateway in gateways), 600)
        while max(_cpu_seconds(gateways, 0, 5)) > 0.1:
            pass  # the first snapshot and the first version count as startup work
        # Measure for a long time, because any error in the idle cost is multiplied.
        idle = [spent / 30 * (WRITES / PER_SECOND + 5) for spent in _cpu_seconds(gateways, 0, 30)]
        busy = _cpu_seconds(gateways, WRITES, 5)
    ms_per_write = [1000 * (spent - rest) / WRITES for spent, rest in zip(busy, idle, strict=True)]
    ratios = ms_per_write[2] / ms_per_write[0], ms_per_write[3] / ms_per_write[1]
    return (
        f"a write at {apps:,} apps costs its gateway {ms_per_write[2]:.2f} ms ({ratios[0]:.2f}x), "
        f"and another one {ms_per_write[3]:.2f} ms ({ratios[1]:.2f}x)"
    ), max(ratios) <= MAX_COST_RATIO


def _cpu_seconds(gateways: list[Gateway], writes: int, rest: float) -> list[float]:
    """Return each gateway's CPU seconds during the writes and `rest` seconds afterward."""
    before, began = [*map(cpu, gateways)], time.monotonic()
    for number in range(writes):
        for writer in gateways[::2]:
            call(writer, "PUT", f"/api/v3/apps/app-{number}", {"limit": 7})
        time.sleep(max(0.0, began + (number + 1) / PER_SECOND - time.monotonic()))
    time.sleep(rest)
    return [cpu(gateway) - earlier for gateway, earlier in zip(gateways, before, strict=True)]


def main() -> int:
    drills = {"beside": run_side_by_side, "cost": cost}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("drill", choices=drills)
    parser.add_argument("--apps", type=int, default=100_000)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        figure, good = drills[args.drill](Path(folder), args.apps)
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
