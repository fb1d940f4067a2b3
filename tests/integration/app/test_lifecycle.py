"""The order in which a gateway starts, applies changes to and stops its parts."""

import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import AsyncMock, Mock, call

import pytest
from aiohttp import ClientSession

from smartgw import app
from smartgw.control.context import Context
from smartgw.control.core import Core, Features
from smartgw.control.extensions import Extensions
from smartgw.control.feature import Feature
from smartgw.features.apps.records import register
from smartgw.features.dns.feature import DnsFeature
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.registry.discovery import Discovery
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.proxy.worker import topics
from smartgw.settings.gateway import Settings
from smartgw.settings.model import settings_model
from smartgw.settings.values import split_host_port
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.kinds import key_of
from smartgw.state.service import SharedState
from smartgw.transport.listeners import Listeners
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.gateways.features import find_feature
from tests.support.gateways.gateway import identity_of
from tests.support.in_process.workers import TaskLauncher
from tests.support.processes.servers import free_port


def settings_in(folder: Path) -> Settings:
    """Return the settings of a gateway whose NATS server is down."""
    ports = [free_port() for _ in range(3)]
    return settings_model().model_validate(
        {
            "cluster": "east",
            "base_domains": ["apps.test"],
            "host_networks": ["127.0.0.0/8"],
            "listen": {"http": [f"127.0.0.1:{ports[0]}"], "internal": f"127.0.0.1:{ports[1]}"},
            "nats": {"servers": [f"nats://127.0.0.1:{ports[2]}"]},
            "state": {"bucket": "smartgw", "dir": str(folder)},
            "processes": {"workers": 1},
            "log": {"access": "off", "audit": "off"},
        }
    )


def sample_state() -> ConfigState:
    records = (
        ApiKey("0" * 12, "0" * 64, ("shop",)),
        register(app_id="shop"),
        Enrollment("shop-1", identity_of("shop-1").public_key, "east", ("shop",)),
    )
    return ConfigState().with_change({key_of(record): record for record in records})[0]


async def test_keys_are_applied_before_apps_and_apps_before_enrollments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A change applies keys first, then apps, then enrollments.

    Otherwise an app would reject a key from the same change, or a host would serve too early.
    """
    listeners = Mock(Listeners, dns=())
    core = Core(settings_in(tmp_path), listeners, app.create_features, TaskLauncher())
    plane = core.data_plane = Mock()
    await find_feature(core.features, HostsFeature).load()
    plane.reset_mock()
    monkeypatch.setattr(HostsFeature, "apply", plane.apply_enrollments)

    state = sample_state()
    core.applier.apply(state, state.full_diff())

    assert [method_call[0] for method_call in plane.method_calls] == [
        "reload",
        "publish",
        "register",
        "apply_enrollments",
    ]
    assert plane.publish.call_args.args[0] is topics.API_KEYS


async def test_the_cached_state_is_applied_before_hosts_are_discovered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cached state is applied before host discovery, which needs its enrollments."""
    gateway = app.SmartGateway(settings_in(tmp_path), TaskLauncher())
    start_discovery = Discovery.start
    enrolled: list[str] = []

    async def load_state(self: SharedState) -> tuple[ConfigState, StateDiff]:
        state = sample_state()
        return state, state.full_diff()

    async def start(self: Discovery, *args: Any) -> None:
        trust = find_feature(gateway.core.features, HostsFeature).trust
        enrolled.extend(enrollment.host_id for enrollment in trust.current)
        await start_discovery(self, *args)

    monkeypatch.setattr(SharedState, "load", load_state)
    monkeypatch.setattr(Discovery, "start", start)
    try:
        await gateway.start()
    finally:
        await gateway.stop()
    assert enrolled == ["shop-1"]


async def test_the_internal_api_answers_until_all_other_parts_have_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway = app.SmartGateway(settings_in(tmp_path), TaskLauncher())
    await gateway.start()
    core = gateway.core
    statuses: dict[str, int] = {}

    def then_query(name: str, stop: Callable[[], Awaitable[None]]) -> Callable[[], Awaitable[None]]:
        async def stop_and_query() -> None:
            await stop()
            url = f"http://{core.settings.listen.internal}/metrics"
            async with ClientSession() as session, session.get(url) as response:
                statuses[name] = response.status

        return stop_and_query

    parts: list[Any] = [
        *core.features,
        core.heartbeat,
        core.shared,
        core.nats_client,
    ]
    for part in parts:
        monkeypatch.setattr(part, "stop", then_query(type(part).__name__, part.stop))
    await gateway.stop()

    assert statuses == {type(part).__name__: 200 for part in parts}
    order = list(statuses)
    # A rollout that reported after the gateway's last report would make it look alive.
    assert order.index("RolloutsFeature") < order.index("Heartbeat")
    assert core.listeners.internal.socket.fileno() == -1


def add_features(
    monkeypatch: pytest.MonkeyPatch,
    *,
    first: Sequence[type[Feature]] = (),
    last: Sequence[type[Feature]] = (),
) -> None:
    """Give the gateway more features, whose hooks run before or after those of the real ones."""
    create_features = app.create_features

    def create(context: Context) -> Features:
        real = create_features(context)
        before = [cls(context) for cls in first]
        after = [cls(context) for cls in last]
        return replace(real, in_order=(*before, *real.in_order, *after))

    monkeypatch.setattr(app, "create_features", create)


class BrokenFeature(Feature):
    async def load(self) -> None:
        raise OSError(0, "cannot load")


async def test_all_features_can_stop_without_having_loaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_features(monkeypatch, first=[BrokenFeature])
    gateway = app.SmartGateway(settings_in(tmp_path), TaskLauncher())
    with pytest.raises(OSError, match="cannot load"):
        await gateway.start()
    await gateway.stop()
    assert {listener.socket.fileno() for listener in gateway.core.listeners.all} == {-1}


class RecordingFeature(Feature):
    """Appends each lifecycle hook that the gateway calls to `calls`."""

    calls: ClassVar[list[tuple[str, str]]]

    def record(self, hook: str) -> None:
        self.calls.append((hook, type(self).__name__))

    def extend(self, extensions: Extensions) -> None:
        self.record("extend")

    def routes(self) -> tuple[()]:
        self.record("routes")
        return ()

    async def load(self) -> None:
        self.record("load")

    async def start(self) -> None:
        self.record("start")

    def started(self) -> None:
        self.record("started")

    async def reload(self) -> None:
        self.record("reload")

    async def stop(self) -> None:
        self.record("stop")


class First(RecordingFeature):
    pass


class Second(RecordingFeature):
    stops_first = True


class Third(RecordingFeature):
    pass


async def test_hooks_run_on_all_features_in_order_and_stop_in_reverse(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = ("First", "Second", "Third")
    monkeypatch.setattr(RecordingFeature, "calls", [], raising=False)
    add_features(monkeypatch, last=[First, Second, Third])
    settings = settings_in(tmp_path)
    gateway = app.SmartGateway(settings, TaskLauncher())
    try:
        await gateway.start()
        await gateway.reload(settings)
    finally:
        await gateway.stop()

    hooks = ("extend", "routes", "load", "start", "started", "reload")
    assert RecordingFeature.calls == [
        *((hook, name) for hook in hooks for name in names),
        ("stop", "Second"),
        ("stop", "Third"),
        ("stop", "First"),
    ]


class UnbuildableFeature(Feature):
    def __init__(self, context: Context) -> None:
        raise OSError(0, "cannot create")


async def test_the_addresses_are_freed_if_a_feature_cannot_be_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_features(monkeypatch, last=[UnbuildableFeature])
    settings = settings_in(tmp_path)
    gateway = app.SmartGateway(settings, TaskLauncher())
    # The traceback keeps the garbage collector from closing the sockets.
    with pytest.raises(OSError, match="cannot create") as _failure:
        await gateway.start()
    await gateway.stop()
    for address in (*settings.listen.http, settings.listen.internal):
        socket.create_server(split_host_port(address)).close()


async def test_a_handover_closes_the_internal_api_before_it_waits_for_features(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A handover closes the internal API first, so the old process cannot report not ready."""
    gateway = app.SmartGateway(settings_in(tmp_path), TaskLauncher())
    await gateway.start()
    core = gateway.core
    steps = AsyncMock()
    steps.close_internal.side_effect = core.api_listeners.close_internal
    monkeypatch.setattr(core.api_listeners, "close_internal", steps.close_internal)
    monkeypatch.setattr(
        find_feature(core.features, DnsFeature), "release_sockets", steps.release_dns
    )
    try:
        await core.handover.release_sockets()
    finally:
        await gateway.stop()
    assert steps.mock_calls[:2] == [call.close_internal(), call.release_dns()]
