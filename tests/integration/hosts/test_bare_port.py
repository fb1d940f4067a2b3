"""A bare port stands for an app on either loopback address."""

import asyncio
import errno
import os
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw.machine.init.apps import AppOption
from smartgw_hosts.resolver import app_lookup
from smartgw_hosts.sidecar import loopback
from smartgw_hosts.sidecar.model_servers import read_server
from smartgw_hosts.sidecar.options import expand_port, read_app_address
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import AppPool
from tests.support.processes.servers import free_port


@pytest.mark.parametrize(
    ("ip", "family"), [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)]
)
async def test_a_port_reaches_either_loopback_address(ip: str, family: int) -> None:
    try:
        server = socket.create_server((ip, free_port()), family=family)
    except OSError:
        pytest.skip(f"this machine has no {ip}")
    with server:
        address = read_app_address(expand_port(str(server.getsockname()[1])))
        transport, _ = await AppPool(address.host, address.port).dial(asyncio.Protocol)
        assert transport.get_extra_info("peername")[0] == ip
        transport.abort()


def start_host(port: int, file: Path) -> AppPool:
    provider = Provider(read_app_address(expand_port(str(port))))
    provider.loopbacks.load(file, saves=True)
    return AppPool(provider.address.host, port, provider=provider)


async def reached_address(pool: AppPool) -> str:
    transport, _ = await pool.dial(asyncio.Protocol)
    ip = transport.get_extra_info("peername")[0]
    transport.abort()
    return ip


async def test_a_host_keeps_to_the_address_that_answered_first(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    try:
        app = socket.create_server(("::1", free_port()), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this machine has no ::1")
    port, file = app.getsockname()[1], tmp_path / "key.loopback"
    running = start_host(port, file)
    with app:
        assert await reached_address(running) == "::1"
        other_program = socket.create_server(("127.0.0.1", port))
        running = start_host(port, file)
        assert await reached_address(running) == "::1"
    with other_program:
        for pool in (running, start_host(port, file)):
            with pytest.raises(ConnectionRefusedError):
                await reached_address(pool)
        assert f"from ::1 to 127.0.0.1 and stays unreachable, delete {file} and" in caplog.text

        # A deploy to the port prefers the earlier address, but accepts the other.
        for expected in ("::1", "127.0.0.1"):
            with socket.create_server(("::1", port), family=socket.AF_INET6) as new_version:
                if expected != "::1":
                    new_version.close()
                pool = start_host(port, file)
                pool.provider.loopbacks.unsettle(port)
                assert await reached_address(pool) == expected
        assert file.read_text().startswith(f"{port} 127.0.0.1\n")


def listen(ip: str, port: int) -> socket.socket:
    try:
        return socket.create_server(
            (ip, port), family=socket.AF_INET6 if ":" in ip else socket.AF_INET
        )
    except OSError:
        pytest.skip(f"this machine has no {ip}")


@pytest.mark.skipif(not Path("/proc/net/tcp").exists(), reason="only Linux names a socket's owner")
@pytest.mark.parametrize(
    ("before", "after", "reached"),
    [("127.0.0.1", "::1", "::1"), ("0.0.0.0", "::", "::1"), ("::1", "127.0.0.1", "127.0.0.1")],
)
async def test_a_host_follows_its_app_but_not_another_user(
    tmp_path: Path, before: str, after: str, reached: str
) -> None:
    port, file = free_port(), tmp_path / "key.loopback"
    running = start_host(port, file)
    with listen(before, port):
        assert await reached_address(running) != reached
    saved = file.read_text()
    with listen(after, port):
        assert await reached_address(running) == reached
        assert file.read_text().startswith(f"{port} {reached}\n")

        file.write_text(saved)
        assert await reached_address(start_host(port, file)) == reached
        file.write_text(saved.replace(f"uid={os.getuid()}", f"uid={os.getuid() + 1}"))
        with pytest.raises(ConnectionRefusedError):
            await reached_address(start_host(port, file))


def test_users_outside_the_user_namespace_are_not_taken_for_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A rootless container on the machine's network sees all of them under one number."""
    addresses = loopback.LoopbackAddresses()
    for ip in ("127.0.0.1", "::1"):
        listeners = {ip: loopback.Listener(ip, 65_534)}
        monkeypatch.setattr(loopback, "read_listeners", Mock(return_value=listeners))
        addresses.connected(8000, ip)
    assert not addresses.follow(8000)


def test_a_machine_without_ipv6_tries_only_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket.socket, "bind", Mock(side_effect=OSError(errno.EADDRNOTAVAIL, "")))
    assert app_lookup("localhost") == ("127.0.0.1",)


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("3000", "http://localhost:3000"),
        ("127.0.0.1:3000", "http://127.0.0.1:3000"),
        ("[::1]:3000", "http://[::1]:3000"),
    ],
)
def test_deployments_and_init_accept_a_port(text: str, url: str) -> None:
    assert read_server(f"canary={text}") == ("canary", url)
    assert str(AppOption.parse(f"shop={text}").address) == url
