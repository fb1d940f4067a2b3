"""Tests for which cluster list source is used and for what is reported when sources fail."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from smartgw.features.gateways.clusters import directory
from smartgw.features.gateways.clusters.directory import DirectoryFollower
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.settings.sections.peers import PeersConfig
from smartgw.telemetry.exposition import render
from smartgw_hosts.tasks import Tasks
from tests.support.problems.reported_errors import problem_lines
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.services.directory_server import (
    ScriptedValidator,
    cluster_key,
    entry,
    http_response,
    list_text,
    validator,
)


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@asynccontextmanager
async def running_follower(
    published: list[ClusterView] | None = None, saved_file: Path | None = None, **settings: Any
) -> AsyncIterator[DirectoryFollower]:
    values = {"poll_interval": 0.05, "grace_period": 30.0} | settings
    views = [] if published is None else published
    follower = DirectoryFollower(
        "c1", cluster_key(1), PeersConfig.model_validate(values), views.append, saved_file
    )
    try:
        async with Tasks() as tasks:
            await follower.start(tasks)
            yield follower
    finally:
        await follower.stop()


@asynccontextmanager
async def validators(count: int) -> AsyncIterator[list[ScriptedValidator]]:
    async with contextlib.AsyncExitStack() as stack:
        yield [await stack.enter_async_context(validator()) for _ in range(count)]


@pytest.mark.parametrize("broken", [b"broken", list_text()])
@pytest.mark.parametrize("ids", [["c1"], ["c1", "c2"]])
async def test_the_last_owners_are_known_after_a_restart(
    tmp_path: Path, ids: list[str], broken: bytes
) -> None:
    file = tmp_path / "clusters.json"
    saved = tmp_path / "saved"
    apps = [f"app-{number}" for number in range(20)]
    file.write_bytes(list_text(*ids))
    async with running_follower(saved_file=saved, file=file) as follower:
        foreign = [app for app in apps if follower.view.owner(app) != "c1"]
        assert not any(map(follower.view.may_belong_elsewhere, apps))
        await until(saved.exists)
    file.write_bytes(broken)
    async with running_follower(saved_file=saved, file=file) as follower:
        assert follower.view.mode is Mode.UNKNOWN
        assert list(filter(follower.view.may_belong_elsewhere, apps)) == foreign


async def test_the_first_valid_list_is_used_without_merging() -> None:
    """Validators are tried in the configured order."""
    async with validators(3) as (first, second, third):
        first.response = http_response(b"broken")
        second.response = http_response(list_text("c1", "c2"))
        third.response = http_response(list_text("c1", "c3"))
        urls = [first.url, second.url, third.url]
        async with running_follower(validators=urls) as follower:
            assert follower.view.mode is Mode.FRESH
            assert list(follower.view.peers) == ["c2"]
            assert third.requests == []
            first.response = http_response(list_text("c1", "c4"))
            await until(lambda: list(follower.view.peers) == ["c4"])
            status = follower.status()
            assert status["source"] == first.url
            assert status["errors"] == {}
            assert status["refused"]["not_json"] >= 1


async def test_a_file_is_watched_and_each_change_is_published_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file is reloaded when it changes."""
    monkeypatch.setattr(directory, "FILE_POLL_SECONDS", 0.02)
    path = tmp_path / "clusters.json"
    path.write_bytes(list_text("c1", "c2"))
    published: list[ClusterView] = []
    async with running_follower(published, file=path) as follower:
        assert [list(view.peers) for view in published] == [["c2"]]
        path.write_bytes(list_text("c1", entry("c2", 2, state="draining"), "c3"))
        await until(lambda: len(published) == 2)
        assert list(follower.view.peers) == ["c2", "c3"]
        path.write_bytes(b'{"clusters": [')
        await until(lambda: follower.view.mode is Mode.GRACE)
        assert len(published) == 3
        assert any("not JSON" in line for line in problem_lines(follower.faults()))
        assert follower.status()["refused"] == {"not_json": 1}
        path.write_bytes(list_text("c1", "c2"))
        await until(lambda: follower.view.mode is Mode.FRESH)
        assert problem_lines(follower.faults()) == []


async def test_without_a_directory_there_are_no_peers() -> None:
    """A single cluster needs no directory."""
    async with running_follower() as follower:
        assert follower.view == ClusterView(Mode.NONE, "c1")
        assert problem_lines(follower.faults()) == []
        assert follower.status()["mode"] == "none"
        assert follower.confirmed_ago is None


async def test_the_grace_period_ends_even_if_a_validator_hangs() -> None:
    """The last good list is used for the grace period, and then the owner is unknown."""
    async with validator() as server:
        server.response = http_response(list_text("c1", "c2"))
        published: list[ClusterView] = []
        async with running_follower(
            published, validators=[server.url], grace_period=0.6
        ) as follower:
            server.response = http_response(b"", 500)
            await until(lambda: follower.view.mode is Mode.GRACE)
            server.response = None
            await until(lambda: follower.view.mode is Mode.UNKNOWN)
            assert follower.view.owner("shop") is None
            assert follower.view.keys == {"c2": (cluster_key(2),)}
            assert "Owners are unknown" in problem_lines(follower.faults())[0]
            server.response = http_response(list_text("c1", "c2"))
            await until(lambda: follower.view.mode is Mode.FRESH)
            assert [view.mode.value for view in published] == ["fresh", "grace", "unknown", "fresh"]
            text = render(follower.families()).decode()
            assert 'smartgw_directory_mode_transitions_total{mode="fresh"} 2' in text
            assert 'smartgw_directory_mode{mode="fresh"} 1' in text
            assert 'smartgw_directory_errors_total{reason="status"}' in text
            assert "smartgw_clusters 2" in text


async def test_a_valid_empty_list_applies_immediately() -> None:
    """An empty list makes the owner unknown without a grace period."""
    async with validators(2) as (first, second):
        first.response = second.response = http_response(list_text("c1", "c2"))
        async with running_follower(validators=[first.url, second.url]) as follower:
            first.response = http_response(list_text())
            await until(lambda: follower.view.mode is Mode.UNKNOWN)
            assert second.requests == []


async def test_a_list_expires_when_gateways_poll_each_other() -> None:
    """A list keeps the age that its source reports and expires after the grace period."""
    async with validator() as server:
        server.response = http_response(list_text("c1", "c2"), 200, "Age: 29")
        async with running_follower(validators=[server.url]) as follower:
            assert follower.view.mode is Mode.FRESH
            assert 29.0 <= (follower.confirmed_ago or 0.0) < 40.0
            server.response = http_response(list_text("c1", "c2"), 200, "Age: 30")
            await until(lambda: "stale" in follower.status()["refused"])


async def test_a_refresh_can_be_requested() -> None:
    """A 421 from a peer triggers a refresh of the list, and repeated triggers are safe."""
    async with validator() as server:
        server.response = http_response(list_text("c1", "c2"))
        async with running_follower(poll_interval=25.0, validators=[server.url]) as follower:
            server.response = http_response(list_text("c1", "c3"))
            for _ in range(100):
                follower.refresh()
                await asyncio.sleep(0)
            await until(lambda: list(follower.view.peers) == ["c3"])
            assert len(server.requests) <= 3


async def test_a_reload_changes_the_list_source(tmp_path: Path) -> None:
    """The current list stays active until the new source has delivered one."""
    path = tmp_path / "clusters.json"
    async with validator() as server:
        server.response = http_response(list_text("c1", "c2"))
        async with running_follower(validators=[server.url], poll_interval=25.0) as follower:
            follower.configure(PeersConfig(file=path))
            assert list(follower.view.peers) == ["c2"]
            await until(lambda: follower.view.mode is Mode.GRACE)
            path.write_bytes(list_text("c1", "c3"))
            await until(lambda: list(follower.view.peers) == ["c3"])
            follower.configure(PeersConfig())
            assert follower.view.mode is Mode.NONE
            follower.configure(PeersConfig(validators=(server.url,)))
            await until(lambda: list(follower.view.peers) == ["c2"])


async def test_startup_does_not_wait_forever_for_a_list(monkeypatch: pytest.MonkeyPatch) -> None:
    """The gateway serves without a directory and reports that it is missing."""
    monkeypatch.setattr(directory, "START_SECONDS", 0.05)
    async with validator() as server:
        server.response = None
        async with running_follower(validators=[server.url]) as follower:
            assert follower.view.mode is Mode.UNKNOWN
            assert problem_lines(follower.faults()) != []


async def test_a_failing_callback_does_not_stop_polling() -> None:
    """A discovery error never takes an app down, even if it is an internal error."""
    calls: list[ClusterView] = []

    def receive(view: ClusterView) -> None:
        calls.append(view)
        if len(calls) == 1:
            raise RuntimeError("receiver failed")

    async with validator() as server:
        server.response = http_response(list_text("c1", "c2"))
        peers = PeersConfig(validators=(server.url,), poll_interval=0.05)
        follower = DirectoryFollower("c1", cluster_key(1), peers, receive)
        async with Tasks() as tasks:
            await follower.start(tasks)
            server.response = http_response(list_text("c1", "c3"))
            await until(lambda: len(calls) == 2)
            assert list(calls[1].peers) == ["c3"]
