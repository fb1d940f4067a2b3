"""Kills, freezes, slows, empties, demotes and fills Redis under load (6.6).

In `python -m tests.e2e.drills.redis_outages [NAME...] [--seconds 10] [--short]`, two gateways share
their counters while one caller constantly exceeds its limit on both. The drill prints its result
last, and exits with 1 if an app request failed or was delayed, or the caller exceeded the
per-process limit.
"""

from __future__ import annotations

import argparse
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from tests.support.gateway import DEFAULT_TIMEOUTS, Cluster, Gateway, Host, wait_until
from tests.support.paced_load import PacedTraffic, Phase
from tests.support.policy_gateway import PolicyGateway
from tests.support.relays import Relay
from tests.support.resources import metrics
from tests.support.servers import Valkey

MAX_P99_INCREASE_MS = 5.0
MAX_RECOVERY_SECONDS = 2.0
WINDOW, LIMIT, GATEWAYS = 5.0, 40, 2
GREEDY_APP = "greedy"


class GreedyCaller:
    """A caller that alternates between gateways and records when it was admitted."""

    def __init__(self, gateways: Sequence[Gateway], host: Host) -> None:
        self._gateways = gateways
        self._request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
        self.admitted: list[float] = []
        self.failed: list[int] = []
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join(10)

    def max_admitted(self, since: float = 0.0) -> int:
        """Return the most requests admitted in any window that starts after `since`."""
        times = [admitted_at for admitted_at in self.admitted if admitted_at >= since]
        first, max_admitted = 0, 0
        for last, admitted_at in enumerate(times):
            # Our timestamps are taken slightly later than the gateways'.
            while times[first] <= admitted_at - WINDOW + 0.02:
                first += 1
            max_admitted = max(max_admitted, last - first + 1)
        return max_admitted

    def _run(self) -> None:
        clients = [gateway.downstream(timeout=5) for gateway in self._gateways]
        while not self._stopping.wait(0.01):
            for client in clients:
                client.send(self._request)
                admitted_at = time.monotonic()
                status = client.read_response().status
                if status == 200:
                    self.admitted.append(admitted_at)
                elif status != 429:
                    self.failed.append(status)
        for client in clients:
            client.close()


@dataclass
class Outage:
    """A way to disrupt Redis, and how to undo it."""

    name: str
    begin_sync: Callable[[Valkey, Relay], object]
    end_sync: Callable[[Valkey, Relay], object]


def _delay(seconds: float) -> Callable[[Valkey, Relay], None]:
    def apply_delay(valkey: Valkey, relay: Relay) -> None:
        relay.delay = seconds

    return apply_delay


def _redis_command(*arguments: str) -> Callable[[Valkey, Relay], object]:
    return lambda valkey, relay: valkey.request(*arguments)


OUTAGES = (
    Outage("killed", lambda v, r: v.kill(), lambda v, r: v.start()),
    Outage("frozen", lambda v, r: v.freeze(), lambda v, r: v.thaw()),
    Outage("slow", _delay(0.1), _delay(0.0)),
    Outage(
        "replica",
        _redis_command("REPLICAOF", "127.0.0.1", "1"),
        _redis_command("REPLICAOF", "NO", "ONE"),
    ),
    Outage(
        "full",
        _redis_command("CONFIG", "SET", "maxmemory", "1"),
        _redis_command("CONFIG", "SET", "maxmemory", "0"),
    ),
)


def restart_empty(valkey: Valkey) -> None:
    """Restart Valkey immediately, so that it is available but empty."""
    valkey.kill()
    valkey.start()


class RedisOutageScenario:
    """Two gateways under load that reach Valkey through a relay."""

    def __init__(self, seconds: float, rate: float) -> None:
        self.seconds = seconds
        self.valkey = Valkey().start()
        self.relay = Relay(self.valkey.port)
        self.cluster = Cluster("store", enrolled=8)
        changes = {**DEFAULT_TIMEOUTS, "rate_limits": {"requests": 1_000_000_000, "window": WINDOW}}
        self.gateways: list[Gateway] = []
        for _ in range(GATEWAYS):
            servers = [f"valkey://127.0.0.1:{self.relay.port}"]
            defaults = DEFAULT_TIMEOUTS["redis"]
            assert isinstance(defaults, Mapping)
            store = {**defaults, "servers": servers}
            gateway = PolicyGateway(
                self.cluster, {GREEDY_APP: {"limit": LIMIT}}, {**changes, "redis": store}
            )
            self.gateways.append(gateway.start())
        self.cluster.gateways += self.gateways
        self.paced = PacedTraffic(self.cluster, self.gateways[0], rate=rate, source="127.0.1.1")
        self.greedy = GreedyCaller(self.gateways, self.cluster.host(app=GREEDY_APP))
        wait_until(lambda: not self.is_redis_down())

    def is_redis_down(self) -> bool:
        return not all(metrics(gateway)["smartgw_redis_up"] for gateway in self.gateways)

    def stop(self) -> None:
        self.greedy.stop()
        self.paced.stop()
        self.cluster.stop()
        self.relay.close()
        self.valkey.stop()


def run(scenario: RedisOutageScenario, outage: Outage, before: Phase) -> tuple[str, bool]:
    """Run one outage and return a summary and whether it is within the limits."""
    began = time.monotonic()
    outage.begin_sync(scenario.valkey, scenario.relay)
    wait_until(scenario.is_redis_down)
    first = scenario.paced.phase()
    time.sleep(scenario.seconds)
    during = scenario.paced.phase()
    outage.end_sync(scenario.valkey, scenario.relay)
    ended = time.monotonic()
    wait_until(lambda: not scenario.is_redis_down(), 20)
    recovery_seconds = time.monotonic() - ended
    last = scenario.paced.phase()
    time.sleep(WINDOW + 0.5)
    after = scenario.paced.phase()
    most = scenario.greedy.max_admitted(began - WINDOW)
    lost = sum(phase.lost for phase in (first, during, last, after)) + len(scenario.greedy.failed)
    figure = (
        f"{outage.name}: {lost} failed, p99 {before.p99:.2f} -> {during.p99:.2f} ms, "
        f"back in {recovery_seconds:.1f} s, at most {most} of {LIMIT} in a window"
    )
    good = (
        not lost
        and during.p99 <= before.p99 + MAX_P99_INCREASE_MS
        and recovery_seconds <= MAX_RECOVERY_SECONDS
        and most <= GATEWAYS * LIMIT
    )
    return figure, good


def drill(names: Sequence[str], seconds: float, rate: float) -> tuple[str, bool]:
    """Return a summary and whether the result is within the limits."""
    scenario = RedisOutageScenario(seconds, rate)
    try:
        before = scenario.paced.during(seconds)
        print(f"before: {before}", flush=True)
        normal = scenario.greedy.max_admitted()
        good = before.lost == 0 and normal <= LIMIT
        figures = [f"at most {normal} of {LIMIT} in a window while the store is there"]
        for outage in OUTAGES:
            if outage.name in names:
                figure, passed = run(scenario, outage, before)
                figures.append(figure)
                good = good and passed
                print(f"{'' if passed else 'BAD: '}{figure}", flush=True)
        if "emptied" in names:
            began = time.monotonic()
            scenario.paced.phase()
            restart_empty(scenario.valkey)
            wait_until(lambda: not scenario.is_redis_down())
            time.sleep(WINDOW + 0.5)
            phase, most = scenario.paced.phase(), scenario.greedy.max_admitted(began - WINDOW)
            figures.append(f"emptied: {phase.lost} failed, at most {most} of {LIMIT} in a window")
            good = good and not phase.lost and most <= GATEWAYS * LIMIT
            print(figures[-1], flush=True)
        local_fallbacks = sum(
            metrics(instance)["smartgw_rate_limit_local_fallbacks_total"]
            for instance in scenario.gateways
        )
        return f"{'; '.join(figures)}; {local_fallbacks:.0f} requests counted alone", good
    finally:
        scenario.stop()


NAMES = (*(outage.name for outage in OUTAGES), "emptied")


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("store", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", choices=[*NAMES, []], help="outages, all by default")
    parser.add_argument("--seconds", type=float, default=10.0, help="of each part")
    parser.add_argument("--rate", type=float, default=300.0, help="requests a second of others")
    parser.add_argument("--short", action="store_true", help="3 s each")
    args = parser.parse_args(argv)
    figure, good = drill(args.names or NAMES, 3.0 if args.short else args.seconds, args.rate)
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
