"""When event loop lag is reported as overload."""

from smartgw.control.workers.loop_lag import Lag
from smartgw.features.hosts.cache import lag_findings


def test_lag_during_the_start_is_never_reported() -> None:
    lag = Lag()
    lag.record(2.0, 100.0)
    assert not list(lag_findings(lag, 101.0, starting=True))
    assert not list(lag_findings(lag, 102.0, starting=False))
    lag.record(0.5, 103.0)
    (finding,) = lag_findings(lag, 103.0, starting=False)
    assert finding.facts == {"late": 500}
