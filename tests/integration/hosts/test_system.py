"""The behavior that depends on the operating system.

CI also runs this file on macOS and Windows, so it uses neither conftest.py nor tests/support.
"""

import asyncio
import http.client
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from smartgw.cli.main import COMMANDS, SUBCOMMANDS, main
from smartgw.client.contexts import editing_contexts, load_contexts
from smartgw_hosts import keyfile, system
from smartgw_hosts.agent import HostAgent
from smartgw_hosts.files import write_atomic
from smartgw_hosts.joining.identity import ensure_identity
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.sidecar.server import Sidecar


class Echo(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def app_port() -> Iterator[int]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server.server_port
        server.shutdown()


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, system.new_event_loop])
def test_a_sidecar_relays_on_the_loops_of_the_sdk_and_the_cli(
    new_loop: Callable[[], asyncio.AbstractEventLoop], app_port: int, tmp_path: Path
) -> None:
    def send_requests(port: int) -> None:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as client:
            for body in (b"first", os.urandom(2_000_000), b"last"):
                client.request("POST", "/", body)
                assert client.getresponse().read() == body

    async def serve() -> None:
        agent = HostAgent(
            cluster="east",
            host_id="laptop",
            identity=keyfile.generate(tmp_path / "host.seed"),
            address="http://127.0.0.1:9000",
            apps=["shop"],
            nats_servers=["nats://127.0.0.1:4222"],
        )
        async with Sidecar(agent.responder, ("127.0.0.1", 0), ("127.0.0.1", app_port)) as sidecar:
            await asyncio.to_thread(send_requests, sidecar.port)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(serve())


def test_the_event_loop_watches_more_sockets_than_select_takes_on_windows() -> None:
    system.raise_open_file_limit()
    with ExitStack() as stack:
        sockets = [stack.enter_context(end) for _ in range(300) for end in socket.socketpair()]
        loop = stack.enter_context(closing(system.new_event_loop()))
        readable = asyncio.Event()
        for sock in sockets:
            loop.add_reader(sock, readable.set)
        has_closed = system.readable_check(sockets[-1].fileno())
        assert not has_closed()
        sockets[-2].shutdown(socket.SHUT_WR)
        loop.run_until_complete(asyncio.wait_for(readable.wait(), 30))
        assert has_closed()


def python(code: str) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-c", f"from smartgw_hosts import system\n{code}"]
    return subprocess.run(command, input=b"", capture_output=True, timeout=60)


def test_the_first_ctrl_c_wakes_an_idle_loop_and_the_second_one_exits() -> None:
    result = python("""
import asyncio, signal, threading
async def main():
    received = asyncio.Future()
    system.on_shutdown_signal(received.set_result)
    threading.Timer(0.05, signal.raise_signal, [signal.SIGINT]).start()
    print(int(await received), flush=True)
    signal.raise_signal(signal.SIGINT)
system.new_event_loop().run_until_complete(main())
""")
    assert (int(result.stdout), result.stderr) == (signal.SIGINT, b"")
    assert result.returncode != 0


@pytest.mark.parametrize("locale", [{}, {"LC_ALL": "C", "PYTHONUTF8": "0"}])
def test_redirected_output_is_utf8(locale: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in locale.items():
        monkeypatch.setenv(name, value)
    assert python("system.prepare_command(); print('\\u5e97')").stdout.decode().strip() == "\u5e97"


def test_a_file_is_replaced_byte_for_byte_while_it_is_being_read(tmp_path: Path) -> None:
    path = tmp_path / "state"
    write_atomic(path, "old", mode=0o644)
    reader = threading.Timer(0.02, path.open("rb").close)
    reader.start()
    write_atomic(path, b"a\nb\r\n\x1a")
    reader.join()
    with open(path, "rb", opener=system.open_nonblocking) as file:
        assert file.read() == b"a\nb\r\n\x1a"


def test_concurrent_logins_keep_both_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def append() -> None:
        with editing_contexts() as contexts:
            contexts.current += "-second"

    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    other = threading.Thread(target=append)
    with editing_contexts() as contexts:
        other.start()
        other.join(0.1)
        contexts.current = "first"
    other.join()
    assert load_contexts().current == "first-second"


def test_a_laptop_keeps_its_identity_on_another_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    token = JoinToken(
        cluster="east", urls=(), pins=(), secret="abc.def", apps=("shop",), single_use=True
    )
    monkeypatch.setattr(socket, "gethostname", lambda: "Anna's-MacBook.local")
    key_file, host_id = ensure_identity(token, "3000", None)
    assert host_id.startswith("anna-s-macbook-")
    monkeypatch.setattr(socket, "gethostname", lambda: "dhcp-17.example.com")
    assert ensure_identity(token, "3001", None) == (key_file, host_id)
    assert ensure_identity(token, "3002", None, host_id) == (key_file, host_id)


def test_every_command_that_needs_no_extra_loads() -> None:
    for name, entry in (COMMANDS | SUBCOMMANDS).items():
        if not entry.extras:
            with pytest.raises(SystemExit, match="0"):
                main([*name.split(), "--help"])
