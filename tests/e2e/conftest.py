"""Fixtures shared by the end-to-end tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.gateway import Cluster, Gateway, MakeHost
from tests.support.tunnel_hosts import MakeAnyHost, TunneledHost, invited_host
from tests.support.upstreams import Script, serve


@pytest.fixture
def tmp_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory whose path is short enough for the Unix sockets of a machine."""
    return tmp_path_factory.mktemp("m")


@pytest.fixture(params=["direct", pytest.param("tunneled", marks=pytest.mark.extended)])
def make_any_host(
    request: pytest.FixtureRequest, gateway: Gateway, make_host: MakeHost
) -> Iterator[MakeAnyHost]:
    """Runs a test twice: with hosts that announce themselves on NATS, and with tunneled hosts."""
    tunneled: list[TunneledHost] = []

    def make_tunneled(script: Script = serve, app: str = "") -> TunneledHost:
        tunneled.append(invited_host(gateway, script, app))
        return tunneled[-1]

    yield make_host if request.param == "direct" else make_tunneled
    for host in tunneled:
        host.stop()
    assert [error for host in tunneled for error in host.loop_errors] == []


@pytest.fixture(scope="module")
def constrained_gateway(
    cluster: Cluster, gateway: Gateway, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Gateway]:
    """A gateway with 8 connections per host, one-second timeouts and an access log."""
    log = tmp_path_factory.mktemp("cramped") / "access.log"
    instance = cluster.gateway(
        {
            "upstream": {"max_connections_per_host": 8},
            "timeouts": {"keepalive": 1.0, "response_body_idle": 1.0},
            "log": {"access": str(log)},
        }
    )
    yield instance
    instance.stop()


@pytest.fixture(scope="module")
def access_log(constrained_gateway: Gateway) -> Path:
    """The path of the access log that `constrained_gateway` writes."""
    text = constrained_gateway.config.read_text()
    return Path(text.partition('access = "')[2].partition('"')[0])
