"""Connection-based authentication never leaks to another client."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from tests.support.apps.upstreams import Connection, Upstream
from tests.support.gateways.gateway import BASE_DOMAIN, Sidecar
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.hosts.tunnel_hosts import tunneled_host


def authenticate_connection(connection: Connection) -> None:
    """Act like an NTLM server, which trusts the whole connection after one valid credential."""
    logged_in = False
    while True:
        logged_in = bool(connection.request().header_values("authorization")) or logged_in
        connection.reply(b"", "200 OK" if logged_in else "401 Unauthorized")


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as instance:
        yield instance


@pytest.fixture
def server() -> Iterator[Upstream]:
    instance = Upstream(authenticate_connection)
    yield instance
    instance.close()


def assert_no_leak(platform: Platform, hostname: str) -> None:
    send = platform.gateway.request
    for value in ("NTLM YW5uYQ==", "negotiate\tYW5uYQ==", "Basic YTpi, Kerberos YW5uYQ=="):
        assert send(hostname).status == 401  # leaves a connection in each pool
        assert send(hostname, "/", "GET", f"authorization: {value}").status == 200
        assert [send(hostname).status for _ in range(3)] == [401] * 3


def test_no_leak_through_direct_host(platform: Platform) -> None:
    assert_no_leak(platform, platform.cluster.host(authenticate_connection).hostname)


@pytest.mark.parametrize("raw", [False, True])
def test_no_leak_through_sidecar(platform: Platform, server: Upstream, raw: bool) -> None:
    cluster = platform.cluster
    app = cluster.new_app()
    with Sidecar(cluster, cluster.new_host_id(), [app], server.port, raw=raw):
        assert_no_leak(platform, f"{app}.{BASE_DOMAIN}")


def test_no_leak_through_tunnel(platform: Platform) -> None:
    with tunneled_host(platform.cluster, platform.gateway, script=authenticate_connection) as host:
        assert_no_leak(platform, host.hostname)


@pytest.mark.parametrize("app", ["url", "login"])
def test_no_leak_through_url_upstream_or_auth_service(
    platform: Platform, server: Upstream, app: str
) -> None:
    rules = {
        "url": {
            "routes": [{"name": "all", "to": "u"}],
            "upstreams": {"u": {"urls": [server.address]}},
        },
        "login": {
            "plugins": [{"forward_auth": {"url": server.address}}, {"respond": {"status": 200}}]
        },
    }
    platform.call_ok("POST", "changes?wait=30", {"apps": {app: {}}, "rules": {app: rules[app]}})
    assert_no_leak(platform, f"{app}.{BASE_DOMAIN}")
    # Anonymous requests still share connections.
    assert server.accepted <= 4


def test_an_http2_app_does_not_get_the_credential(platform: Platform) -> None:
    def authorization(_: bytes, context: Any) -> bytes:
        return str(dict(context.invocation_metadata()).get("authorization", "none")).encode()

    methods = {"Who": grpc.unary_unary_rpc_method_handler(authorization)}
    handlers = [grpc.method_handlers_generic_handler("test", methods)]
    server = grpc.server(ThreadPoolExecutor(1), handlers=handlers)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    cluster = platform.cluster
    app = cluster.new_app()
    try:
        with Sidecar(cluster, cluster.new_host_id(), [app], port, http2=True):
            for sent, expected in (("NTLM YW5uYQ==", b"none"), ("Basic YTpi", b"Basic YTpi")):
                answer = platform.gateway.request(
                    f"{app}.{BASE_DOMAIN}",
                    "/test/Who",
                    "POST",
                    "Content-Type: application/grpc-web",
                    f"Authorization: {sent}",
                    body=bytes(5),
                )
                assert answer.body[5:].startswith(expected)
    finally:
        server.stop(None).wait()
