"""A data plane in the test's process, fed with shared state directly and without NATS."""

import asyncio
import contextlib
import json
import os
import socket
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import pytest

from smartgw.app import FEATURES
from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.queries import changed_apps, linked_apps, routing_update
from smartgw.features.apps.records import RulesHead, RulesPart, register
from smartgw.proxy.worker.data_plane import ProcessConfig
from smartgw.settings.gateway import Settings
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry, StateDiff
from smartgw.state.kinds import Record, encode, key_of
from smartgw.state.parts import ID_BYTES, part_name, split_content
from smartgw.transport.listeners import HTTP, ListeningSocket
from tests.support.in_process.workers import InProcessPlane
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

SETTINGS: dict[str, Any] = {
    "cluster": "c1",
    "base_domains": ["apps.test"],
    "host_networks": ["127.0.0.0/8"],
    "upstream": {"restart_timeout": 0},
    "nats": {"servers": ["nats://127.0.0.1:1"]},
    "log": {"access": "off"},
}


class Answer(NamedTuple):
    status: int
    body: str


def app_with_rules(app_id: str, tenant: str, rules: Mapping[str, Any], **app: Any) -> list[Record]:
    """Return the records for an app, its rules, and a tenant allowed to reach loopback."""
    first, *rest = split_content(json.dumps(rules, separators=(",", ":")).encode())
    parts = [RulesPart(app_id, part_name(os.urandom(ID_BYTES)), content) for content in rest]
    head = RulesHead(app_id, first, tuple(part.name for part in parts))
    allowed = Tenant(tenant, networks=("127.0.0.0/8",))
    return [allowed, register(app_id=app_id, tenant=tenant, **app), *parts, head]


def static_response_rules(text: str) -> dict[str, Any]:
    """Return rules that respond to every request with a fixed text."""
    return {"plugins": [{"respond": {"status": 200, "body": text}}]}


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


def data_plane(settings: Settings, listener: socket.socket) -> InProcessPlane:
    """Return a data plane in this process, with all features and one HTTP listener."""
    listeners = [ListeningSocket(HTTP, "", listener)]
    modules = tuple(feature.data for feature in FEATURES if feature.data)
    return InProcessPlane(settings, listeners, ProcessConfig(modules=modules))


def register_apps(plane: InProcessPlane, state: ConfigState, diff: StateDiff) -> None:
    """Publish the apps that have changed in a state."""
    plane.register(
        partial(routing_update, state),
        lambda: changed_apps(state.full_diff()),
        changed_apps(diff),
        linked_apps(diff),
    )


class LocalPlane:
    """Serves apps at `APP.apps.test`."""

    def __init__(self, plane: InProcessPlane, port: int) -> None:
        self.plane = plane
        self.state = ConfigState()
        self.port = port

    def store(self, *changes: list[Record]) -> StateDiff:
        """Apply atomic changes to the state without passing them to the data plane."""
        draft = Draft(self.state)
        revision = self.state.revision
        for change in changes:
            commit = revision + len(change)
            for record in change:
                revision += 1
                draft.apply_entry(
                    KeyValueEntry(key_of(record), encode(record), revision, 0.0, commit)
                )
        self.state, diff = draft.build(revision, "bucket")
        return diff

    def write(self, *changes: list[Record]) -> None:
        """Pass some atomic changes to the data plane as one burst."""
        diff = self.store(*changes)
        register_apps(self.plane, self.state, diff)

    async def apply(self, *changes: list[Record]) -> None:
        """Write changes, and wait until they are active."""
        self.write(*changes)
        async with asyncio.timeout(WAIT_TIMEOUT):
            await self.plane.wait_applied()

    async def get(self, app_id: str, path: str = "/") -> Answer:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        head = f"GET {path} HTTP/1.1\r\nHost: {app_id}.apps.test\r\nConnection: close\r\n\r\n"
        writer.write(head.encode())
        response = await reader.read()
        writer.close()
        await writer.wait_closed()
        return Answer(int(response.split()[1]), response.partition(b"\r\n\r\n")[2].decode())


@contextlib.asynccontextmanager
async def local_plane(
    monkeypatch: pytest.MonkeyPatch, **settings: Any
) -> AsyncIterator[LocalPlane]:
    """Run a data plane that has loaded an empty state."""
    with socket.create_server(("127.0.0.1", free_port())) as listener:
        plane = data_plane(Settings.model_validate(SETTINGS | settings), listener)
        plane.set_complete(complete=True)
        await plane.serve()
        try:
            local = LocalPlane(plane, listener.getsockname()[1])
            await local.apply()
            yield local
        finally:
            await plane.close()
