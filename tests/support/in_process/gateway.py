"""A whole gateway in the test's process, which makes tests of its wiring fast."""

import asyncio
import contextlib
import json
import logging
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from aiohttp import ClientSession
from multidict import CIMultiDictProxy

from smartgw.app import SmartGateway
from smartgw.cli.main import main
from smartgw.control.core import Core
from smartgw.settings.model import settings_model
from smartgw_hosts import keyfile
from tests.support.api import issuer as issuing
from tests.support.in_process.local_plane import until
from tests.support.in_process.workers import TaskLauncher
from tests.support.processes.servers import Nats, free_port

BASE_DOMAIN = "apps.test"


class Response(NamedTuple):
    """A response. `body` is parsed if it is JSON."""

    status: int
    headers: CIMultiDictProxy[str]
    body: Any


class InProcessGateway:
    """Calls the gateway `g1` of the cluster `east`, whose API is at `issuer.API`."""

    def __init__(self, core: Core, session: ClientSession) -> None:
        self.core = core
        self._session = session
        self._settings: dict[str, object] = {}

    async def request(
        self,
        line: str,
        *,
        host: str = issuing.API,
        client: str = "192.0.2.1",
        token: str = "",
        headers: Mapping[str, str] | None = None,
        body: object = None,
    ) -> Response:
        """Send a request such as `GET /` to the public listener, from the address `client`."""
        fields = {"Host": host, "X-Forwarded-For": client, "X-Forwarded-Proto": "https"}
        address = self.core.settings.listen.http[0]
        return await self._send(address, line, token, {**fields, **(headers or {})}, body)

    async def call(self, line: str, body: object = None, *, token: str = "") -> Response:
        """Call a path below `/api/v3/` on the internal listener, by default as the operator."""
        line = line.replace(" ", " /api/v3/", 1)
        token = token or self.core.credentials.operator._token
        return await self._send(self.core.settings.listen.internal, line, token, {}, body)

    async def ok(self, line: str, body: object = None) -> Any:
        """Make a call that must succeed, and return its body once the change is active."""
        response = await self.call(line, body)
        assert response.status < 300, (line, response.body)
        await self.core.settle()
        return response.body

    async def run(self, *arguments: str, token: str = "") -> int:
        """Run a command, by default as the operator, and return its exit code."""
        token = token or self.core.credentials.operator._token
        options = ["--endpoint", self.core.settings.listen.internal, "--token", token]
        code = await asyncio.to_thread(main, [*arguments, *options])
        await self.core.settle()
        return code

    async def set(self, settings: Mapping[str, object]) -> None:
        """Change shared settings, which are given by their dotted names."""
        if settings:
            await self.ok("PATCH settings", {"settings": settings})
            self._settings |= settings

    @contextlib.asynccontextmanager
    async def changed(self, settings: Mapping[str, object]) -> AsyncIterator[None]:
        """Change shared settings for the duration of a block."""
        before = {name: self._settings.get(name) for name in settings}
        await self.set(settings)
        try:
            yield
        finally:
            await self.set(before)

    async def _send(
        self, address: str, line: str, token: str, headers: dict[str, str], body: object
    ) -> Response:
        method, target = line.split()
        if token:
            headers["Authorization"] = f"Bearer {token}"
        url = f"http://{address}{target}"
        content: dict[str, Any] = {"data" if isinstance(body, bytes) else "json": body}
        async with self._session.request(method, url, headers=headers, **content) as response:
            data = await response.read()
            is_json = response.content_type == "application/json"
            return Response(
                response.status, response.headers, json.loads(data) if is_json else data
            )


@contextlib.asynccontextmanager
async def in_process_gateway(
    shared: Mapping[str, object], *, server: Nats | None = None, **machine: Any
) -> AsyncIterator[InProcessGateway]:
    """Run a gateway and its NATS server, with these shared settings and sections of its file.

    With `server`, the gateway shares the state of the others that use that NATS server.
    """
    running = Nats(jetstream=True) if server is None else contextlib.nullcontext(server)
    with running as nats, pytest.MonkeyPatch.context() as patch:
        # The gateway would tune the garbage collector and the logging of the test process.
        patch.setattr("smartgw.base.os.memory.tune_for_traffic", lambda: None)
        patch.setattr(logging.getLogger(), "setLevel", lambda level: None)
        patch.setattr("smartgw.control.readiness._SETTLE_MARGIN", 0)  # there are no hosts to find
        sections = {
            "cluster": "east",
            "gateway": "g1",
            "base_domains": [BASE_DOMAIN],
            "host_networks": ["127.0.0.0/8"],
            "listen": {
                "http": [f"127.0.0.1:{free_port()}"],
                "internal": f"127.0.0.1:{free_port()}",
            },
            "nats": {"servers": [nats.url]},
            "state": {"bucket": "smartgw", "replicas": 1},
            "processes": {"workers": 1},
            "proxy": {"trusted_proxies": ["127.0.0.1/32"]},
            "log": {"access": "off", "audit": "off"},
        }
        smart_gateway = SmartGateway(
            settings_model().model_validate(sections | machine), TaskLauncher()
        )
        try:
            await smart_gateway.start()
            core = smart_gateway.core
            await until(lambda: core.store is not None and core.store.age == 0)
            async with ClientSession() as session:
                gateway = InProcessGateway(core, session)
                await gateway.set(
                    {
                        "base_domains": [BASE_DOMAIN],
                        "hostnames": [issuing.API],
                        "discovery.heartbeat_interval": 0.25,
                        "auth.issuer": issuing.auth().model_dump(exclude_unset=True)["issuer"],
                        **shared,
                    }
                )
                await until(lambda: core.readiness.check().ready)
                yield gateway
        finally:
            await smart_gateway.stop()


def gateway_with_https(folder: Path) -> contextlib.AbstractAsyncContextManager[InProcessGateway]:
    """Run a gateway that also listens for HTTPS, and gets certificates from its built-in CA."""
    key_file = folder / "encryption.seed"
    keyfile.load_or_generate(key_file)
    listen = {name: [f"127.0.0.1:{free_port()}"] for name in ("http", "https")}
    return in_process_gateway(
        {"acme.directories": ["local"], "domains.probe": False},
        listen={**listen, "internal": f"127.0.0.1:{free_port()}"},
        encryption={"key_file": str(key_file)},
    )
