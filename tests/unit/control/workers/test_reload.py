"""Tests which settings are reloaded on SIGHUP."""

from typing import Any

import pytest

from smartgw.base.settings.core import Settings
from smartgw.commands.config import settings_model
from smartgw.control.workers.reload import merge


def settings(**changes: Any) -> Settings:
    return settings_model().model_validate(
        {
            "cluster": "eu-1",
            "gateway": "g1",
            "base_domains": ["a.test"],
            "host_networks": ["10.0.0.0/8"],
            "enrollment": {"mode": "first-use"},
            **changes,
        }
    )


@pytest.mark.parametrize(
    ("changes", "needs_restart"),
    [
        ({}, ()),
        (
            {
                "timeouts": {"request_headers": 3},
                "base_domains": ["b.test"],
                "log": {"level": "error"},
            },
            (),
        ),
        ({"cluster": "eu-2", "timeouts": {"request_headers": 3}}, ("cluster",)),
        ({"listen": {"internal": "127.0.0.1:1"}}, ("listen.internal",)),
        ({"log": {"access": "off", "level": "debug"}}, ("log.access",)),
        ({"processes": {"workers": 2, "drain_timeout": 3}}, ("processes.workers",)),
        (
            {"discovery": {"heartbeat_interval": 1, "max_missed_heartbeats": 9}},
            ("discovery.heartbeat_interval", "discovery.max_missed_heartbeats"),
        ),
        (
            {"dns": {"response_rate_limit": 1}, "tunnels": {"max_streams": 1}},
            ("dns.response_rate_limit",),
        ),
    ],
)
def test_reloadable_settings(changes: dict[str, Any], needs_restart: tuple[str, ...]) -> None:
    """11.1: SIGHUP applies settings that need no new sockets and lists the rest."""
    current, wanted = settings(), settings(**changes)
    merged, found = merge(current, wanted)
    assert found == needs_restart
    assert merged.timeouts == wanted.timeouts
    assert merged.base_domains == wanted.base_domains
    assert merged.log.level == wanted.log.level
    assert merged.processes.drain_timeout == wanted.processes.drain_timeout
    assert (merged.cluster, merged.listen, merged.log.access) == ("eu-1", current.listen, "stdout")
    assert merged.processes.workers == 1
    assert merged.discovery == current.discovery
