"""Fixtures shared by the end-to-end tests."""

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import pytest

from tests.support.apps.upstreams import Script, serve
from tests.support.gateways.gateway import Cluster, Gateway
from tests.support.hosts.tunnel_hosts import (
    AnyHost,
    MakeAnyHost,
    StartAnyHost,
    TunneledHost,
    invited_host,
)


@pytest.fixture
def tmp_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory whose path is short enough for the Unix sockets of a machine."""
    return tmp_path_factory.mktemp("m")


@pytest.fixture(params=["direct", pytest.param("tunneled", marks=pytest.mark.extended)])
def host_kind(request: pytest.FixtureRequest) -> str:
    """Runs a test twice: with hosts that announce themselves on NATS, and with tunneled hosts."""
    return str(request.param)


@pytest.fixture
def start_any_host(host_kind: str) -> Iterator[StartAnyHost]:
    """Starts hosts of `host_kind` for a given gateway, and stops them when the test ends."""
    hosts: list[AnyHost] = []

    def start(gateway: Gateway, script: Script = serve, app: str | Sequence[str] = "") -> AnyHost:
        if host_kind == "direct":
            hosts.append(gateway.cluster.host(script, app))
        else:
            hosts.append(invited_host(gateway, script, app))
        return hosts[-1]

    yield start
    for host in hosts:
        host.stop()
    tunneled = [host for host in hosts if isinstance(host, TunneledHost)]
    assert [error for host in tunneled for error in host.loop_errors] == []


@pytest.fixture
def make_any_host(start_any_host: StartAnyHost, gateway: Gateway) -> MakeAnyHost:
    """Like `make_host`, but the test runs with both kinds of host."""
    return partial(start_any_host, gateway)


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
