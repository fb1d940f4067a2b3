"""Runs thousands of tunneled hosts in one thread, with the real tunnel client."""

import asyncio
import contextvars
import ipaddress
import os
import socket
import threading
from collections.abc import Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any

from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.machine import LocalMachine
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.messages import Description
from smartgw_hosts.sidecar.model_servers import pool_for
from smartgw_hosts.tunnel.agent import TunnelClient, TunnelOptions

_FIRST_ADDRESS = ipaddress.IPv4Address("127.1.0.1")
_source: contextvars.ContextVar[str] = contextvars.ContextVar("source")
_dials: contextvars.ContextVar[asyncio.Semaphore] = contextvars.ContextVar("dials")
_MAX_DIALS = 128
"""The hosts share one thread. If thousands dialed at once, all would time out waiting for it."""


def host_id(number: int) -> str:
    return f"host-{number}"


class _Loop(asyncio.SelectorEventLoop):
    """Connects from the address of the current host, because gateways limit each address."""

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        if sock.family == socket.AF_INET:
            sock.bind((_source.get("127.0.0.1"), 0))
        await super().sock_connect(sock, address)


class _FixedMachine(LocalMachine):
    def detect_move(self) -> bool:
        return False


class _Host(TunnelClient):
    """A host without the local checks, which cost the gateway nothing."""

    async def _start(self) -> None:
        self._machine = _FixedMachine(None)

    async def _close(self) -> None:
        pass

    async def _watch_python(self) -> None:
        pass

    async def _dial(self, target: str | None) -> None:
        async with _dials.get():
            await super()._dial(target)

    def alternates_listed(self, alternates: Mapping[str, list[Address]]) -> None:
        """Dial one address only, because thousands of name lookups would stall this process."""


class Fleet:
    """Numbered hosts, each with its own key, address and apps. They run until the process exits."""

    def __init__(self, folder: Path, app_port: int) -> None:
        self._folder = folder
        self._app_port = app_port
        self._hosts: dict[int, _Host] = {}
        self._dials = asyncio.Semaphore(_MAX_DIALS)
        self._loop = _Loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def __len__(self) -> int:
        return len(self._hosts)

    def start(
        self, number: int, apps: Sequence[str], join: str, enrolled: Identity | None = None
    ) -> None:
        """Start a host with a join token, without waiting for it to connect.

        A host whose key is `enrolled` takes only the gateways' addresses and keys from the token.
        """
        self._run(self._start(number, tuple(apps), JoinToken.parse(join), enrolled))

    def stop(self, number: int) -> None:
        self._run(self._hosts.pop(number).__aexit__())

    def stop_all(self) -> None:
        async def stop() -> None:
            await asyncio.gather(*(host.__aexit__() for host in self._hosts.values()))

        self._run(stop())
        self._hosts.clear()

    def is_connected(self, number: int) -> bool:
        return self._hosts[number].tunnels > 0

    def connected(self) -> int:
        """Return the number of hosts that have a tunnel."""
        return sum(map(self.is_connected, self._hosts))

    def _run(self, coroutine: Coroutine[object, object, None]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    async def _start(
        self, number: int, apps: tuple[str, ...], token: JoinToken, enrolled: Identity | None
    ) -> None:
        _source.set(str(_FIRST_ADDRESS + number))
        _dials.set(self._dials)
        identity = enrolled or Identity.from_seed(os.urandom(32))
        options = TunnelOptions(
            gateways=token.urls[:1],
            host_id=host_id(number),
            identity=identity,
            pin=token.pins,
            pin_file=self._folder / f"{number}.pins",
            token=None if enrolled else token.secret,
        )
        host = _Host(Description("", apps, identity.public_key, 100, "", ""), options)
        host.pool = pool_for(("127.0.0.1", self._app_port), None, None, http2=False)
        self._hosts[number] = await host.__aenter__()
