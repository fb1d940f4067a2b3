"""Measures what sleeping apps cost an idle gateway, and how much a wake adds to an app's start.

Run it with `./run python -m tests.bench.sleeping`.
"""

import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from smartgw.features.apps.records import App
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.gateways.many_apps import fill
from tests.support.gateways.sleeping_apps import Backend, running_backend

_IDLE_SECONDS = 20
_SETTLE_SECONDS = 12
_WAKES = 5
_REQUESTS = 200


@contextmanager
def _cluster(gateways: int) -> Iterator[Cluster]:
    cluster = Cluster()
    try:
        cluster.start(*(Gateway(cluster) for _ in range(gateways)))
        yield cluster
    finally:
        cluster.stop()


def _cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its descendants."""
    seconds = 0.0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        seconds += int((thread / "schedstat").read_text().split()[0]) / 1e9
        seconds += sum(map(_cpu_seconds, map(int, (thread / "children").read_text().split())))
    return seconds


def _add_sleeping_apps(cluster: Cluster, count: int) -> None:
    fill(cluster, (App(f"preview-{number}", sleep_after=900) for number in range(count)))
    metric = b'smartgw_apps{state="sleeping"} %d' % count
    wait_until(lambda: metric in cluster.gateways[0].internal("/metrics")[1], timeout=120)


def measure_idle() -> None:
    with _cluster(1) as few, _cluster(1) as many:
        pids = {100: few.gateways[0].pid, 10_000: many.gateways[0].pid}
        with running_backend(few.gateways[0]), running_backend(many.gateways[0]):
            _add_sleeping_apps(few, 100)
            _add_sleeping_apps(many, 10_000)
            time.sleep(_SETTLE_SECONDS)
            before = {count: _cpu_seconds(pid) for count, pid in pids.items()}
            time.sleep(_IDLE_SECONDS)
            for count, pid in pids.items():
                milliseconds = (_cpu_seconds(pid) - before[count]) / _IDLE_SECONDS * 1000
                print(f"{count:,} sleeping apps: {milliseconds:.1f} ms of CPU time per second")


def _wake(cluster: Cluster, backend: Backend) -> tuple[float, float]:
    """Return the seconds until the event, and until the last response. The app starts at once."""
    app, host_id = cluster.new_app(), cluster.new_host_id()
    cluster.register(app, sleep_after=900)
    backend.on["app.wanted", app] = lambda: cluster.host(app=app, host_id=host_id, wait=False)

    def send(number: int) -> int:
        method = "POST" if number % 4 > 1 else "GET"
        return cluster.gateways[number % 2].request(f"{app}.{BASE_DOMAIN}", "/", method).status

    started = time.monotonic()
    with ThreadPoolExecutor(_REQUESTS) as threads:
        assert set(threads.map(send, range(_REQUESTS))) == {200}
        ended = time.monotonic()
    assert backend.events(app) == ["app.wanted"]
    return backend.received[-1][0] - started, ended - started


def measure_wakes() -> None:
    with _cluster(2) as cluster, running_backend(cluster.gateways[0]) as backend:
        _wake(cluster, backend)  # waits until a gateway has been elected to send events
        events, totals = zip(*(_wake(cluster, backend) for _ in range(_WAKES)), strict=True)
    for name, seconds in (("the event", events), (f"the last of {_REQUESTS} responses", totals)):
        print(f"until {name}: median {statistics.median(seconds):.2f} s, most {max(seconds):.2f} s")


if __name__ == "__main__":
    measure_wakes()
    measure_idle()
