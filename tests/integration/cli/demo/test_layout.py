"""Tests for the demo's ports and files."""

import socket
from dataclasses import astuple
from pathlib import Path

import pytest

from smartgw.cli.demo.app import SharedCounter
from smartgw.cli.demo.layout import Layout, PortAllocator, locked_folder
from smartgw.cli.demo.setup import init_machine
from smartgw.client.errors import CommandError
from smartgw.features.gateways.records import Ports


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0", "127.0.0.2"])
def test_a_port_in_use_at_any_address_is_not_chosen(address: str) -> None:
    """A free port is chosen if the preferred one is in use, even on a wildcard address."""
    with socket.create_server((address, 0)) as occupied:
        preferred_port = occupied.getsockname()[1]
        assert PortAllocator().choose(preferred_port) != preferred_port


def test_a_port_is_chosen_once() -> None:
    """The preferred port is used if it is free, and no port is chosen twice."""
    ports = PortAllocator()
    first = ports.choose()
    assert PortAllocator().choose(first) == first
    assert ports.choose(first) != first
    assert 0 < ports.choose(65536 + 80) < 65536


def test_the_ports_follow_the_option_and_avoid_a_real_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The demo competes neither with a demo on another `--port` nor with `init`."""
    monkeypatch.setattr("smartgw.cli.demo.layout.is_free", lambda port: True)
    moved = Layout.plan(tmp_path, clusters=2, port=21_080)
    assert [machine.ports["https"] for machine in moved.machines] == [21_480, 21_481]
    for machine in Layout.plan(tmp_path, clusters=7, port=8080).machines:
        assert set(machine.ports.values()).isdisjoint(astuple(Ports()))
        assert machine.ports["dns"] not in [other.ports["dns"] for other in moved.machines]


def test_only_an_intact_installation_with_the_same_options_is_reused(tmp_path: Path) -> None:
    """Otherwise the demo starts over, and keeps only the user's plugins."""
    with locked_folder(tmp_path) as folder:
        layout = Layout.plan(folder, clusters=1, port=0)
        (machine,) = layout.machines
        init_machine(machine, folder)
        assert f'[plugins]\ndir = "{folder}/plugins"' in machine.directory.config.read_text()
        assert Layout.load(folder) is None, "the setup has not finished"
        layout.save()
        assert Layout.load(folder) == layout
        assert layout.why_unusable(folder, clusters=1, port=0) is None
        assert "--clusters" in str(layout.why_unusable(folder, clusters=3, port=0))
        with socket.create_server(("127.0.0.1", machine.ports["nats"])):
            assert "is now in use" in str(layout.why_unusable(folder, clusters=1, port=0))
        machine.directory.left.touch()
        assert layout.why_unusable(folder, clusters=1, port=0) == "east-gateway has left"
        layout.reset()
        assert not machine.directory.root.exists()
        assert (folder / "plugins").is_dir()


def test_a_directory_with_other_files_is_left_alone(tmp_path: Path) -> None:
    """`--dir` may name a real machine by mistake."""
    (tmp_path / "smartgw.toml").touch()
    with pytest.raises(CommandError, match="do not belong to a demo"), locked_folder(tmp_path):
        pass
    assert [path.name for path in tmp_path.iterdir()] == ["smartgw.toml"]


def test_a_counter_is_scoped_to_its_cluster_and_app(tmp_path: Path) -> None:
    """The hosts of a cluster share one count."""
    counter, other = SharedCounter(tmp_path, "east"), SharedCounter(tmp_path, "east")
    assert counter.read("shop") == 0
    assert [counter.add("shop"), other.add("shop"), counter.add("shop")] == [1, 2, 3]
    assert other.read("shop") == 3
    assert counter.read("a/../b") == 0
    assert counter.add("a/../b") == 1
    assert SharedCounter(tmp_path, "west").read("shop") == 0
