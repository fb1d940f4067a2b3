"""When event loop lag is reported as overload."""

from unittest.mock import Mock

from smartgw.features.hosts.cache import lag_findings
from smartgw.features.hosts.registry.loop_lag import Lag


def test_lag_during_the_start_is_never_reported() -> None:
    discovery = Mock(lag=Lag())
    discovery.lag.record(2.0, 100.0)
    assert not list(lag_findings(discovery, 101.0, starting=True))
    assert not list(lag_findings(discovery, 102.0, starting=False))
    discovery.lag.record(0.5, 103.0)
    (finding,) = lag_findings(discovery, 103.0, starting=False)
    assert finding.facts == {"late": 500}
