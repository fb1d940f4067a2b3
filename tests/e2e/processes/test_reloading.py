"""Configuration reload on SIGHUP, and socket activation."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.gateway import Cluster, Gateway, wait_until
from tests.support.generations import (
    SocketActivatedGateway,
    clean_up_gateways,
    signal_and_wait,
    status,
)


@pytest.fixture(scope="module")
def reload_cluster() -> Iterator[Cluster]:
    """A cluster for gateways whose configuration is reloaded."""
    cluster = Cluster(enrolled=20)
    try:
        yield cluster
    finally:
        cluster.stop()


def send_sighup(gateway: Gateway, word: str) -> None:
    """Send SIGHUP and wait until `word` appears in the log once more."""
    before = gateway.log().count(word)
    gateway.signal(signal.SIGHUP)
    wait_until(lambda: gateway.log().count(word) > before, description=gateway.log())


@pytest.mark.parametrize("workers", [1, 2])
def test_sighup_reloads_configuration(
    reload_cluster: Cluster, tmp_path: Path, workers: int
) -> None:
    """11.1: SIGHUP applies a new configuration on the existing sockets, reports settings that need
    a restart, and reopens the access log. An invalid file is reported and the old configuration
    stays active.
    """
    log = tmp_path / "access.log"
    gateway = Gateway(
        reload_cluster,
        {
            "processes": {"shutdown_delay": 0, "workers": workers},
            "log": {"access": str(log)},
            "limits": {"uri_bytes": 4000},
        },
    )
    try:
        gateway.start()
        reload_cluster.gateways = [gateway]
        host = reload_cluster.host()
        valid_config = gateway.config.read_text()
        with gateway.downstream() as client:
            request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
            client.send(request)
            assert client.read_response().status == 200

            changed = valid_config.replace('"smart-app.test", ', '"smart-app.test", "other.test", ')
            changed = changed.replace("uri_bytes = 4000", "uri_bytes = 100")
            changed = changed.replace("heartbeat_interval = 0.25", "heartbeat_interval = 2.0")
            gateway.config.write_text(changed)
            os.rename(log, tmp_path / "access.log.1")
            send_sighup(
                gateway,
                "these settings take effect only after a restart: discovery.heartbeat_interval",
            )
            wait_until(lambda: gateway.request(f"{host.app}.other.test").status == 200)
            assert gateway.request(host.hostname, "/" + "x" * 200).status == 414
            assert status(gateway)["gateway"]["base_domains"][1] == "other.test"
            client.send(request)
            assert client.read_response().status == 200, "a connection goes on over it"
            wait_until(lambda: log.exists() and host.app in log.read_text())

        gateway.config.write_text(valid_config.replace("uri_bytes = 4000", "uri_bytes = true"))
        send_sighup(gateway, "the current one stays active")
        assert "limits.uri_bytes" in gateway.log()
        assert gateway.request(f"{host.app}.other.test").status == 200

        gateway.config.write_text(valid_config)
        send_sighup(gateway, "configuration reloaded")
        wait_until(lambda: gateway.request(f"{host.app}.other.test").status == 404)
        assert gateway.request(host.hostname, "/" + "x" * 200).status == 200
        assert signal_and_wait(gateway) == 0
    finally:
        reload_cluster.gateways = []
        clean_up_gateways(gateway)


def test_sighup_changes_the_enrollment_file(reload_cluster: Cluster, tmp_path: Path) -> None:
    """11.1, 1.4: the gateway switches to the new enrollment file, unless that file is invalid."""
    gateway = Gateway(reload_cluster)
    try:
        gateway.start()
        reload_cluster.gateways = [gateway]
        host = reload_cluster.host()
        valid_config = gateway.config.read_text()
        other = tmp_path / "other.toml"
        other.write_text("[[host]]\nid = 1\n")
        gateway.config.write_text(valid_config.replace(str(reload_cluster.enrollment), str(other)))
        send_sighup(gateway, "the current one stays active")
        assert gateway.state(host.host_id) == "healthy"
        other.write_text("")
        send_sighup(gateway, "configuration reloaded")
        wait_until(lambda: gateway.state(host.host_id) == "unhealthy")
        other.write_text("\n".join(reload_cluster.entries))
        wait_until(lambda: gateway.state(host.host_id) == "healthy")
    finally:
        reload_cluster.gateways = []
        clean_up_gateways(gateway)


def test_socket_activation(reload_cluster: Cluster) -> None:
    """11.1: sockets passed by the service manager (LISTEN_FDS, named http and internal) replace the
    configured addresses and outlive the gateway.
    """
    gateway = SocketActivatedGateway(
        reload_cluster, {"processes": {"shutdown_delay": 0, "workers": 2}}
    )
    try:
        gateway.start()
        reload_cluster.gateways = [gateway]
        host = reload_cluster.host()
        assert gateway.request(host.hostname).status == 200
        assert signal_and_wait(gateway) == 0
        with gateway.downstream() as client:
            client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            gateway.start()
            assert client.read_response().status == 200, "it waited in the queue"
        assert gateway.request(host.hostname).status == 200
    finally:
        reload_cluster.gateways = []
        clean_up_gateways(gateway)
