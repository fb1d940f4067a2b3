"""Connection-based authentication never leaks to another client (contract 3.5)."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from tests.support.gateway import BASE_DOMAIN, Sidecar
from tests.support.tenant_gateways import Platform, platform_of
from tests.support.tunnel_hosts import tunneled
from tests.support.upstreams import Connection, Upstream


def logs_connection_in(connection: Connection) -> None:
    """Act like an NTLM server, which trusts the whole connection after one valid credential."""
    logged_in = False
    while True:
        logged_in = bool(connection.request().all("authorization")) or logged_in
        connection.reply(b"", "200 OK" if logged_in else "401 Unauthorized")


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with platform_of() as made:
        yield made


@pytest.fixture
def server() -> Iterator[Upstream]:
    made = Upstream(logs_connection_in)
    yield made
    made.close()


def assert_no_leak(platform: Platform, hostname: str) -> None:
    ask = platform.gateway.request
    for value in ("NTLM YW5uYQ==", "negotiate\tYW5uYQ==", "Basic YTpi, Kerberos YW5uYQ=="):
        assert ask(hostname).status == 401  # leaves a connection in each pool
        assert ask(hostname, "/", "GET", f"authorization: {value}").status == 200
        assert [ask(hostname).status for _ in range(3)] == [401] * 3


def test_host(platform: Platform) -> None:
    assert_no_leak(platform, platform.cluster.host(logs_connection_in).hostname)


@pytest.mark.parametrize("raw", [False, True])
def test_sidecar(platform: Platform, server: Upstream, raw: bool) -> None:
    cluster = platform.cluster
    app = cluster.new_app()
    with Sidecar(cluster, cluster.new_host_id(), [app], server.port, raw=raw):
        assert_no_leak(platform, f"{app}.{BASE_DOMAIN}")


def test_tunnel(platform: Platform) -> None:
    with tunneled(platform.cluster, platform.gateway, script=logs_connection_in) as host:
        assert_no_leak(platform, host.hostname)


@pytest.mark.parametrize("app", ["url", "login"])
def test_url_and_login_service(platform: Platform, server: Upstream, app: str) -> None:
    rules = {
        "url": {
            "routes": [{"name": "all", "to": "u"}],
            "upstreams": {"u": {"urls": [server.address]}},
        },
        "login": {
            "plugins": [{"forward_auth": {"url": server.address}}, {"respond": {"status": 200}}]
        },
    }
    platform.done("POST", "changes?wait=30", {"apps": {app: {}}, "rules": {app: rules[app]}})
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
            for sent, seen in (("NTLM YW5uYQ==", b"none"), ("Basic YTpi", b"Basic YTpi")):
                answer = platform.gateway.request(
                    f"{app}.{BASE_DOMAIN}",
                    "/test/Who",
                    "POST",
                    "Content-Type: application/grpc-web",
                    f"Authorization: {sent}",
                    body=bytes(5),
                )
                assert answer.body[5:].startswith(seen)
    finally:
        server.stop(None).wait()
