"""HTTPS termination: certificates, redirects and HTTP/1.1 over TLS."""

import contextlib
import json
import signal
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
)
from tests.support.clients.raw_http import Downstream
from tests.support.clients.tls import TlsDownstream, client_context, https_get, write_certificate
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, MakeHost, wait_until
from tests.support.gateways.policy_gateway import PolicyGateway
from tests.support.gateways.tenant_gateways import run_platform
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

pytestmark = pytest.mark.smoke


class Site:
    """A gateway with `listen.https`."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.folder = folder
        self.port = free_port()
        wildcard = write_certificate(folder)
        other = write_certificate(folder, "other", ["only.smart-app.test"])
        self.gateway = cluster.gateway(
            {
                "listen": {"https": [f"127.0.0.1:{self.port}"]},
                "certs": {"files": [wildcard, other], "hsts_max_age": 600},
            }
        )

    @property
    def address(self) -> tuple[str, int]:
        return ("127.0.0.1", self.port)


@pytest.fixture(scope="module")
def site(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    instance = Site(cluster, tmp_path_factory.mktemp("tls"))
    yield instance
    instance.gateway.stop()


def test_app_is_served_over_tls(site: Site, make_host: MakeHost) -> None:
    """The app is served as over plain HTTP, and can see that the client used HTTPS."""
    host = make_host()
    answer = https_get(site.gateway, site.port, host.hostname, "/a%2Fb?")
    assert (answer.status, answer.complete) == (200, True)
    assert answer.header("strict-transport-security") == "max-age=600"
    (request,) = host.upstream.requests
    assert (request.raw_target, request.header("x-forwarded-proto")) == (b"/a%2Fb?", "https")
    assert "proto=https" in request.header("forwarded")


def test_large_bodies_pass_both_ways(site: Site, make_host: MakeHost) -> None:
    """Bodies that span many TLS records are streamed in both directions."""
    host = make_host()
    body = bytes(range(256)) * 4096 * 3
    with TlsDownstream(site.address, host.hostname) as client:
        head = (
            f"POST /echo HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        client.send(head.encode(), body)
        assert client.read_response("POST").status == 200
    (request,) = host.upstream.requests
    assert request.body == body


def test_name_without_certificate_gets_tls_alert(site: Site) -> None:
    """The gateway never presents an unrelated certificate, and a metric counts the failure."""
    for name in ("a.b.smart-app.test", "www.example.com"):
        with pytest.raises(ssl.SSLError, match=r"(?i)unrecognized.name"):
            TlsDownstream(site.address, name)
    _, metrics = site.gateway.internal("/metrics")
    assert b'smartgw_tls_handshake_failures_total{reason="unknown_name"} 2' in metrics


def test_exact_name_beats_wildcard(site: Site) -> None:
    """An exact-name certificate takes precedence over a wildcard."""
    for name, expected_name in (
        ("only", "only.smart-app.test"),
        ("shop", BASE_DOMAIN),
        ("", BASE_DOMAIN),
    ):
        with TlsDownstream(site.address, f"{name}.{BASE_DOMAIN}" if name else "") as client:
            result = client.socket.getpeercert()
            assert result is not None
            assert ("DNS", expected_name) in result["subjectAltName"]


def test_hostname_not_covered_by_certificate_gets_421(site: Site, make_host: MakeHost) -> None:
    """The 421 makes a browser open a new connection. The existing connection stays usable."""
    host = make_host()
    request = "GET / HTTP/1.1\r\nHost: {}\r\n\r\n"
    with TlsDownstream(site.address, "only.smart-app.test") as client:
        client.send(request.format(host.hostname).encode())
        answer = client.read_response()
        assert (answer.status, b"misdirected" in answer.body) == (421, True)
        client.send(request.format("only.smart-app.test").encode())
        assert client.read_response().status == 404
        # The connection has now cached a covered hostname, which must not validate a different one.
        client.send(request.format(host.hostname).encode())
        assert client.read_response().status == 421
    assert not host.upstream.requests


def test_plain_http_is_redirected(site: Site, make_host: MakeHost) -> None:
    """The redirect preserves the URL and method. ACME challenges stay on plain HTTP."""
    host = make_host()
    answer = site.gateway.request(host.hostname, "/a?b=%20", "POST", body=b"x")
    assert answer.status == 308
    assert answer.header("location") == f"https://{host.hostname}:{site.port}/a?b=%20"
    assert answer.header("x-ratelimit-limit")
    assert not answer.header_values("strict-transport-security")
    assert site.gateway.request(host.hostname, "/.well-known/acme-challenge/x").status == 200
    _, body = site.gateway.internal(f"/api/v3/explain?scheme=http&host={host.hostname}")
    result = json.loads(body)
    steps = {step["step"]: step["result"] for step in result["steps"]}
    assert steps["secure"].endswith(f"https://{host.hostname}:{site.port}/")


@pytest.mark.extended
def test_no_password_prompt_over_plain_http_without_a_certificate(tmp_path: Path) -> None:
    files = [write_certificate(tmp_path, names=["other.test"])]
    listen = {"https": [f"127.0.0.1:{free_port()}"]}
    rules = {"plugins": [{"basic_auth": {"users": {"anna": hash_password(b"secret", bytes(16))}}}]}
    with run_platform(listen=listen, certs={"files": files}) as platform:

        def status_after(path: str, body: object) -> int:
            platform.call_ok("PUT", f"{path}?wait=30&force=true", body)
            return platform.gateway.request(f"shop.{BASE_DOMAIN}").status

        assert status_after("apps/shop", {}) == 503  # not redirected, and without hosts
        assert status_after("apps/shop/rules", rules) == 308
        challenge = (f"shop.{BASE_DOMAIN}", "/.well-known/acme-challenge/x")
        assert platform.gateway.request(*challenge).status == 308
        solver = {"name": "solver", "match": [{"path": challenge[1]}]}
        assert (
            status_after("apps/shop/rules", {"routes": [solver, {"name": "app", **rules}]}) == 308
        )
        assert platform.gateway.request(*challenge).status == 503
        assert status_after("apps/shop", {"plain_http": True}) == 401


@pytest.mark.extended
def test_plain_http_is_redirected_while_a_certificate_is_planned() -> None:
    listen = {"https": [f"127.0.0.1:{free_port()}"]}
    acme = {"directories": [f"https://127.0.0.1:{free_port()}/unreachable"]}
    with run_platform(listen=listen, acme=acme) as platform:
        for app, body in {
            "shop": {"hostnames": ["shop.example.com", "*.shop.example.com"]},
            "manual": {"hostnames": ["manual.example.com"], "acme": False},
            "plain": {"plain_http": True},
        }.items():
            platform.call_ok("PUT", f"apps/{app}?wait=30", body)
        request = platform.gateway.request
        for planned in (f"shop.{BASE_DOMAIN}", "shop.example.com", f"manual.{BASE_DOMAIN}"):
            assert request(planned, "/login").status == 308
        # The apps have no hosts, so they respond with 503.
        for served in ("a.shop.example.com", "manual.example.com", f"plain.{BASE_DOMAIN}"):
            assert request(served, "/login").status == 503
        assert request("shop.example.com", "/.well-known/acme-challenge/x").status != 308


@pytest.mark.extended
def test_app_can_allow_plain_http(cluster: Cluster, make_host: MakeHost, tmp_path: Path) -> None:
    """An app can opt in to plain HTTP. Preflights are never redirected, because browsers treat
    a redirect as a rejection.
    """
    listen, files = {"https": [f"127.0.0.1:{free_port()}"]}, [write_certificate(tmp_path)]
    plain, listed = make_host(), make_host()
    policies: dict[str, dict[str, object]] = {
        plain.app: {"plain_http": True},
        listed.app: {"origins": ["https://a.example"]},
    }
    instance = PolicyGateway(cluster, policies, {"listen": listen, "certs": {"files": files}})
    (gateway,) = cluster.start(instance)
    try:
        cluster.wait_healthy(plain, listed)
        assert gateway.request(plain.hostname).status == 200
        preflight_headers = ("Origin: https://a.example", "Access-Control-Request-Method: PUT")
        assert gateway.request(listed.hostname, "/", "OPTIONS", *preflight_headers).status == 204
        assert gateway.request(listed.hostname, "/", "GET", preflight_headers[0]).status == 308
    finally:
        gateway.stop()


def test_old_and_weak_tls_is_refused(site: Site) -> None:
    """Only TLS 1.2 and 1.3 with forward secrecy are accepted."""
    weak = client_context()
    weak.maximum_version = ssl.TLSVersion.TLSv1_2
    weak.set_ciphers("AES128-GCM-SHA256:AES256-SHA:ECDHE-ECDSA-AES128-SHA")
    with pytest.raises(ssl.SSLError):
        TlsDownstream(site.address, context=weak)
    good = client_context("http/1.1")
    good.maximum_version = ssl.TLSVersion.TLSv1_2
    with TlsDownstream(site.address, context=good) as client:
        assert client.socket.version() == "TLSv1.2"
        assert client.socket.selected_alpn_protocol() == "http/1.1"


def test_key_exchanges_are_cheap(site: Site) -> None:
    """A client cannot choose a key exchange group that is much more expensive than
    the others.
    """
    for group, served in (("prime256v1", True), ("secp384r1", False), ("secp521r1", False)):
        context = client_context()
        context.set_ecdh_curve(group)
        try:
            TlsDownstream(site.address, context=context).close()
        except ssl.SSLError:
            assert not served
        else:
            assert served


def test_fragmented_client_hello_is_accepted(site: Site) -> None:
    """A ClientHello may arrive byte by byte or in several records. An oversized
    ClientHello is rejected immediately.
    """
    outgoing = ssl.MemoryBIO()
    client = client_context().wrap_bio(
        ssl.MemoryBIO(), outgoing, server_hostname=f"a.{BASE_DOMAIN}"
    )
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    hello = outgoing.read()
    parts = hello[5:99], hello[99:]
    records = b"".join(hello[:3] + len(part).to_bytes(2, "big") + part for part in parts)
    answers = ((hello, 1, b"\x16"), (records, 500, b"\x16"), (b"\x16\3\1\xff\xff\1", 9, b"\x15"))
    for data, step, answer in answers:
        with socket.create_connection(site.address, WAIT_TIMEOUT) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for start in range(0, len(data), step):
                sock.sendall(data[start : start + step])
            assert sock.recv(1) == answer


@pytest.mark.extended
def test_changed_certificate_file_is_reloaded(site: Site, make_host: MakeHost) -> None:
    """No restart is needed, open connections are unaffected, and invalid files are
    ignored.
    """
    host = make_host()
    with TlsDownstream(site.address, host.hostname) as client:
        before = client.socket.getpeercert(binary_form=True)
        write_certificate(site.folder)

        def served_certificate() -> bytes | None:
            with TlsDownstream(site.address, host.hostname) as other:
                return other.socket.getpeercert(binary_form=True)

        wait_until(lambda: served_certificate() != before, description="the other certificate")
        after = served_certificate()
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        assert client.read_response().status == 200
        (site.folder / "site.pem").write_text("nothing")
        wait_until(lambda: "site.pem was rejected" in str(site.gateway.problems()))
        assert served_certificate() == after
    write_certificate(site.folder)
    wait_until(lambda: "site.pem" not in str(site.gateway.problems()))


def test_sighup_loads_new_certificates(site: Site) -> None:
    """SIGHUP loads the certificates listed in the current settings."""
    text = site.gateway.config.read_text()
    files = write_certificate(site.folder, "later", ["later.smart-app.test"])
    site.gateway.config.write_text(text.replace(str(site.folder / "other"), files["key"][:-4]))

    def served_certificate() -> object:
        with TlsDownstream(site.address, "later.smart-app.test") as client:
            result = client.socket.getpeercert()
        return result and result["subjectAltName"]

    assert served_certificate() != (("DNS", "later.smart-app.test"),)
    try:
        site.gateway.signal(signal.SIGHUP)
        wait_until(lambda: served_certificate() == (("DNS", "later.smart-app.test"),))
    finally:
        site.gateway.config.write_text(text)
        site.gateway.signal(signal.SIGHUP)


def test_websocket_over_tls(site: Site, make_host: MakeHost) -> None:
    """A WebSocket over TLS relays bytes and closes when the client does."""

    def echo(connection: Connection, request: Request) -> None:
        accept_websocket(connection, request)
        while True:
            if not connection.buffer:
                connection.receive()
            connection.send(connection.read_exactly(len(connection.buffer)))

    host = make_host(per_request(echo))
    sent = bytes(range(256)) * 512
    with TlsDownstream(site.address, host.hostname) as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        assert client.read_response().status == 101
        client.send(sent)
        assert client.read_exactly(len(sent)) == sent


def test_early_response_reaches_client_that_is_still_uploading(
    site: Site, make_host: MakeHost
) -> None:
    """The gateway sends close_notify and keeps reading the upload for a while, because a reset
    would discard the response.
    """

    def refuse(connection: Connection, request: Request) -> None:
        connection.reply(b"too large", "413 Content Too Large", "Connection: close")

    host = make_host(per_request(refuse))
    with TlsDownstream(site.address, host.hostname) as client:
        head = f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: 100000000\r\n\r\n"
        client.send(head.encode())
        with contextlib.suppress(OSError):
            for _ in range(40):
                client.send(bytes(100_000))
        assert client.read_response("POST").status == 413


def test_non_ascii_server_name_is_not_logged(site: Site) -> None:
    """A non-ASCII server name gets a TLS alert and is not logged."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = client_context().wrap_bio(incoming, outgoing, server_hostname="aaaa.smart-app.test")
    with pytest.raises(ssl.SSLWantReadError):
        tls.do_handshake()
    with Downstream(site.address) as client:
        client.send(outgoing.read().replace(b"aaaa", b"\xff\xfe\xff\xfe"))
        assert client.read_to_end()[:1] == b"\x15"  # an alert (RFC 8446 5.1)
    assert "UnicodeDecodeError" not in site.gateway.log()


@pytest.mark.extended
def test_tls_workers_behind_load_balancer(
    cluster: Cluster, make_host: MakeHost, tmp_path: Path
) -> None:
    """Several workers serve TLS, and a preceding PROXY header identifies the client."""
    port = free_port()
    gateway = cluster.gateway(
        {
            "listen": {"https": [f"127.0.0.1:{port}"], "proxy_protocol": True},
            "proxy": {"trusted_proxies": ["127.0.0.0/8"]},
            "certs": {"files": [write_certificate(tmp_path)]},
            "processes": {"workers": 2},
        }
    )
    try:
        host = make_host()
        for number in range(1, 5):
            before = f"PROXY TCP4 192.0.2.{number} 192.0.2.99 5 443\r\n".encode()
            with TlsDownstream(("127.0.0.1", port), host.hostname, preamble=before) as client:
                client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
                assert client.read_response().status == 200
        steps = [request.header("x-forwarded-for") for request in host.upstream.requests]
        assert steps == [f"192.0.2.{number}" for number in range(1, 5)]
    finally:
        gateway.stop()
