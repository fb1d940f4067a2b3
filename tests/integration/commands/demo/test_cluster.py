"""Tests for the ports, files and configuration that the demo generates."""

import socket
import stat
from pathlib import Path

import pytest

from smartgw.base.reserved_names import Reserved
from smartgw.commands.config import load_config
from smartgw.commands.demo.app import Counter
from smartgw.commands.demo.ca import write_certificates
from smartgw.commands.demo.cluster import APPS, CHAT, PortAllocator, plan, write_issuer
from smartgw_hosts import keyfile
from smartgw_hosts.protocol import enrollment


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0", "127.0.0.2"])
def test_a_port_in_use_at_any_address_is_not_chosen(address: str) -> None:
    """12.1: a free port is chosen if the preferred one is in use, even on a wildcard address."""
    with socket.create_server((address, 0)) as occupied:
        preferred_port = occupied.getsockname()[1]
        assert PortAllocator().choose(preferred_port) != preferred_port


def test_a_port_is_chosen_once() -> None:
    """12.1: the preferred port is used if it is free, and no port is chosen twice."""
    ports = PortAllocator()
    first = ports.choose()
    assert PortAllocator().choose(first) == first
    assert ports.choose(first) != first
    assert 0 < ports.choose(65536 + 80) < 65536


def test_the_generated_configuration_and_enrollments_are_valid(tmp_path: Path) -> None:
    """1.4, 11.5: every cluster's configuration is valid, and enrolls the keys of its hosts."""
    clusters = plan(3, 2, 0, tmp_path)
    write_issuer(tmp_path)
    write_certificates(tmp_path)
    for cluster in clusters:
        cluster.write_files(clusters)
        settings = load_config(cluster.file("gateway.toml"), {})
        assert settings.cluster == cluster.cluster_id
        # 15.13: a plugin that is saved here needs no other setting.
        assert settings.plugins.dir == tmp_path / "plugins"
        assert settings.plugins.dir.is_dir()
        assert settings.listen.http == (cluster.http,)
        # 12.1: each gateway prefers its own NATS server.
        assert settings.nats.servers[0] == f"nats://{cluster.nats}"
        assert len(settings.nats.servers) == 3
        # The state is shared, so an app must not be able to take the API hostname of any cluster.
        reserved = Reserved.of(settings.base_domains, settings.hostnames)
        for other in clusters:
            assert reserved.has_label(other.api_hostname.partition(".")[0])
        assert settings.hostnames[0] == cluster.api_hostname
        entries = enrollment.parse(cluster.file("enrollment.toml").read_text())
        assert [entry.host_id for entry in entries] == list(cluster.host_ids)
        for entry in entries:
            key = keyfile.load(tmp_path / f"{entry.host_id}.seed").public_key
            assert (entry.key, entry.exact_apps) == (key, (*APPS, CHAT))
        assert stat.S_IMODE(cluster.file("gateway.toml").stat().st_mode) == 0o600
        # The NATS servers form one cluster, and each lists only the other servers as routes.
        conf = cluster.file("nats.conf").read_text()
        assert conf.count("nats-route://") == 2


def test_user_enrollments_survive_a_restart(tmp_path: Path) -> None:
    """12.1: a restarted demo keeps the user's entries and does not duplicate its own."""
    (cluster,) = plan(1, 2, 0, tmp_path)
    cluster.write_files([cluster])
    path = cluster.file("enrollment.toml")
    key = keyfile.generate(tmp_path / "mine.seed").public_key
    entry = enrollment.enrollment_entry("mine", key, cluster.cluster_id, ["mine", "m-*"])
    with path.open("a") as file:
        file.write(entry + "expires = 2037-01-01T00:00:00Z\n")
    before = enrollment.parse(path.read_text())[-1]
    for hosts in (1, 2):
        (cluster,) = plan(1, hosts, 0, tmp_path)
        cluster.write_files([cluster])
        entries = enrollment.parse(path.read_text())
        assert [entry.host_id for entry in entries] == [*cluster.host_ids, "mine"]
        assert entries[-1] == before
    path.write_text("[[host]]\nid = ")
    cluster.write_files([cluster])
    assert len(enrollment.parse(path.read_text())) == 2
    assert path.with_name(path.name + ".refused").exists()


def test_a_counter_is_scoped_to_its_cluster_and_app(tmp_path: Path) -> None:
    """12.3: the hosts of a cluster share one count."""
    counter, other = Counter(tmp_path, "east"), Counter(tmp_path, "east")
    assert counter.read("shop") == 0
    assert [counter.add("shop"), other.add("shop"), counter.add("shop")] == [1, 2, 3]
    assert other.read("shop") == 3
    assert counter.read("a/../b") == 0
    assert counter.add("a/../b") == 1
    assert Counter(tmp_path, "west").read("shop") == 0


def test_demos_of_different_sizes_have_separate_state(tmp_path: Path) -> None:
    """12.1: a one-cluster demo does not expect the state that a three-cluster demo stored."""
    write_issuer(tmp_path)
    write_certificates(tmp_path)
    folders = set()
    for count in (3, 1):
        clusters = plan(count, 1, 0, tmp_path)
        clusters[0].write_files(clusters)
        folders.add(load_config(clusters[0].file("gateway.toml"), {}).state.dir)
    assert len(folders) == 2
