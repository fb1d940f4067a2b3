"""Changing an app's rate limit through the API while the app receives traffic."""

from collections import Counter
from collections.abc import Iterator

import pytest

from tests.support.api import issuer as issuing
from tests.support.api.services import Service
from tests.support.gateways.gateway import Cluster, wait_until
from tests.support.limits.rate_limits import rate_limit_values, send_gets, statuses
from tests.support.processes.servers import Nats

# The guaranteed two seconds, plus a margin for a busy machine.
APPLY_TIMEOUT = 6.0


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    yield cluster
    cluster.stop()
    nats.stop()


@pytest.mark.parametrize("workers", [1, 2])
def test_limit_change_applies_quickly_and_keeps_counters(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory, workers: int
) -> None:
    """Per-app limits take effect within 2 s without resetting the counters."""
    settings = issuing.settings(tmp_path_factory.mktemp("issuer"))
    gateway = cluster.gateway({**settings, "processes": {"workers": workers}})
    host = cluster.host()
    service = Service(gateway)
    service.put(host.app, limit=10)
    admitted: Counter[int] = Counter()

    def limits(times: int = 8) -> set[int]:
        """Send requests to arbitrary workers and return the limits that the responses report."""
        answers = send_gets(gateway, host.hostname, count=times)
        reported_limits = [rate_limit_values(answer)[0] for answer in answers]
        pairs = zip(reported_limits, statuses(answers), strict=True)
        admitted.update(limit for limit, status in pairs if status == 200)
        return set(reported_limits)

    wait_until(lambda: limits(1) == {10}, APPLY_TIMEOUT)
    limits(4)
    # After lowering the limit below current usage, requests are rejected until the window has room.
    service.put(host.app, limit=3)
    wait_until(lambda: limits() == {3}, APPLY_TIMEOUT)
    assert statuses(send_gets(gateway, host.hostname, count=8)) == [429] * 8
    assert admitted[3] == 0
    before = admitted.total()
    assert before >= 5
    # After raising the limit, earlier usage still counts.
    service.put(host.app, limit=1000)
    wait_until(lambda: limits() == {1000}, APPLY_TIMEOUT)
    remaining = rate_limit_values(send_gets(gateway, host.hostname)[0])[1]
    assert admitted.total() - 2 <= 1000 - remaining <= admitted.total() + 1
