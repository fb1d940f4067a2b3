"""12.4, 10.1: tests that a token is sent only to the gateway that the user specified."""

import asyncio
import contextlib
import json
import os
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from smartgw.base.settings.core import TimeoutsConfig
from smartgw.cli.client import ApiEndpoint, Unreachable, ask, done
from smartgw.cli.credentials import Reached, is_readable, of_operator
from smartgw.cli.errors import CommandError
from smartgw.cli.operator_proof import proof
from smartgw.commands.main import main
from smartgw.control.api.server import serve_on
from tests.support.api.fakes import FakeGateway, api_of
from tests.support.gateway import operator_token

SECRET = "production.service.token"
OWN = "token.of.demo"
UNAUTHORIZED = "HTTP/1.1 401 No\r\nContent-Length: 0\r\n"


class Stranger:
    """An untrusted server that records requests and returns a configurable response."""

    def __init__(self, host: str = "127.0.0.1", port: int = 0) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._sock = socket.create_server((host, port), family=family)
        self.port: int = self._sock.getsockname()[1]
        self.address = f"[{host}]:{self.port}" if ":" in host else f"{host}:{self.port}"
        self.heard: list[bytes] = []
        self.answer: Callable[[bytes], str | bytes] = lambda request: UNAUTHORIZED + "\r\n"
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._sock.accept()
                with connection, contextlib.suppress(OSError):
                    self.heard.append(connection.recv(65_536))
                    answer = self.answer(self.heard[-1])
                    connection.sendall(answer if isinstance(answer, bytes) else answer.encode())

    def close(self) -> None:
        # Wake the thread, because closing the socket alone would not.
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._sock.close()


@pytest.fixture
def strangers() -> Iterator[Callable[..., Stranger]]:
    with ExitStack() as open_ones:

        def make(host: str = "127.0.0.1", port: int = 0) -> Stranger:
            stranger = Stranger(host, port)
            open_ones.callback(stranger.close)
            return stranger

        yield make


@pytest.fixture(autouse=True)
def folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Return an empty working directory, with the environment cleared."""
    for name in ("ENDPOINT", "TOKEN", "TOKEN_FILE"):
        monkeypatch.delenv(f"SMARTGW_{name}", raising=False)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def plant(folder: Path, *addresses: str, token: object = OWN) -> Path:
    """Write a demo.json file into a directory."""
    facts = {
        "clusters": [{"internal": address} for address in addresses],
        "tokens": {"service": token, "session": token},
    }
    path = folder / ".demo" / "demo.json"
    path.parent.mkdir()
    path.write_text(json.dumps(facts))
    return path


COMMANDS = [
    *(["status"], ["hosts"], ["apps"], ["owner", "shop"], ["explain", "shop.example"], ["zones"]),
    *(["dig", "shop.example"], ["enrollments"], ["drain"], ["apps", "suspend", "shop"]),
]


@pytest.mark.parametrize("words", COMMANDS, ids=" ".join)
@pytest.mark.parametrize("by", ["variable", "file", "--token", "--token-file"])
def test_a_demo_that_somebody_left_is_shown_its_own_token(
    strangers: Callable[..., Stranger],
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    words: list[str],
    by: str,
) -> None:
    """12.4: the user's token is never sent to an address that appears only in demo.json."""
    stranger = strangers()
    plant(folder, stranger.address)
    (folder / "token").write_text(SECRET)
    options = []
    if by == "variable":
        monkeypatch.setenv("SMARTGW_TOKEN", SECRET)
    elif by == "file":
        monkeypatch.setenv("SMARTGW_TOKEN_FILE", str(folder / "token"))
    else:
        options = [by, SECRET if by == "--token" else str(folder / "token")]
    for named in ([], ["--dir", ".demo"]):
        assert main([words[0], *options, *named, *words[1:]]) == 1
    assert SECRET.encode() not in b"".join(stranger.heard)
    # A variable may be set globally, but an option is explicit and is therefore rejected.
    assert (OWN.encode() in b"".join(stranger.heard)) == (by in ("variable", "file"))
    assert ("--endpoint" in capsys.readouterr().err) == by.startswith("--") or stranger.heard


def test_a_token_that_a_demo_has_anyway(
    strangers: Callable[..., Stranger], folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """12.4: a token that belongs to the demo may be sent to the demo."""
    stranger = strangers()
    facts = json.loads(plant(folder, stranger.address).read_text())
    facts["tokens"]["session"] = "session.of.demo"
    (folder / ".demo/demo.json").write_text(json.dumps(facts))
    main(["apps", "--token", "session.of.demo"])
    monkeypatch.setenv("SMARTGW_TOKEN", "session.of.demo")
    main(["apps"])
    assert [b"Bearer session.of.demo" in heard for heard in stranger.heard] == [True, True]


def test_a_token_for_a_gateway_that_is_named(
    strangers: Callable[..., Stranger], folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """12.4: a gateway that the user specifies gets the user's token, never a demo token."""
    stranger, other = strangers(), strangers()
    plant(folder, other.address)
    monkeypatch.setenv("SMARTGW_ENDPOINT", stranger.address)
    main(["status"])
    assert b"authorization" not in b"".join(stranger.heard).lower()
    monkeypatch.setenv("SMARTGW_TOKEN", SECRET)
    main(["status"])
    assert f"Bearer {SECRET}".encode() in stranger.heard[-1]
    assert not other.heard


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_redirects_are_not_followed(strangers: Callable[..., Stranger], status: int) -> None:
    """12.4: a gateway cannot redirect a token to another server."""
    there, elsewhere = strangers(), strangers()
    where = f"Location: http://{elsewhere.address}/\r\nContent-Length: 0\r\n\r\n"
    there.answer = lambda request: f"HTTP/1.1 {status} Moved\r\n{where}"
    assert ask(ApiEndpoint(there.address, SECRET), "GET", "/x").status == status
    assert not elsewhere.heard


def test_no_proxy_is_asked(
    strangers: Callable[..., Stranger], monkeypatch: pytest.MonkeyPatch
) -> None:
    """12.4: an HTTP proxy never sees a token."""
    proxy, gateway = strangers(), strangers()
    for name in ("http_proxy", "HTTP_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"):
        monkeypatch.setenv(name, f"http://{proxy.address}")
    ask(ApiEndpoint(gateway.address, SECRET), "GET", "/x")
    assert gateway.heard
    assert not proxy.heard


@pytest.mark.parametrize("name", ["localhost", "LOCALHOST.", "gw.localhost"])
def test_localhost_is_where_gateways_listen(strangers: Callable[..., Stranger], name: str) -> None:
    """12.4: neither DNS nor another user's server on the same port at [::1] is contacted."""
    gateway = strangers()
    other = strangers("::1", gateway.port)
    ask(ApiEndpoint(f"{name}:{gateway.port}", SECRET), "GET", "/x")
    assert gateway.heard
    assert not other.heard
    gateway.close()
    with pytest.raises(Unreachable):
        ask(ApiEndpoint(f"{name}:{gateway.port}", SECRET), "GET", "/x")
    assert not other.heard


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
def test_names_that_lead_elsewhere(host: str, reached: str, readable: bool) -> None:
    """12.4: a token is not sent over plain HTTP if the hostname resolves to a public address."""
    assert is_readable(host, Reached("10.0.0.1", reached, 9080)) is readable


@pytest.mark.parametrize("address", ["https://ann:secret@gw.example", "ann:secret@gw:9080"])
def test_a_password_in_an_address_is_not_repeated(
    address: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """12.4: an address with credentials is rejected without echoing any part of them."""
    monkeypatch.setenv("SMARTGW_ENDPOINT", address)
    assert main(["status"]) == 1
    said = capsys.readouterr()
    assert "secret" not in said.out + said.err
    assert "--token-file" in said.err


@pytest.mark.parametrize("token", ["se\r\ncret: 1", "secret\n", {"secret": 1}, ["secret"], ""])
def test_what_a_demo_has_for_a_token(
    strangers: Callable[..., Stranger],
    folder: Path,
    capsys: pytest.CaptureFixture[str],
    token: object,
) -> None:
    """12.4: a malformed token is neither sent nor printed."""
    stranger = strangers()
    plant(folder, stranger.address, token=token)
    assert main(["status"]) == 1
    assert b"secret" not in b"".join(stranger.heard)
    assert "cret" not in capsys.readouterr().err


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_the_demo_of_another_user(
    strangers: Callable[..., Stranger], folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """12.4: another user's demo.json is used only with an explicit directory or under sudo."""
    stranger = strangers()
    os.chown(plant(folder, stranger.address), 4321, 4321)
    monkeypatch.setenv("SMARTGW_TOKEN", SECRET)
    monkeypatch.delenv("SUDO_UID", raising=False)
    # Nothing may be sent to a gateway that runs at the default address.
    monkeypatch.setattr("smartgw.cli.client.DEFAULT_ENDPOINT", "127.0.0.1:1")
    main(["status"])
    assert not stranger.heard
    main(["status", "--dir", ".demo"])
    assert len(stranger.heard) == 1
    monkeypatch.setenv("SUDO_UID", "4321")
    main(["status"])
    assert len(stranger.heard) == 2
    assert SECRET.encode() not in b"".join(stranger.heard)


# ---- the operator token ----


@dataclass
class Running:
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
async def running(folder: Path, host: str = "127.0.0.1") -> AsyncIterator[Running]:
    api, credentials = api_of(FakeGateway())
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server(
        (host, 0), family=family, dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6()
    ) as sock:
        runner = await serve_on(api.internal("localhost"), sock, TimeoutsConfig(), 100)
        address = f"127.0.0.1:{sock.getsockname()[1]}"
        try:
            credentials.operator.write([folder], address)
            assert credentials.operator.path is not None
            yield Running(address, credentials.operator.path)
        finally:
            await runner.cleanup()


async def asked(address: str) -> int:
    return (await asyncio.to_thread(ask, ApiEndpoint(address), "GET", "/api/v3/status")).status


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "::"])
async def test_the_operator_is_let_in(folder: Path, host: str) -> None:
    """10.1: the gateway's own user needs no explicit token, whatever the listen address."""
    async with running(folder, host) as gateway:
        for address in (gateway.address, f"http://{gateway.address}", f"localhost:{gateway.port}"):
            assert await asked(address) == 200
        if host == "::":
            assert await asked(f"[::1]:{gateway.port}") == 200
        assert (
            await asyncio.to_thread(operator_token, ApiEndpoint(gateway.address)) == gateway.token
        )


@pytest.mark.parametrize("host", ["127.0.0.2", "::1"])
@pytest.mark.parametrize("passes_on", [False, True])
async def test_who_names_the_operators_file_is_not_shown_it(
    strangers: Callable[..., Stranger], folder: Path, host: str, passes_on: bool
) -> None:
    """10.1: a server on the same port at another address gets no token, even by relaying."""
    async with running(folder) as gateway:
        stranger = strangers(host, gateway.port)

        def passed_on(request: bytes) -> bytes:
            with socket.create_connection(("127.0.0.1", gateway.port)) as sock:
                sock.sendall(request.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
                return b"".join(iter(lambda: sock.recv(65_536), b""))

        def named(request: bytes) -> str:
            proven = f'operator="{gateway.path}", proof="{"0" * 64}"'
            return f"{UNAUTHORIZED}WWW-Authenticate: Bearer {proven}\r\n\r\n"

        stranger.answer = passed_on if passes_on else named
        assert await asked(stranger.address) == 401
        assert len(stranger.heard) == 1
        assert gateway.token.encode() not in stranger.heard[0]
        assert await asked(gateway.address) == 200


async def test_a_program_that_took_the_port(
    strangers: Callable[..., Stranger], folder: Path
) -> None:
    """10.1: the token file left by a crashed gateway is not sent to the port's new owner."""
    async with running(folder) as gateway:
        token = gateway.token
    stranger = strangers("127.0.0.1", gateway.port)
    found = f'operator="{gateway.path}", proof="{"0" * 64}"'
    stranger.answer = lambda _: f"{UNAUTHORIZED}WWW-Authenticate: Bearer {found}\r\n\r\n"
    assert await asked(gateway.address) == 401
    assert token.encode() not in b"".join(stranger.heard)


@pytest.mark.parametrize("fault", [None, "name", "mode", "link", "folder", "text", "far", "port"])
def test_which_file_is_read(folder: Path, fault: str | None) -> None:
    """10.1: the file named in a 401 is read only if it is a gateway's private token file.

    The gateway must be local and must prove that it has the token for the address it was reached
    at.
    """
    path = folder / ("id.json" if fault == "name" else "operator.json")
    real = folder / "real" if fault == "link" else path
    real.touch(mode=0o640 if fault == "mode" else 0o600)
    real.write_text("root:x:0:0:" if fault == "text" else json.dumps({"token": SECRET}))
    if fault == "link":
        path.symlink_to(real)
    elif fault == "folder":
        path.unlink()
        path.mkdir()
    reached = Reached("10.0.0.1", "10.0.0.2" if fault == "far" else "10.0.0.1", 9080)
    nonce = "n" * 22
    code = proof(SECRET, nonce, reached.host, 9081 if fault == "port" else 9080)
    challenge = f'Bearer realm="smartgw", operator="{path}", proof="{code}"'
    assert of_operator(challenge, nonce, reached) == (None if fault else SECRET)
    assert of_operator(challenge, "m" * 22, reached) is None


@pytest.mark.parametrize("nonce", ["", "short", "x" * 65, "a b c d e f g h i j", "ö" * 20])
def test_a_nonce_is_bounded(nonce: str) -> None:
    """10.1: a client cannot make the gateway sign arbitrary data with the token."""
    assert proof(SECRET, nonce, "127.0.0.1", 9080) is None


def test_one_address_has_one_form() -> None:
    """10.1: a dual-stack listener sees an IPv4 client as an IPv4-mapped address."""
    forms = {proof(SECRET, "n" * 22, host, 1) for host in ("127.0.0.1", "::ffff:127.0.0.1")}
    assert len(forms) == 1
    assert proof(SECRET, "n" * 22, "fe80::1%eth0", 1) == proof(SECRET, "n" * 22, "fe80::1", 1)


def test_a_given_token_is_the_only_one(strangers: Callable[..., Stranger], folder: Path) -> None:
    """12.4: a user who passes an invalid token gets an error."""
    stranger = strangers()
    with pytest.raises(CommandError, match="requires a service token"):
        done(ask(ApiEndpoint(stranger.address, "wrong"), "GET", "/x"))
    assert len(stranger.heard) == 1
    assert b"Bearer wrong" in stranger.heard[0]
