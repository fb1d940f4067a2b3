"""Tests aggregating counters across processes."""

import inspect
import pickle

from smartgw.base.errors import Reason
from smartgw.telemetry.counters import Counters, add, export_counters


def make_counters(requests: int) -> Counters:
    counters = Counters()
    counters.requests[2] = requests
    counters.connections = 7
    counters.connections_total = requests
    counters.gateway_errors[Reason.NO_UPSTREAM] = 3
    counters.duration.observe(0.002)
    return counters


def test_counters_add_up() -> None:
    """Totals and per-class, per-reason and per-duration counts are all summed."""
    total = Counters()
    for requests in (10, 5):
        add(total, pickle.loads(pickle.dumps(export_counters(make_counters(requests)))))
    assert total.requests[2] == 15
    assert total.connections == 14
    assert total.gateway_errors[Reason.NO_UPSTREAM] == 6
    assert sum(total.duration.counts) == 2
    assert total.duration.total == 0.004


def test_totals_survive_a_worker_crash() -> None:
    """Totals never decrease, but a dead worker's connections are dropped."""
    total = Counters()
    add(total, export_counters(make_counters(10)), ended=True)
    assert total.requests[2] == 10
    assert total.connections_total == 10
    assert total.connections == 0


def test_every_counter_is_aggregated() -> None:
    """New data plane counters are summed automatically."""
    assert set(export_counters(Counters())) == set(inspect.get_annotations(Counters))
