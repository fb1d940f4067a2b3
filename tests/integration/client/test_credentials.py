"""Tests that a token is sent only to the gateway that the user specified."""

import asyncio
import contextlib
import email
import json
import os
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from smartgw.cli.main import main
from smartgw.client.client import ApiEndpoint, Unreachable, response_body, send_api_request
from smartgw.client.credentials import ConnectionAddresses, load_operator_token, would_expose_token
from smartgw.client.errors import CommandError
from smartgw.client.operator_proof import NONCE_HEADER, proof
from smartgw.control.api.authentication import Operator
from smartgw.control.api.server import serve_on
from smartgw.settings.sections.timeouts import TimeoutsConfig
from tests.support.api.fakes import FakeGateway, make_fake_api
from tests.support.demo.running_demo import plant_demo
from tests.support.gateways.gateway import operator_token
from tests.support.processes.servers import free_port

SECRET = "production.service.token"
UNAUTHORIZED = "HTTP/1.1 401 No\r\nContent-Length: 0\r\n"


class UntrustedServer:
    """An untrusted server that records requests and returns a configurable response."""

    def __init__(self, host: str = "127.0.0.1", port: int = 0) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._sock = socket.create_server((host, port or free_port()), family=family)
        self.port: int = self._sock.getsockname()[1]
        self.address = f"[{host}]:{self.port}" if ":" in host else f"{host}:{self.port}"
        self.requests: list[bytes] = []
        self.answer: Callable[[bytes], str | bytes] = lambda request: UNAUTHORIZED + "\r\n"
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._sock.accept()
                with connection, contextlib.suppress(OSError):
                    self.requests.append(connection.recv(65_536))
                    answer = self.answer(self.requests[-1])
                    connection.sendall(answer if isinstance(answer, bytes) else answer.encode())

    def close(self) -> None:
        # Wake the thread, because closing the socket alone would not.
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._sock.close()


@pytest.fixture
def make_server() -> Iterator[Callable[..., UntrustedServer]]:
    with ExitStack() as stack:

        def make(host: str = "127.0.0.1", port: int = 0) -> UntrustedServer:
            server = UntrustedServer(host, port)
            stack.callback(server.close)
            return server

        yield make


@pytest.fixture(autouse=True)
def folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Return an empty working directory, with the environment cleared."""
    for name in ("ENDPOINT", "TOKEN", "TOKEN_FILE"):
        monkeypatch.delenv(f"SMARTGW_{name}", raising=False)
    monkeypatch.chdir(tmp_path)
    return tmp_path


COMMANDS = [
    ["status"],
    ["hosts"],
    ["apps"],
    ["apps", "owner", "shop"],
    ["explain", "shop.example"],
    ["zones"],
    ["debug", "dig", "shop.example"],
    ["hosts", "enrollments"],
    ["gateways", "drain"],
    ["apps", "suspend", "shop"],
]


@pytest.mark.parametrize("words", COMMANDS, ids=" ".join)
@pytest.mark.parametrize("token_source", ["variable", "file", "--token", "--token-file"])
def test_a_discovered_demo_receives_no_token_from_the_environment(
    make_server: Callable[..., UntrustedServer],
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    words: list[str],
    token_source: str,
) -> None:
    """A variable may be set for a real installation, but an option is deliberate."""
    server = make_server()
    plant_demo(folder, server.address)
    (folder / "token").write_text(SECRET)
    options = []
    if token_source == "variable":
        monkeypatch.setenv("SMARTGW_TOKEN", SECRET)
    elif token_source == "file":
        monkeypatch.setenv("SMARTGW_TOKEN_FILE", str(folder / "token"))
    else:
        options = [token_source, SECRET if token_source == "--token" else str(folder / "token")]
    for named in ([], ["--dir", ".demo"]):
        assert main([words[0], *options, *named, *words[1:]]) == 1
    assert server.requests
    assert (SECRET.encode() in b"".join(server.requests)) == bool(options)


def test_an_explicit_gateway_receives_the_user_token(
    make_server: Callable[..., UntrustedServer], folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A gateway that the user specifies gets the user's token, even next to a demo."""
    server, other = make_server(), make_server()
    plant_demo(folder, other.address)
    monkeypatch.setenv("SMARTGW_ENDPOINT", server.address)
    main(["status"])
    assert b"authorization" not in b"".join(server.requests).lower()
    monkeypatch.setenv("SMARTGW_TOKEN", SECRET)
    main(["status"])
    assert f"Bearer {SECRET}".encode() in server.requests[-1]
    assert not other.requests


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_redirects_are_not_followed(
    make_server: Callable[..., UntrustedServer], status: int
) -> None:
    """A gateway cannot redirect a token to another server."""
    redirector, redirect_target = make_server(), make_server()
    redirect_headers = f"Location: http://{redirect_target.address}/\r\nContent-Length: 0\r\n\r\n"
    redirector.answer = lambda request: f"HTTP/1.1 {status} Moved\r\n{redirect_headers}"
    assert send_api_request(ApiEndpoint(redirector.address, SECRET), "GET", "/x").status == status
    assert not redirect_target.requests


def test_http_proxies_are_not_used(
    make_server: Callable[..., UntrustedServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An HTTP proxy never sees a token."""
    proxy, gateway = make_server(), make_server()
    for name in ("http_proxy", "HTTP_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"):
        monkeypatch.setenv(name, f"http://{proxy.address}")
    send_api_request(ApiEndpoint(gateway.address, SECRET), "GET", "/x")
    assert gateway.requests
    assert not proxy.requests


@pytest.mark.parametrize("name", ["localhost", "LOCALHOST.", "gw.localhost"])
def test_localhost_resolves_to_the_ipv4_loopback_address(
    make_server: Callable[..., UntrustedServer], name: str
) -> None:
    """Neither DNS nor another user's server on the same port at [::1] is contacted."""
    gateway = make_server()
    other = make_server("::1", gateway.port)
    send_api_request(ApiEndpoint(f"{name}:{gateway.port}", SECRET), "GET", "/x")
    assert gateway.requests
    assert not other.requests
    gateway.close()
    with pytest.raises(Unreachable):
        send_api_request(ApiEndpoint(f"{name}:{gateway.port}", SECRET), "GET", "/x")
    assert not other.requests


@pytest.mark.parametrize(
    ("host", "reached", "readable"),
    [
        ("gw-1.internal", "10.0.0.7", False),
        ("gw-1.internal", "fd00::7", False),
        ("gw-1.internal", "100.64.0.7", False),
        ("gw-1.internal", "8.8.8.8", True),  # a captive portal's DNS resolves every name
        ("gw-1.internal", "2600::7", True),
        ("8.8.8.8", "8.8.8.8", False),  # a literal address is an explicit choice
        ("134744072", "8.8.8.8", True),
    ],
)
def test_hostnames_that_resolve_to_public_addresses(
    host: str, reached: str, readable: bool
) -> None:
    """A token is not sent over plain HTTP if the hostname resolves to a public address."""
    assert would_expose_token(host, ConnectionAddresses("10.0.0.1", reached, 9080)) is readable


@pytest.mark.parametrize("address", ["https://ann:secret@gw.example", "ann:secret@gw:9080"])
def test_a_password_in_an_address_is_not_printed(
    address: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """An address with credentials is rejected without echoing any part of them."""
    monkeypatch.setenv("SMARTGW_ENDPOINT", address)
    assert main(["status"]) == 1
    captured = capsys.readouterr()
    assert "secret" not in captured.out + captured.err
    assert "--token-file" in captured.err


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_another_users_demo_is_ignored_by_default(
    make_server: Callable[..., UntrustedServer], folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another user's demo.json is used only with an explicit directory or under sudo."""
    server = make_server()
    os.chown(plant_demo(folder, server.address), 4321, 4321)
    monkeypatch.setenv("SMARTGW_TOKEN", SECRET)
    monkeypatch.delenv("SUDO_UID", raising=False)
    # Nothing may be sent to a gateway that runs at the default address.
    main(["status"])
    assert not server.requests
    main(["status", "--dir", ".demo"])
    assert len(server.requests) == 1
    monkeypatch.setenv("SUDO_UID", "4321")
    main(["status"])
    assert len(server.requests) == 2
    assert SECRET.encode() not in b"".join(server.requests)


# ---- the operator token ----


@dataclass
class RunningGateway:
    """A running gateway's internal listener and operator token file."""

    address: str
    path: Path

    @property
    def port(self) -> int:
        return int(self.address.rpartition(":")[2])

    @property
    def token(self) -> str:
        return str(json.loads(self.path.read_text())["token"])


@asynccontextmanager
async def running(folder: Path, host: str = "127.0.0.1") -> AsyncIterator[RunningGateway]:
    api, credentials = make_fake_api(FakeGateway())
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server(
        (host, free_port()),
        family=family,
        dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6(),
    ) as sock:
        runner = await serve_on(api.internal("localhost"), sock, TimeoutsConfig(), 100)
        address = f"127.0.0.1:{sock.getsockname()[1]}"
        try:
            credentials.operator.write([folder], address)
            assert credentials.operator.path is not None
            yield RunningGateway(address, credentials.operator.path)
        finally:
            await runner.cleanup()


async def request_as_operator(address: str) -> int:
    return (
        await asyncio.to_thread(send_api_request, ApiEndpoint(address), "GET", "/api/v3/status")
    ).status


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "::"])
async def test_the_operator_is_authenticated_automatically(folder: Path, host: str) -> None:
    """The gateway's own user needs no explicit token, whatever the listen address."""
    async with running(folder, host) as gateway:
        for address in (gateway.address, f"http://{gateway.address}", f"localhost:{gateway.port}"):
            assert await request_as_operator(address) == 200
        if host == "::":
            assert await request_as_operator(f"[::1]:{gateway.port}") == 200
        assert (
            await asyncio.to_thread(operator_token, ApiEndpoint(gateway.address)) == gateway.token
        )


@pytest.mark.parametrize("order", ["old", "new old", "old old new old"])
def test_the_operator_is_authenticated_during_a_handover(
    make_server: Callable[..., UntrustedServer], folder: Path, order: str
) -> None:
    """Two processes accept on one socket, and only the new one's token is in the file."""
    server = make_server()
    processes = {"old": Operator(), "new": Operator()}
    for process in processes.values():
        process.write([folder], server.address)
    processes["old"].remove()
    accepting = iter(order.split())

    def respond(request: bytes) -> str:
        process = processes[next(accepting, "new")]
        headers = email.message_from_bytes(request.partition(b"\r\n")[2])
        if process.matches(headers.get_all("Authorization", [])):
            return "HTTP/1.1 204 No Content\r\n\r\n"
        challenge = f'Bearer operator="{process.path}"'
        if code := process.proof(headers.get(NONCE_HEADER, ""), "127.0.0.1", server.port):
            challenge += f', proof="{code}"'
        return f"{UNAUTHORIZED}WWW-Authenticate: {challenge}\r\n\r\n"

    server.answer = respond
    assert send_api_request(ApiEndpoint(server.address), "GET", "/api/v3/status").status == 204


@pytest.mark.parametrize("host", ["127.0.0.2", "::1"])
@pytest.mark.parametrize("passes_on", [False, True])
async def test_an_impostor_does_not_receive_the_operator_token(
    make_server: Callable[..., UntrustedServer], folder: Path, host: str, passes_on: bool
) -> None:
    """A server on the same port at another address gets no token, even by relaying."""
    async with running(folder) as gateway:
        server = make_server(host, gateway.port)

        def relay_to_gateway(request: bytes) -> bytes:
            with socket.create_connection(("127.0.0.1", gateway.port)) as sock:
                sock.sendall(request.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
                return b"".join(iter(lambda: sock.recv(65_536), b""))

        def forge_challenge(request: bytes) -> str:
            challenge_params = f'operator="{gateway.path}", proof="{"0" * 64}"'
            return f"{UNAUTHORIZED}WWW-Authenticate: Bearer {challenge_params}\r\n\r\n"

        server.answer = relay_to_gateway if passes_on else forge_challenge
        assert await request_as_operator(server.address) == 401
        assert server.requests
        assert gateway.token.encode() not in b"".join(server.requests)
        assert await request_as_operator(gateway.address) == 200


async def test_a_server_that_took_over_the_port_receives_no_token(
    make_server: Callable[..., UntrustedServer], folder: Path
) -> None:
    """The token file left by a crashed gateway is not sent to the port's new owner."""
    async with running(folder) as gateway:
        token = gateway.token
    server = make_server("127.0.0.1", gateway.port)
    challenge_params = f'operator="{gateway.path}", proof="{"0" * 64}"'
    server.answer = lambda _: f"{UNAUTHORIZED}WWW-Authenticate: Bearer {challenge_params}\r\n\r\n"
    assert await request_as_operator(gateway.address) == 401
    assert token.encode() not in b"".join(server.requests)


@pytest.mark.parametrize("defect", [None, "name", "mode", "link", "folder", "text", "far", "port"])
def test_only_a_verified_token_file_is_read(folder: Path, defect: str | None) -> None:
    """The file named in a 401 is read only if it is a gateway's private token file.

    The gateway must be local and must prove that it has the token for the address it was reached
    at.
    """
    path = folder / ("id.json" if defect == "name" else "operator.json")
    real = folder / "real" if defect == "link" else path
    real.touch(mode=0o640 if defect == "mode" else 0o600)
    real.write_text("root:x:0:0:" if defect == "text" else json.dumps({"token": SECRET}))
    if defect == "link":
        path.symlink_to(real)
    elif defect == "folder":
        path.unlink()
        path.mkdir()
    reached = ConnectionAddresses("10.0.0.1", "10.0.0.2" if defect == "far" else "10.0.0.1", 9080)
    nonce = "n" * 22
    code = proof(SECRET, nonce, reached.host, 9081 if defect == "port" else 9080)
    challenge = f'Bearer realm="smartgw", operator="{path}", proof="{code}"'
    assert load_operator_token(challenge, nonce, reached) == (None if defect else SECRET)
    assert load_operator_token(challenge, "m" * 22, reached) is None


@pytest.mark.parametrize("nonce", ["", "short", "x" * 65, "a b c d e f g h i j", "ö" * 20])
def test_a_nonce_is_bounded(nonce: str) -> None:
    """A client cannot make the gateway sign arbitrary data with the token."""
    assert proof(SECRET, nonce, "127.0.0.1", 9080) is None


def test_addresses_are_normalized_in_the_proof() -> None:
    """A dual-stack listener sees an IPv4 client as an IPv4-mapped address."""
    forms = {proof(SECRET, "n" * 22, host, 1) for host in ("127.0.0.1", "::ffff:127.0.0.1")}
    assert len(forms) == 1
    assert proof(SECRET, "n" * 22, "fe80::1%eth0", 1) == proof(SECRET, "n" * 22, "fe80::1", 1)


def test_an_explicit_token_has_no_fallback(
    make_server: Callable[..., UntrustedServer], folder: Path
) -> None:
    """A user who passes an invalid token gets an error."""
    server = make_server()
    with pytest.raises(CommandError, match="missing, invalid or expired"):
        response_body(send_api_request(ApiEndpoint(server.address, "wrong"), "GET", "/x"))
    assert len(server.requests) == 1
    assert b"Bearer wrong" in server.requests[0]
