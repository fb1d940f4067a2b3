"""Configuration reload on SIGHUP, and socket activation."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.gateways.generations import (
    SocketActivatedGateway,
    clean_up_gateways,
    signal_and_wait,
    status,
)
from tests.support.processes.servers import free_port


@pytest.fixture(scope="module")
def reload_cluster() -> Iterator[Cluster]:
    """A cluster for gateways whose configuration is reloaded."""
    cluster = Cluster()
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
    """SIGHUP applies a new configuration on the existing sockets, reports settings that need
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

        def trusts_forwarded_for() -> bool:
            gateway.request(host.hostname, "/", "GET", "X-Forwarded-For: 192.0.2.7")
            return "192.0.2.7" in host.upstream.requests[-1].header("x-forwarded-for")

        with gateway.downstream() as client:
            request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
            client.send(request)
            assert client.read_response().status == 200

            gateway.change_settings(
                {"base_domains": [BASE_DOMAIN, "other.test"], "limits": {"uri_bytes": 100}}
            )
            gateway.edit_config(
                {
                    "proxy": {"trusted_proxies": ["127.0.0.1/32"]},
                    "listen": {"internal": f"127.0.0.1:{free_port()}"},
                }
            )
            os.rename(log, tmp_path / "access.log.1")
            send_sighup(gateway, "these settings take effect only after a restart: listen.internal")
            # The workers take turns to accept connections.
            wait_until(lambda: all(trusts_forwarded_for() for _ in range(4 * workers)))
            wait_until(lambda: gateway.request(f"{host.app}.other.test").status == 200)
            assert gateway.request(host.hostname, "/" + "x" * 200).status == 414
            assert status(gateway)["gateway"]["base_domains"][1] == "other.test"
            client.send(request)
            assert client.read_response().status == 200, "a connection goes on over it"
            wait_until(lambda: log.exists() and host.app in log.read_text())

        gateway.edit_config({"limits": {"connections": True}})
        send_sighup(gateway, "the current one stays active")
        assert "limits.connections" in gateway.log()
        assert trusts_forwarded_for()
        assert gateway.request(f"{host.app}.other.test").status == 200

        gateway.config.write_text(valid_config)
        send_sighup(gateway, "configuration reloaded")
        wait_until(lambda: not trusts_forwarded_for())
        assert gateway.request(f"{host.app}.other.test").status == 200, "shared settings are kept"
        gateway.change_settings({"base_domains": [BASE_DOMAIN], "limits": {"uri_bytes": None}})
        wait_until(lambda: gateway.request(f"{host.app}.other.test").status == 404)
        assert gateway.request(host.hostname, "/" + "x" * 200).status == 200
        assert signal_and_wait(gateway) == 0
    finally:
        reload_cluster.gateways = []
        clean_up_gateways(gateway)


def test_socket_activation(reload_cluster: Cluster) -> None:
    """Sockets passed by the service manager (LISTEN_FDS, named http and internal) replace the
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


def test_an_api_request_in_flight_survives_a_reload(reload_cluster: Cluster) -> None:
    """The request is waiting for the rate limiter when the new settings are applied."""
    valkey = reload_cluster.start_valkey()
    gateway = Gateway(reload_cluster, {"redis": {"servers": [valkey.url]}})
    request = f"GET /api/v3/apps HTTP/1.1\r\nHost: api.{BASE_DOMAIN}\r\n\r\n".encode()
    try:
        gateway.start()
        wait_until(lambda: "connected to Redis" in gateway.log())
        with gateway.downstream() as client:
            client.send(request)
            assert client.read_response().status == 401
            valkey.freeze()
            client.send(request)
            send_sighup(gateway, "configuration reloaded")
            valkey.thaw()
            assert client.read_response().status == 401
    finally:
        valkey.thaw()
        gateway.stop()
