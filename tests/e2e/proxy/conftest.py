"""Gateway fixtures shared by the proxy tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.gateway import Cluster, Gateway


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
