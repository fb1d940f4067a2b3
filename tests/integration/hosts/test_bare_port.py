"""A bare port stands for an app on either loopback address."""

import asyncio
import errno
import socket
from unittest.mock import Mock

import pytest

from smartgw.machine.init.apps import AppOption
from smartgw_hosts.resolver import app_lookup
from smartgw_hosts.sidecar.deployments import read_server
from smartgw_hosts.sidecar.options import expand_port, read_app_address
from smartgw_hosts.sidecar.upstream import AppPool


@pytest.mark.parametrize(
    ("ip", "family"), [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)]
)
async def test_a_port_reaches_either_loopback_address(ip: str, family: int) -> None:
    try:
        server = socket.create_server((ip, 0), family=family)
    except OSError:
        pytest.skip(f"this machine has no {ip}")
    with server:
        address = read_app_address(expand_port(str(server.getsockname()[1])))
        transport, _ = await AppPool(address.host, address.port).dial(asyncio.Protocol)
        assert transport.get_extra_info("peername")[0] == ip
        transport.abort()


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
