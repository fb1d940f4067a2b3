"""Measures startup time, memory and the cost of changes with 100,000 registered apps.

`python -m tests.e2e.drills.many_apps [--apps 100000] [--hostnames 10] [--workers 1] [--short]`
fills a real bucket and starts a gateway on a dedicated core. Under fixed-rate traffic, it then
changes apps one at a time, waits for a full resync, applies a burst of changes, and restores the
bucket from a backup. It exits with 1 if a limit is exceeded or a request fails.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterator, Sequence

from smartgw.features.apps.records import App, register
from smartgw.state import jetstream
from smartgw.state.kinds import encode, key_of
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.jetstream_api import count_messages, jetstream_request, restored_from_backup
from tests.support.paced_load import PacedTraffic, Phase
from tests.support.raw_http import InvalidResponse
from tests.support.resources import (
    MIB,
    cpu,
    format_change,
    metrics,
    pinned_gateway,
    raise_file_limit,
    unharmed,
)
from tests.support.servers import Nats
from tests.support.state_stores import BUCKET

READY_SECONDS = 60.0
MAX_BYTES_PER_ROUTE = 1024.0
MAX_CHANGE_CPU_MS = 50.0
MAX_P99_RATIO = {"changes": 1.5, "reading the whole": 3.0}
"""Maximum p99 latency relative to the baseline, by phase. Bursts have no limit."""
_CHUNK = 2_000
_CHANGE_INTERVAL = 0.2


def apps(count: int, hostnames: int) -> Iterator[App]:
    """Yield realistic apps, each with its own label and exact hostnames."""
    for number in range(count):
        names = [f"www{n}.customer-{number}.example" for n in range(hostnames)]
        yield register(app_id=f"app-{number}", hostnames=names)


def fill(cluster: Cluster, records: Iterator[App]) -> None:
    """Write records to the bucket, no faster than NATS can store them."""
    written = count_messages(cluster.nats)
    for record in records:
        cluster.publisher.publish(jetstream.subject(BUCKET, key_of(record)), encode(record))
        written += 1
        if written % _CHUNK == 0:
            wait_until(lambda written=written: count_messages(cluster.nats) >= written)  # type: ignore[misc]
    wait_until(
        lambda: count_messages(cluster.nats) >= written, description="all of it in the bucket"
    )


class SuspensionProbe:
    """A client that checks the state of apps over a single connection."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._client = gateway.downstream()

    def suspended(self, hostname: str) -> bool:
        """Return whether a request is rejected because the app is suspended."""
        lines = ("GET / HTTP/1.1", f"Host: {hostname}", "Accept: application/json", "", "")
        try:
            self._client.send("\r\n".join(lines).encode())
            return b"app_suspended" in self._client.read_response("GET").body
        except (InvalidResponse, OSError):  # the idle connection was closed
            self._client = self._gateway.downstream()
            return self.suspended(hostname)

    def wait(self, hostname: str, *, suspended: bool = True, within: float = 20.0) -> None:
        """Wait until the app has the expected suspension state."""
        wait_until(
            lambda: self.suspended(hostname) is suspended, within, f"{hostname}: {suspended}"
        )


def single_changes(
    cluster: Cluster, gateway: Gateway, probe: SuspensionProbe, count: int
) -> tuple[float, float]:
    """Suspend apps one at a time. Return the slowest apply time and CPU ms per change."""
    idle = time.monotonic(), cpu(gateway)
    time.sleep(3.0)
    idle_cpu_rate = (cpu(gateway) - idle[1]) / (time.monotonic() - idle[0])
    slowest = 0.0
    began, before = time.monotonic(), cpu(gateway)
    for number in range(count):
        app = register(
            app_id=f"app-{number}",
            hostnames=[f"new{n}.customer-{number}.example" for n in range(10)],
            state="suspended",
        )
        written_at = time.monotonic()
        cluster.publisher.publish(jetstream.subject(BUCKET, key_of(app)), encode(app))
        probe.wait(app.hostnames[3])
        slowest = max(slowest, time.monotonic() - written_at)
        time.sleep(_CHANGE_INTERVAL)
    seconds = time.monotonic() - began
    work = cpu(gateway) - before - idle_cpu_rate * seconds
    return slowest, work * 1000 / count


def drill(args: argparse.Namespace) -> tuple[str, bool]:
    """Return a summary and whether the result is within the limits."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    paced: PacedTraffic | None = None
    failures: list[str] = []
    try:
        # Do not pin this gateway, or it would keep watching the bucket on the core of the gateway
        # being measured.
        with Gateway(cluster, _changes(args, bucket=None)) as small:
            before_rss = small.rss()
        jetstream_request(cluster.nats, *jetstream.create_bucket_request(BUCKET, 1))
        began = time.monotonic()
        fill(cluster, apps(args.apps, args.hostnames))
        print(f"filled in {time.monotonic() - began:.1f} s", flush=True)
        began = time.monotonic()
        with pinned_gateway(cluster, _changes(args, bucket=BUCKET)) as gateway:
            ready = time.monotonic() - began
            bytes_per_route = (gateway.rss() - before_rss) / (args.apps * (args.hostnames + 1))
            print(
                f"ready after {ready:.1f} s, {gateway.rss() / MIB:.0f} MiB resident, "
                f"{bytes_per_route:.0f} bytes a route",
                flush=True,
            )
            if ready > READY_SECONDS or bytes_per_route > MAX_BYTES_PER_ROUTE:
                failures.append("start")
            paced = PacedTraffic(cluster, gateway, rate=args.rate)
            for host in paced.hosts:
                record = register(app_id=host.app)
                cluster.publisher.publish(jetstream.subject(BUCKET, key_of(record)), encode(record))
            time.sleep(2.0)
            baseline = paced.during(args.seconds)
            print(f"quiet: {baseline}", flush=True)
            phases: list[tuple[str, Phase]] = []
            probe = SuspensionProbe(gateway)
            slowest, work = single_changes(cluster, gateway, probe, args.changes)
            phases.append(("changes", paced.phase()))
            phases.append(("reading the whole", measure_resync(gateway, paced, args.reconcile)))
            phases.append(("burst", burst(cluster, gateway, paced, probe, args.burst)))
            phases.append(("restored", measure_restore(cluster, gateway, paced, probe)))
            for name, phase in phases:
                print(f"{name}: {phase}", flush=True)
                ratio = MAX_P99_RATIO.get(name)
                harmed = ratio is not None and not unharmed(baseline, phase, ratio)
                if phase.lost or harmed:
                    failures.append(name)
            if work > MAX_CHANGE_CPU_MS or slowest > 2.0:
                failures.append("work")
            lost = sum(phase.lost for _, phase in phases)
            routes = args.apps * (args.hostnames + 1)
            figure = (
                f"{args.apps} apps with {routes} hostnames ready in {ready:.1f} s, "
                f"{bytes_per_route:.0f} bytes each, a change applied after {slowest * 1000:.0f} "
                "ms "
                f"at most with {work:.1f} ms of work, {format_change(baseline, phases[0][1])}, "
                f"{lost} requests failed also while the whole was read anew and restored"
            )
            if failures:
                figure += f"; too much: {', '.join(failures)}"
            return figure, not failures
    finally:
        if paced is not None:
            paced.stop()
        cluster.stop()
        cluster.nats.stop()


def measure_resync(gateway: Gateway, paced: PacedTraffic, within: float) -> Phase:
    """Measure one full resync, starting when the previous resync ends."""
    for _ in range(2):
        paced.phase()
        sweeps = metrics(gateway)["smartgw_state_resyncs_total"]
        wait_until(
            lambda sweeps=sweeps: metrics(gateway)["smartgw_state_resyncs_total"] > sweeps,  # type: ignore[misc]
            timeout=2 * within + 60,
            description="the whole read",
        )
    return paced.phase()


def burst(
    cluster: Cluster, gateway: Gateway, paced: PacedTraffic, probe: SuspensionProbe, count: int
) -> Phase:
    """Change many apps at once and measure until all changes are applied."""
    paced.phase()
    changed = metrics(gateway)["smartgw_state_changes_total"]
    last = ""
    for number in range(count):
        app = register(
            app_id=f"app-{number}",
            hostnames=[f"burst.customer-{number}.example"],
            state="suspended",
        )
        cluster.publisher.publish(jetstream.subject(BUCKET, key_of(app)), encode(app))
        last = app.hostnames[0]
    began = time.monotonic()
    probe.wait(last, within=60.0)
    seconds = time.monotonic() - began
    changed = metrics(gateway)["smartgw_state_changes_total"] - changed
    print(f"a burst of {count} applied {seconds:.1f} s later, as {changed:.0f} changes", flush=True)
    return paced.phase()


def measure_restore(
    cluster: Cluster, gateway: Gateway, paced: PacedTraffic, probe: SuspensionProbe
) -> Phase:
    """Restore a backup from before the burst and measure until it is applied."""
    hostname = f"app-0.{BASE_DOMAIN}"
    app = register(app_id="app-0")
    with restored_from_backup(cluster.nats, BUCKET):
        cluster.publisher.publish(jetstream.subject(BUCKET, key_of(app)), encode(app))
        probe.wait(hostname, suspended=False)
        paced.phase()
        changed = metrics(gateway)["smartgw_state_changes_total"]
        began = time.monotonic()
    probe.wait(hostname, within=120.0)
    changed = metrics(gateway)["smartgw_state_changes_total"] - changed
    seconds = time.monotonic() - began
    print(f"a restored bucket applied after {seconds:.1f} s, as {changed:.0f} change", flush=True)
    return paced.phase()


def _changes(args: argparse.Namespace, bucket: str | None) -> dict[str, dict[str, object]]:
    changes: dict[str, dict[str, object]] = {"processes": {"workers": args.workers}}
    if bucket is not None:
        changes["state"] = {"bucket": bucket, "resync_interval": args.reconcile}
    return changes


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("registered", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--apps", type=int, default=100_000)
    parser.add_argument("--hostnames", type=int, default=10, help="exact ones of each app")
    parser.add_argument("--changes", type=int, default=100)
    parser.add_argument("--burst", type=int, default=10_000)
    parser.add_argument("--reconcile", type=float, default=60.0)
    parser.add_argument("--seconds", type=float, default=20.0, help="of each phase")
    parser.add_argument("--rate", type=float, default=500.0, help="requests a second")
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--short", action="store_true", help="5,000 apps, short phases")
    args = parser.parse_args(argv)
    if args.short:
        args.apps = 5_000
        args.changes = 10
        args.burst = 1_000
        args.seconds = 3.0
        args.reconcile = 1.0
    raise_file_limit()
    figure, good = drill(args)
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
