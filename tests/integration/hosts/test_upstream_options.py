"""The upstream options of a host, against real servers."""

import asyncio
import os
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import uvloop

from smartgw.cli import main
from smartgw_certs.local import new_local_ca
from smartgw_hosts.deploy.app_check import CheckResult, check_app
from smartgw_hosts.http.buffer_budget import TIGHT_STREAM_BYTES, BufferBudget
from smartgw_hosts.http.heads import parse_request
from smartgw_hosts.sidecar import app_connection, upstream
from smartgw_hosts.sidecar.options import read_app_address, read_pinned_key
from smartgw_hosts.sidecar.provider import HeaderFile, Provider
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.apps.upstreams import Connection, Request, Upstream, per_request, serve
from tests.support.clusters.rules_clusters import TlsServer
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.sidecars import RunningSidecar, sidecar
from tests.support.processes.servers import WAIT_TIMEOUT, free_port
from tests.support.state.state_stores import until


def get(running: RunningSidecar, target: str = "/", headers: str = "") -> int:
    with running.connect() as client:
        client.send(f"GET {target} HTTP/1.1\r\nHost: shop.example\r\n{headers}\r\n".encode())
        return client.read_response("GET").status


def run_check(provider: Provider) -> CheckResult:
    return asyncio.run(check_app(provider, http2=False))


def local_only(connection: Connection, request: Request) -> None:
    local = request.header("host") == "localhost"
    connection.reply(b"", "200 OK" if local else "403 Forbidden")


@pytest.fixture
def fast_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream, "CHECK_INTERVAL", 0.02)


@pytest.fixture
def tls_app(tmp_path: Path) -> Iterator[TlsServer]:
    """An https app at localhost with a certificate from a private CA, which is in ca.pem."""
    ca = new_local_ca("private", "localhost", time.time())
    (tmp_path / "ca.pem").write_bytes(ca.root)
    server = TlsServer(tmp_path, ca)
    yield server
    server.upstream.close()


def test_an_app_that_rejects_the_host_header_is_recognized(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with closing(Upstream(per_request(local_only))) as app:
        address = read_app_address(app.address)
        plain = Provider(address, probe_host_header=True)
        with sidecar(app.port, provider=plain, on_app=lambda _: None) as running:
            assert get(running) == 403
            wait_until(lambda: "'shop.example' with status 403" in caplog.text)
        assert "--host-header localhost" in caplog.text
        assert "--host-header localhost" in run_check(plain).text

        fixed = Provider(address, host_header="localhost", probe_host_header=True)
        assert "--host-header" not in run_check(fixed).text
        with sidecar(app.port, provider=fixed) as running:
            assert get(running, headers="X-Forwarded-Host: shop.example\r\n") == 200
        assert app.requests[-1].header("x-forwarded-host") == "shop.example"


@pytest.mark.parametrize(
    ("host_header", "origin", "is_rewritten"),
    [
        ("localhost", "https://shop.example", True),
        ("127.0.0.1:3000", "https://shop.example", True),
        ("nas.lan", "https://shop.example", False),
        ("localhost", "https://evil.example", False),
        ("localhost", "https://shop.example.evil.example", False),
        ("localhost", "https://a.shop.example", False),
        ("localhost", "https://shop.example:8443", False),
        ("localhost", "http://shop.example", False),
        ("localhost", "null", False),
    ],
)
def test_only_the_apps_own_origin_appears_local(
    host_header: str, origin: str, is_rewritten: bool
) -> None:
    head = (
        "POST / HTTP/1.1\r\nHost: {host}\r\nOrigin: {origin}\r\nReferer: {origin}/lab?a=1\r\n"
        "X-Forwarded-Proto: https\r\nX-Forwarded-Host: {forwarded}\r\n\r\n"
    )
    received = head.format(host="shop.example", origin=origin, forwarded="shop.example")
    expected = head.format(
        host=host_header,
        origin=f"https://{host_header}" if is_rewritten else origin,
        forwarded=host_header if is_rewritten else "shop.example",
    )
    provider = Provider(read_app_address("http://127.0.0.1:3000"), host_header=host_header)
    assert provider.rewrite_request(received.encode(), now=0).decode() == expected


def test_an_app_that_rejects_every_request_gets_no_host_header_advice() -> None:
    forbidden = per_request(lambda connection, _: connection.reply(b"", "403 Forbidden"))
    with closing(Upstream(forbidden)) as app:
        provider = Provider(read_app_address(app.address), probe_host_header=True)
        assert "--host-header" not in run_check(provider).text


def test_a_pinned_key_replaces_certificate_verification(tls_app: TlsServer) -> None:
    port = tls_app.upstream.port
    address = read_app_address(f"https://127.0.0.1:{port}")
    assert run_check(Provider(address)).fix.endswith(f"--upstream-key {tls_app.key}")

    wrong_pin = Provider(address, pinned_keys=[bytes(32)])
    assert "not pinned" in run_check(wrong_pin).text
    with sidecar(port, provider=wrong_pin) as running:
        assert get(running) == 502
    assert tls_app.upstream.requests == []

    pinned = Provider(address, pinned_keys=[bytes(32), read_pinned_key(tls_app.key)])
    with sidecar(port, provider=pinned) as running:
        assert get(running, headers="Cookie: session=1\r\n") == 200
    (request,) = tls_app.upstream.requests
    assert (request.header("cookie"), request.header("host")) == ("session=1", "shop.example")


@pytest.mark.parametrize(("name", "status"), [("localhost", 200), ("127.0.0.1", 502)])
def test_a_private_ca_still_verifies_the_hostname(
    tls_app: TlsServer, tmp_path: Path, name: str, status: int
) -> None:
    address = read_app_address(f"https://{name}:{tls_app.upstream.port}")
    provider = Provider(address, ca_file=tmp_path / "ca.pem")
    with sidecar(address.port, provider=provider) as running:
        running.sidecar.pool.host = name
        assert get(running) == status


@pytest.mark.usefixtures("fast_checks")
@pytest.mark.parametrize("failure", ["status", "frozen"])
def test_an_unhealthy_app_gets_no_traffic(failure: str) -> None:
    healthy = threading.Event()
    reported: list[bool] = []

    def respond(connection: Connection, request: Request) -> None:
        if healthy.is_set() or request.raw_target != b"/healthz":
            connection.reply()
        elif failure == "status":
            connection.reply(b"", "503 Loading")

    with closing(Upstream(per_request(respond))) as app:
        provider = Provider(read_app_address(app.address), check="/healthz", check_timeout=0.5)
        with sidecar(app.port, provider=provider, on_app=reported.append) as running:
            assert get(running, "/early") == 502
            assert set(reported) == {False}
            healthy.set()
            wait_until(lambda: get(running) == 200 and reported[-1])
            healthy.clear()
            wait_until(lambda: not reported[-1])
            assert get(running, "/late") == 502
        assert "fails its health check" in run_check(provider).text
        assert {request.raw_target for request in app.requests} == {b"/", b"/healthz"}


@pytest.mark.usefixtures("fast_checks")
def test_a_check_that_waits_in_a_moving_queue_does_not_fail() -> None:
    """The app answers one queued request during each check, and then freezes."""
    is_busy = threading.Event()
    turns = threading.Semaphore(0)
    reported: list[bool] = []
    timed_out: list[Request] = []

    def respond(connection: Connection, request: Request) -> None:
        if request.raw_target != b"/healthz":
            turns.acquire(timeout=WAIT_TIMEOUT)
        elif is_busy.is_set():
            timed_out.append(request)
            turns.release()
            return
        connection.reply()

    with closing(Upstream(per_request(respond))) as app, ThreadPoolExecutor(3) as pool:
        provider = Provider(read_app_address(app.address), check="/healthz", check_timeout=0.5)
        with sidecar(app.port, provider=provider, on_app=reported.append) as running:
            wait_until(lambda: reported[-1])
            visits = [pool.submit(get, running) for _ in range(3)]
            wait_until(lambda: sum(each.raw_target == b"/" for each in app.requests) == 3)
            is_busy.set()
            assert [visit.result() for visit in visits] == [200] * 3
            wait_until(lambda: not reported[-1])
            assert len(timed_out) >= 3 + upstream.CHECK_STREAK


def test_the_health_check_looks_like_a_forwarded_request() -> None:
    with closing(Upstream(serve)) as app:
        provider = Provider(read_app_address(app.address), check="/healthz", host_header="a.lan")
        result = run_check(provider)
        assert (result.fix, result.warning) == ("", "")
        (request,) = app.requests
    assert request.header("x-forwarded-for") == "127.0.0.1"
    assert request.header("x-forwarded-proto") == "https"
    assert request.header("x-forwarded-host") == "a.lan"
    assert request.header("forwarded") == 'for=127.0.0.1;host="a.lan";proto=https'


@pytest.mark.usefixtures("fast_checks")
def test_a_redirected_health_check_passes_with_one_warning(
    caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    redirect = per_request(lambda connection, _: connection.reply(b"", "301 Moved"))
    warning = "redirects its health check at /healthz (status 301)"
    with closing(Upstream(redirect)) as app:
        provider = Provider(read_app_address(app.address), check="/healthz?key=secret")
        with sidecar(app.port, provider=provider, on_app=lambda _: None) as running:
            wait_until(lambda: len(app.requests) >= 3)
            assert get(running) == 301
        assert caplog.text.count(warning) == 1
        assert "secret" not in caplog.text
        result = run_check(provider)
        assert warning in result.warning
        assert not result.fix
        options = "--app a --id a --key a.seed --tunnel http://127.0.0.1:1 --check"
        main.main(["host", app.address, "--upstream-check", "/healthz", *options.split()])
    assert warning in " ".join(capsys.readouterr().out.split())


def test_the_health_check_timeout_is_an_option(capsys: pytest.CaptureFixture[str]) -> None:
    options = "--app a --id a --key a.seed --tunnel http://127.0.0.1:1 --check"
    with closing(Upstream(per_request(lambda *_: None))) as app:
        argv = [
            "host",
            app.address,
            "--upstream-check",
            "/healthz",
            *options.split(),
            "--upstream-check-timeout",
            "1s",
        ]
        assert main.main(argv) == 1
    output = " ".join(capsys.readouterr().out.split())
    assert "no response within 1 s" in output
    assert "raise --upstream-check-timeout" in output


@pytest.mark.usefixtures("fast_checks")
def test_deployment_servers_get_the_options_and_their_own_health(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("secret")
    header = "x-smartgw-deployment: canary\r\n"
    with closing(Upstream(serve)) as app, closing(Upstream(per_request(local_only))) as canary:
        provider = Provider(
            read_app_address(app.address),
            [HeaderFile(b"Authorization", tmp_path / "key")],
            host_header="localhost",
            check="/healthz",
        )
        servers = {"canary": f"{canary.address}/base"}
        with sidecar(
            app.port, provider=provider, deployments=servers, on_app=lambda _: None
        ) as running:
            wait_until(lambda: get(running, "/v1", header) == 200)
            assert {request.raw_target for request in canary.requests} == {b"/healthz", b"/base/v1"}
            assert {request.header("authorization") for request in canary.requests} == {
                "Bearer secret"
            }
            canary.script = per_request(lambda connection, _: connection.reply(b"", "503 Loading"))
            wait_until(lambda: get(running, "/v1", header) == 502)
            wait_until(lambda: get(running) == 200)


@pytest.mark.usefixtures("fast_checks")
def test_a_host_is_ready_while_any_of_its_servers_is_up() -> None:
    header = "x-smartgw-deployment: canary\r\n"
    loading = per_request(lambda connection, _: connection.reply(b"", "503 Loading"))
    reported: list[bool] = []
    with (
        closing(Upstream(loading)) as app,
        closing(Upstream(loading)) as canary,
        sidecar(
            app.port,
            provider=Provider(read_app_address(app.address), check="/healthz"),
            deployments={"canary": canary.address},
            on_app=reported.append,
        ) as running,
    ):
        wait_until(lambda: reported and not reported[-1])
        canary.script = serve
        wait_until(lambda: reported[-1] and get(running, headers=header) == 200)
        assert get(running) == 502
        canary.script = loading
        wait_until(lambda: not reported[-1])


def test_an_app_on_a_unix_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # The absolute path may be too long for a socket.
    provider = Provider(read_app_address("unix:app.sock:/base"))
    with socket.socket(socket.AF_UNIX) as listener, sidecar(1, provider=provider) as running:
        assert get(running) == 502
        listener.settimeout(30)
        listener.bind("app.sock")
        listener.listen()
        with running.connect() as client:
            client.send(b"GET /x HTTP/1.1\r\nHost: a\r\n\r\n")
            with listener.accept()[0] as app:
                assert app.recv(4096).startswith(b"GET /base/x HTTP/1.1\r\nHost: a\r\n")
                app.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
                assert client.read_response("GET").status == 204


@pytest.mark.parametrize(
    ("target", "sent"),
    [
        (b"/", b"/api/"),
        (b"*", b"*"),
        (b"/a..b/%2F?x=/../", b"/api/a..b/%2F?x=/../"),
        (b"/../../admin", b"/api/%252E%252E/%252E%252E/admin"),
        (b"/%2e%2E%2fadmin", b"/api/%252E%252E%2fadmin"),
        (b"/..;/admin", b"/api/%252E%252E;/admin"),
        (b"/a\\..\\..", b"/api/a\\%252E%252E\\%252E%252E"),
    ],
)
def test_a_client_cannot_leave_the_base_path(target: bytes, sent: bytes) -> None:
    provider = Provider(read_app_address("http://127.0.0.1:1/api/"))
    head = b"OPTIONS %b HTTP/1.1\r\nHost: a\r\n\r\n"
    assert provider.rewrite_request(head % target, now=0) == head % sent


@pytest.mark.parametrize(
    ("base", "request_line", "sent"),
    [
        ("/v1", "POST /v1/chat/completions", "/v1/chat/completions"),
        ("/v1/", "GET /v1/models?limit=1", "/v1/models?limit=1"),
        ("/v1", "DELETE /v1/responses/resp_1", "/v1/responses/resp_1"),
        ("/v1", "POST /chat/completions", "/v1/chat/completions"),
        ("/api", "POST /v1/chat/completions", "/api/v1/chat/completions"),
        ("/openai/v1", "POST /v1/audio/speech", "/openai/v1/audio/speech"),
        ("/v1beta/openai", "POST /v1/embeddings", "/v1beta/openai/embeddings"),
        ("/v1/account/anthropic", "POST /v1/messages", "/v1/account/anthropic/v1/messages"),
        ("/v1", "GET /v1/models/../../admin", "/v1/models/%252E%252E/%252E%252E/admin"),
        ("/api/v1", "GET /v1/admin", "/api/v1/v1/admin"),
        ("/api/v1", "GET /v1/messages", "/api/v1/v1/messages"),
    ],
)
def test_a_versioned_base_path_replaces_the_version_of_model_calls(
    base: str, request_line: str, sent: str
) -> None:
    provider = Provider(read_app_address(f"http://127.0.0.1:1{base}"))
    head = provider.rewrite_request(f"{request_line} HTTP/1.1\r\nHost: a\r\n\r\n".encode(), now=0)
    assert head.split(b" ")[1].decode() == sent


def test_every_call_through_a_catalog_is_a_model_call() -> None:
    provider = Provider(read_app_address("http://127.0.0.1:1/v1"))
    head = b"POST /v1/score HTTP/1.1\r\nHost: a\r\nx-smartgw-deployment: gpu\r\n\r\n"
    assert provider.rewrite_request(head, now=0) == head


def test_a_hostname_that_does_not_resolve_is_reported(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    resolve = socket.getaddrinfo

    def without_gpu(name: str, *args: Any, **kwargs: Any) -> object:
        if name == "gpu.example":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(name, *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", without_gpu)
    provider = Provider(read_app_address("https://gpu.example"))

    async def watch_once() -> None:
        pool = upstream.AppPool("gpu.example", 443, provider=provider)
        watch = asyncio.create_task(pool.watch())
        await pool.first_result.wait()
        await cancel_and_wait(watch)

    asyncio.run(watch_once())
    assert "gpu.example:443 has a hostname that does not resolve" in caplog.text
    assert "does not resolve" in run_check(provider).text


def test_check_tests_every_named_server(capsys: pytest.CaptureFixture[str]) -> None:
    with closing(Upstream(serve)) as app:
        options = "--app a --id a --key a.seed --tunnel http://127.0.0.1:1 --check"
        canary = "canary=http://127.0.0.1:1/{id}"
        assert main.main(["host", app.address, "--deployment", canary, *options.split()]) == 1
    assert "cannot connect to http://127.0.0.1:1/canary" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ("http://a:1/x/../y", "plain base path"),
        ("http://a:1/x?y", "plain base path"),
        ("unix:", "socket file"),
        ("http://a:1 --host-header a/b", "must be a hostname"),
        ("http://a:1 --host-header a --raw", "--host-header cannot be used with --raw"),
        ("http://a:1/x --http2", "a base path cannot be used with --http2"),
        ("http://a:1 --upstream-check-timeout 9s", "needs --upstream-check"),
        ("http://a:1 --upstream-check /x --http2", "cannot be used with --http2"),
        ("http://a:1 --upstream-ca ca.pem", "https URL"),
        ("https://a --upstream-key abc", "sha256//"),
        ("https://a --header-file A=key --deployment b=https://b", "separate host"),
        ("https://a --header-file A=key --deployment b=http://a", "separate host"),
        ("https://x --header-file A=key --deployment https://{id}", "separate host"),
    ],
)
def test_options_that_cannot_be_honored_are_rejected(
    argv: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main.main(["host", *argv.split()])
    assert message in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_an_early_response_survives_a_failed_upload(
    tls_app: TlsServer, scheme: str, run: Any
) -> None:
    """The app responds and closes, and the host writes more before it reads the response."""
    closed = threading.Event()

    def reject(connection: Connection) -> None:
        connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if scheme == "https":
            connection.socket = tls_app.context.wrap_socket(connection.socket, server_side=True)
        connection.head()
        connection.reply(b"log in", "401 Unauthorized")
        connection.socket.close()
        closed.set()

    async def upload(port: int) -> None:
        address = read_app_address(f"{scheme}://127.0.0.1:{port}")
        provider = Provider(address, pinned_keys=[read_pinned_key(tls_app.key)])
        pool = upstream.AppPool(address.host, port, provider=provider)
        connection = await pool.connect()
        head = b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000"
        request = parse_request(head, app_connection.SIDECAR_HEADERS, app_connection.BOUNDS)
        client = Mock(app_connection.Client)
        client.on_end.side_effect = lambda _: connection.release(clean=False)
        connection.hold(True)
        connection.send_request(client, request, head + b"\r\n\r\n")
        assert await asyncio.to_thread(closed.wait, WAIT_TIMEOUT)
        async with asyncio.timeout(WAIT_TIMEOUT):
            while pool.in_use:
                connection.send_body(b"x")
                await asyncio.sleep(0.001)
        client.on_error.assert_not_called()
        client.on_body.assert_called_once_with(b"log in")

    with closing(Upstream(reject)) as app:
        run(upload(app.port))


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("ending", ["close_notify", "forged record"])
def test_only_an_intact_tls_response_is_complete(tls_app: TlsServer, ending: str, run: Any) -> None:
    """The end of the connection arrives in the same read as the response."""
    sent = threading.Event()

    def respond(connection: Connection) -> None:
        connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        secured = tls_app.context.wrap_socket(connection.socket, server_side=True)
        connection.socket = secured
        connection.head()
        if ending == "close_notify":
            chunks = b"1\r\nx\r\n" * 2_500 + b"0\r\n\r\n"
            secured.sendall(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + chunks)
            secured.setblocking(False)
            with suppress(ssl.SSLWantReadError):
                secured.unwrap()
        else:
            secured.sendall(b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * 2_500)
            os.write(secured.fileno(), b"\x17\3\3\0\x20" + bytes(32))
        sent.set()

    async def download(port: int) -> None:
        address = read_app_address(f"https://127.0.0.1:{port}")
        provider = Provider(address, pinned_keys=[read_pinned_key(tls_app.key)])
        pool = upstream.AppPool(address.host, port, provider=provider)
        connection = await pool.connect()
        head = b"GET / HTTP/1.1\r\nHost: a"
        request = parse_request(head, app_connection.SIDECAR_HEADERS, app_connection.BOUNDS)
        client = Mock(app_connection.Client)
        client.on_end.side_effect = lambda _: connection.release(clean=False)
        connection.hold(True)
        connection.send_request(client, request, head + b"\r\n\r\n")
        assert await asyncio.to_thread(sent.wait, WAIT_TIMEOUT)
        connection.hold(False)
        await until(lambda: not pool.in_use)
        assert sum(len(call.args[0]) for call in client.on_body.call_args_list) == 2_500
        assert client.on_end.called == (ending == "close_notify")
        assert client.on_error.called == (ending == "forged record")

    with closing(Upstream(respond)) as app:
        run(download(app.port))


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_reads_are_small_while_buffers_are_tight(tls_app: TlsServer, scheme: str, run: Any) -> None:
    """This also holds after an upgrade has given the connection to another protocol."""
    body = os.urandom(2_000_000)

    def respond(connection: Connection) -> None:
        if scheme == "https":
            connection.socket = tls_app.context.wrap_socket(connection.socket, server_side=True)
        connection.read_exactly(2)
        connection.send(body)

    async def download(port: int) -> None:
        address = read_app_address(f"{scheme}://127.0.0.1:{port}")
        provider = Provider(address, pinned_keys=[read_pinned_key(tls_app.key)])
        connection = await upstream.AppPool(address.host, port, provider=provider).connect()
        budget = BufferBudget(100)
        budget.charge(Mock(), 50)
        connection.limit_reads(budget)
        parts: list[bytes] = []
        connection.set_protocol(Mock(asyncio.Protocol, data_received=parts.append))
        connection.transport.write(b"go")
        await until(lambda: sum(map(len, parts)) == len(body))
        connection.transport.abort()
        assert b"".join(parts) == body
        assert max(map(len, parts)) <= 2 * TIGHT_STREAM_BYTES  # a read can complete two records

    with closing(Upstream(respond)) as app:
        run(download(app.port))


async def test_a_restarted_app_does_not_wait_for_its_next_health_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Requests may be waiting for the app."""
    monkeypatch.setattr(upstream, "CHECK_INTERVAL", 3_600)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")

    port = free_port()
    provider = Provider(read_app_address(f"http://127.0.0.1:{port}"), check="/healthz")
    pool = upstream.AppPool("127.0.0.1", port, provider=provider)
    async with await asyncio.start_server(respond, "127.0.0.1", port):
        watching = asyncio.create_task(pool.watch())
        await pool.first_result.wait()
    try:
        with pytest.raises(ConnectionRefusedError):
            await pool.connect()
        assert not pool.ready
        async with await asyncio.start_server(respond, "127.0.0.1", port):
            await until(lambda: pool.up)
    finally:
        await cancel_and_wait(watching)
