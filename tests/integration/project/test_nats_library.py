"""We override private methods of nats-py, so its version is pinned and the names are checked."""

import inspect
import tomllib
from importlib.metadata import version

import pytest
from nats.aio.client import Client
from nats.aio.transport import TcpTransport

from smartgw_hosts.nats_client.connection import NatsConnection
from tests.support.paths import REPO


@pytest.mark.parametrize("path", ["pyproject.toml", "hosts/pyproject.toml"])
def test_only_the_tested_minor_version_is_allowed(path: str) -> None:
    major, minor = map(int, version("nats-py").split(".")[:2])
    dependencies = tomllib.loads((REPO / path).read_text())["project"]["dependencies"]
    assert f"nats-py>={major}.{minor},<{major}.{minor + 1}" in dependencies


@pytest.mark.parametrize("name", ["_process_msg", "_connect_command", "_close", "_ping_interval"])
def test_the_overridden_methods_exist(name: str) -> None:
    override = vars(NatsConnection)[name]
    original = getattr(Client, name)
    assert inspect.iscoroutinefunction(override) == inspect.iscoroutinefunction(original)
    assert len(inspect.signature(override).parameters) == len(
        inspect.signature(original).parameters
    )


async def test_the_private_attributes_exist() -> None:
    used = {
        "_flusher_task",
        "_pending",
        "_pending_data_size",
        "_ping_interval_task",
        "_pings_outstanding",
        "_pongs",
        "_ps",
        "_reading_task",
        "_server_info",
        "_status",
        "_subs",
        "_transport",
    }
    assert used <= vars(Client()).keys()
    assert inspect.iscoroutinefunction(Client._process_op_err)
    assert hasattr(TcpTransport(), "_io_writer")  # type: ignore[no-untyped-call]
