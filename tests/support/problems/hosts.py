"""Builds host records and evaluates their problems."""

from smartgw.control.health.history import root_causes
from smartgw.features.hosts.monitor import HostMonitor
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw.telemetry.problem import Problem
from smartgw_hosts.protocol.identity import Identity
from tests.support.problems.reported_errors import GATEWAY

KEY = Identity.from_seed(bytes(32)).public_key


def host(name: str, reason: str = "verified", detail: str = "") -> HostRecord:
    """Build the record of a previously verified host of the app `shop`."""
    state = HostState.HEALTHY if reason == "verified" else HostState.UNHEALTHY
    return HostRecord(
        name,
        1,
        "http://10.0.0.6:9000",
        KEY,
        ("shop",),
        (),
        100,
        "",
        "1",
        state,
        reason,
        0.0,
        verified_at=1.0,
        detail=detail,
    )


def problems(watch: HostMonitor, skewed: tuple[HostRecord, ...] = ()) -> list[Problem]:
    """Return the problems reported about the hosts."""
    return list(root_causes(watch.faults(skewed=skewed), GATEWAY))
