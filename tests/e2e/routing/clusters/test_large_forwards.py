"""Forwarding 96 MiB to a stalled reader does not increase the memory use of either gateway."""

import threading
import time
from collections.abc import Iterator

import pytest

from tests.support.clients.large_bodies import (
    LARGE_BODY_BYTES,
    MAX_GROWTH_MIB,
    MIB,
    download,
    settled_growth,
    sink_and_source,
    upload_to_stalled_host,
)
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Host


@pytest.fixture(scope="module", params=["plain", "tls"])
def clusters(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Federation]:
    """Two clusters, with plain or TLS peer connections to c2."""
    tls = ("c2",) if request.param == "tls" else ()
    with Federation(tmp_path_factory.mktemp("large"), ("c1", "c2"), tls=tls) as federation:
        yield federation


@pytest.fixture
def hold() -> threading.Event:
    """An event that lets the host start reading the request body."""
    return threading.Event()


@pytest.fixture
def host(clusters: Federation, hold: threading.Event) -> Iterator[Host]:
    """A host in c2 for an app that c2 owns."""
    federation = clusters.host("c2", clusters.app("c2"), sink_and_source(hold))
    yield federation
    federation.stop()


def test_large_download_with_stalled_client(clusters: Federation, host: Host) -> None:
    """Forward 96 MiB to a client that pauses reading."""
    entry, owner = clusters.gateways["c1"], clusters.gateways["c2"]
    for _ in range(3):
        download(entry, host, 32 * MIB, 0.3)
    assert (
        settled_growth(lambda: download(entry, host, LARGE_BODY_BYTES, 1.0), entry, owner)
        < MAX_GROWTH_MIB
    )


def test_large_upload_with_stalled_host(
    clusters: Federation, host: Host, hold: threading.Event
) -> None:
    """Forward 96 MiB to a host that pauses reading."""
    entry, owner = clusters.gateways["c1"], clusters.gateways["c2"]
    for _ in range(3):
        upload_to_stalled_host(entry, host, 32 * MIB, hold, 0.3)
    growth = settled_growth(
        lambda: upload_to_stalled_host(entry, host, LARGE_BODY_BYTES, hold, 1.0), entry, owner
    )
    assert growth < MAX_GROWTH_MIB
    time.sleep(0.1)
    assert clusters.metric("c2", "smartgw_requests_in_flight") == 0
