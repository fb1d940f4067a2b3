"""Compares random fleets and traffic with and without avoidance of bad hosts."""

from dataclasses import dataclass, replace
from random import Random
from statistics import mean

from tests.support.routing.balancer_simulation import Host, Simulation, Visitors

_SEEDS = 3
_MAX_REQUESTS = 5_000
"""Bounds the duration of a busy run."""


@dataclass(frozen=True)
class Scenario:
    hosts: tuple[Host, ...]
    traffic: tuple[Visitors, ...]
    workers: int

    def run(self, seed: int, *, avoid_bad_hosts: bool) -> Simulation:
        seconds = min(120, max(40, _MAX_REQUESTS / self.traffic[0].rate))
        return Simulation(
            self.hosts,
            *self.traffic,
            seconds=seconds,
            workers=self.workers,
            seed=seed,
            avoid_bad_hosts=avoid_bad_hosts,
        )


def random_scenario(number: int) -> Scenario:
    """Return hosts that are idle, busy or overloaded, some with faults, and their traffic."""
    random = Random(number)
    count = random.choice([2, 2, 2, 3, 5, 10])
    visitors = Visitors(
        rate=random.choice([1, 10, 10, 60]),
        clients=random.choice([1, 3, 20, 200]),
        seconds=random.choice([0.005, 0.05, 0.2, 0.8]),
        has_long_tail=random.random() < 0.5,
        errors=random.choice([0, 0, 0, 0.02, 0.2]),
        rejects=random.choice([0, 0, 0.05, 0.3]),
    )
    utilization = random.choice([0.05, 0.3, 0.7, 0.9])
    threads = max(1, round(visitors.rate * visitors.seconds / count / utilization))
    hosts = [Host(threads=threads)] * count
    for index in range(random.choice([0, 1, 1, 1, 2])):
        hosts[index] = _with_fault(hosts[index], random)
    rate = visitors.rate
    others = [
        (),
        (),
        (Visitors(2 * rate, clients=1, errors=random.choice([0.5, 1]), seconds=0.002),),
        (Visitors(rate, clients=1, rejects=1, session=count - 1),),
        (Visitors(rate / 4, rejects=1),),
        (Visitors(rate / 50, seconds=10 * visitors.seconds),),
    ]
    return Scenario(tuple(hosts), (visitors, *random.choice(others)), random.choice([1, 1, 3]))


def _with_fault(host: Host, random: Random) -> Host:
    fault = random.choice(
        [
            replace(host, errors=random.choice([0.1, 0.5, 1])),
            replace(host, rejects=random.choice([0.1, 0.5, 1])),
            replace(host, delay=random.choice([0.4, 0.7, 2, 40])),
            replace(host, slowness=random.choice([2, 6])),
            replace(host, is_placeholder=True),
            replace(host, truncates=True),
            replace(host, fails_writes=True),
            replace(host, cold=40 + 60),
        ]
    )
    start, end = random.choice([(0, 1_000), (0, 1_000), (-60, 1_000), (0, 3), (0, 20)])
    return replace(fault, start=start, end=end)


def how_much_worse(scenario: Scenario) -> str | None:
    """Describe how the load balancer does clearly worse than without avoidance, if it does.

    It must not fail or spoil more requests. If as many fail, they must not be much slower either.
    """
    limit = max(1.0, 5 * scenario.traffic[0].seconds)

    def measure(*, avoid_bad_hosts: bool) -> tuple[float, float, float]:
        runs = [scenario.run(seed, avoid_bad_hosts=avoid_bad_hosts) for seed in range(_SEEDS)]
        return (
            mean(run.spoiled(0, limit=float("inf")) for run in runs),
            mean(run.spoiled(0, limit) for run in runs),
            mean(run.p99(0) for run in runs),
        )

    own, plain = measure(avoid_bad_hosts=True), measure(avoid_bad_hosts=False)
    failed, spoiled, p99 = own
    plain_failed, plain_spoiled, plain_p99 = plain
    noise = 0.06 if scenario.traffic[0].rate <= 1 else 0.02
    fails_more = failed > 1.1 * plain_failed + noise
    spoils_more = spoiled > 1.1 * plain_spoiled + noise
    is_slower = failed > plain_failed - noise and p99 > 1.5 * plain_p99 + 0.5
    if fails_more or spoils_more or is_slower:
        return (
            "failed {:.1%}, spoiled {:.1%}, p99 {:.2f} s, against {:.1%}, {:.1%}, {:.2f} s".format(
                *own, *plain
            )
        )
    return None
