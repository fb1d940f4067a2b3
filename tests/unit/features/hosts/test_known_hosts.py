"""The hosts that a new gateway process waits for before it takes over."""

import time
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

from smartgw.features.hosts.cache import DiscoveryState
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.known_hosts import KnownHosts, host_update, pool_settings
from smartgw.features.hosts.registry.records import HostState
from smartgw.settings.gateway import Settings
from smartgw_hosts.resolver import CachingResolver
from tests.support.hosts.bus_messages import CLUSTER, SimulatedHost
from tests.support.hosts.pool import PoolDriver, enrollment


def test_a_verified_host_counts_only_once_the_routing_table_has_it() -> None:
    """Taking over any earlier would fail the host's requests with `no_upstream`."""
    settings = Settings.model_validate(
        {"cluster": CLUSTER, "base_domains": ["example.com"], "host_networks": ["10.0.0.0/8"]}
    )
    driver = PoolDriver(enrollment())
    state = DiscoveryState(settings, pool_settings(settings))
    state.pool = driver.pool
    update = partial(host_update, drained=(), resolver=CachingResolver())
    hosts = KnownHosts(state, TunneledHosts(2, 300), update=update, route=Mock())

    record = driver.add_healthy_host(SimulatedHost())
    assert state.routed() == []
    hosts.apply_announced([record], [])
    assert state.routed() == [record.host_id]
    assert hosts.announcing(record.apps) == [record]
    assert hosts.is_announced(record.apps[0])
    assert not hosts.is_announced("other")
    hosts.apply_announced([], [record.host_id])
    assert state.routed() == []
    assert hosts.announcing(record.apps) == []


def test_a_new_app_does_not_get_the_revoked_host_of_its_namesake() -> None:
    settings = Settings.model_validate(
        {"cluster": CLUSTER, "base_domains": ["example.com"], "host_networks": ["10.0.0.0/8"]}
    )
    driver = PoolDriver(enrollment())
    state = DiscoveryState(settings, pool_settings(settings))
    state.pool = driver.pool
    update = partial(host_update, drained=(), resolver=CachingResolver())
    hosts = KnownHosts(state, TunneledHosts(2, 300), update=update, route=Mock())

    record = driver.add_healthy_host(SimulatedHost())

    def shown(host):
        hosts.apply_announced([host], [])
        pool_record.return_value = host
        (listed,) = hosts.of_apps(record.apps)
        return listed.apps, listed.refused_apps

    pool_record = state.pool.record = Mock()
    refused = ((record.apps[0], "not_enrolled"),)
    revoked = replace(
        record,
        state=HostState.UNHEALTHY,
        reason="not_enrolled",
        refused_apps=refused,
        since=time.monotonic(),
    )
    assert shown(revoked) == (record.apps, refused)
    hosts.on_new_apps(record.apps)
    assert shown(revoked) == ((), ())
    assert shown(record) == (record.apps, ())
    assert shown(replace(revoked, since=time.monotonic() + 60)) == (record.apps, refused)
