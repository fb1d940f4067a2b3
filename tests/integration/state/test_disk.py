"""Tests that the snapshot file is always complete and never prevents a gateway from starting."""

import asyncio
import errno
import logging
import os
import signal
import stat
import subprocess
import sys
import threading
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.features.hosts.cache import (
    VERIFICATION_TIMEOUT,
    HostsFolder,
    HostSnapshotWriter,
    encode,
    encode_host,
)
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw.state.disk.bundle import FileRejectReason
from smartgw.state.disk.folder import BundleFolder, retired_key_file
from smartgw_hosts import keyfile
from smartgw_hosts.resolver import CachingResolver
from tests.support.gateways.gateway import identity_of, seed_file
from tests.support.hosts.bus_messages import SimulatedHost
from tests.support.hosts.pool import PoolDriver, enrollment
from tests.support.paths import REPO
from tests.support.samples.snapshots import HOST

HOSTS = [encode_host(replace(HOST, host_id=f"h{number}")) for number in range(3)]


def make_hosts_folder(path: Path, seed: Path | None = None) -> HostsFolder:
    """Return a directory for host snapshots."""
    return HostsFolder(path, "c1", seed)


@pytest.fixture
def folder(tmp_path: Path) -> HostsFolder:
    """Return a directory with one snapshot of three hosts."""
    folder = make_hosts_folder(tmp_path / "state")
    assert folder.load() is None
    folder.write(HOSTS, 1000.0)
    folder.close()
    return folder


def reopen(folder: HostsFolder) -> HostsFolder:
    """Open the same directory again, as after a restart."""
    return make_hosts_folder(folder.path)


def quarantined_files(folder: HostsFolder) -> list[str]:
    return sorted(path.name for path in folder.path.glob("*.refused-*"))


@pytest.mark.parametrize("planned", [True, False])
def test_a_snapshot_survives_only_a_planned_key_change(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, planned: bool
) -> None:
    seed = tmp_path / "cluster.seed"
    old = keyfile.generate(seed)
    folder = make_hosts_folder(tmp_path / "state", seed)
    folder.write(HOSTS, 1000.0)
    folder.close()
    retired = old if planned else keyfile.generate(tmp_path / "other.seed")
    retired_key_file(seed).write_text(f"{retired.public_key.text}\n")
    seed.unlink()
    keyfile.generate(seed)

    folder = make_hosts_folder(folder.path, seed)
    assert (folder.load() is not None) == planned
    assert folder.needs_retired_key() == planned
    assert quarantined_files(folder) == ([] if planned else ["snapshot.refused-foreign_key-1"])
    assert ("foreign_key" not in caplog.text) == planned
    folder.write(HOSTS, 1001.0)
    folder.close()
    assert not folder.needs_retired_key()
    retired_key_file(seed).unlink()
    assert folder.load() is not None


def test_a_snapshot_survives_a_restart(folder: HostsFolder) -> None:
    """The last good snapshot is loaded, and generations keep increasing across restarts."""
    fresh = reopen(folder)
    contents = fresh.load()
    assert contents is not None
    assert [host.host_id for host in contents.hosts] == ["h0", "h1", "h2"]
    assert (contents.generation, contents.time) == (1, 1000.0)
    fresh.write(HOSTS[:1], 2000.0)
    contents = reopen(folder).load()
    assert contents is not None
    assert (contents.generation, len(contents.hosts)) == (2, 1)
    assert {path.name for path in folder.path.iterdir()} == {
        "format-1",
        *("snapshot", "generation", "identity.seed", "lock"),
    }


def test_an_identity_is_generated(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Without a configured identity, the gateway generates a private one and logs that."""
    with caplog.at_level(logging.INFO):
        make_hosts_folder(tmp_path / "state").load()
    seed = tmp_path / "state/identity.seed"
    assert stat.S_IMODE(seed.stat().st_mode) == 0o600
    assert stat.S_IMODE(seed.parent.stat().st_mode) == 0o700
    assert "generated an identity" in caplog.text
    assert keyfile.load(seed).public_key.key_id in caplog.text


def test_the_configured_identity_signs_snapshots(tmp_path: Path) -> None:
    """A snapshot that another identity signed is rejected."""
    configured = make_hosts_folder(tmp_path / "state", seed_file(tmp_path / "a.seed", "a"))
    configured.write(HOSTS, 1000.0)
    configured.close()
    assert not (tmp_path / "state/identity.seed").exists()
    other = make_hosts_folder(tmp_path / "state", seed_file(tmp_path / "b.seed", "b"))
    assert other.load() is None
    assert other.refused is FileRejectReason.FOREIGN_KEY


@pytest.mark.parametrize(
    ("corrupt", "expected_error"),
    [
        (lambda data: data[:-5], FileRejectReason.TRUNCATED),
        (lambda data: data[:-5] + b"x" + data[-4:], FileRejectReason.BAD_SIGNATURE),
        (lambda data: b"", FileRejectReason.TRUNCATED),
        (lambda data: data.replace(b"snapshot 1", b"snapshot 2"), FileRejectReason.NEWER_FORMAT),
        (lambda data: os.urandom(2000), FileRejectReason.MALFORMED),
    ],
)
def test_a_rejected_file_is_quarantined(
    folder: HostsFolder,
    caplog: pytest.LogCaptureFixture,
    corrupt: object,
    expected_error: FileRejectReason,
) -> None:
    """A rejected file is renamed with the reason, so that the next start is clean."""
    path = folder.path / "snapshot"
    path.write_bytes(corrupt(path.read_bytes()))  # type: ignore[operator]
    fresh = reopen(folder)
    assert fresh.load() is None
    assert fresh.refused is expected_error
    assert quarantined_files(folder) == [f"snapshot.refused-{expected_error}-1"]
    assert expected_error in caplog.text
    assert fresh.load() is None
    assert fresh.refused is None
    fresh.write(HOSTS, 3000.0)
    contents = reopen(folder).load()
    assert contents is not None
    assert contents.generation == 2, "above all that were ever written"


def test_a_restored_older_snapshot_is_rejected(
    folder: HostsFolder, caplog: pytest.LogCaptureFixture
) -> None:
    """The log explains how to force the gateway to use the older snapshot."""
    old = (folder.path / "snapshot").read_bytes()
    folder.write(HOSTS, 2000.0)
    folder.close()
    (folder.path / "snapshot").write_bytes(old)
    fresh = reopen(folder)
    assert fresh.load() is None
    assert fresh.refused is FileRejectReason.ROLLED_BACK
    assert "remove the file named generation" in caplog.text
    (folder.path / "snapshot").write_bytes(old)
    (folder.path / "generation").unlink()
    assert reopen(folder).load() is not None


def test_refused_files_are_bounded(folder: HostsFolder) -> None:
    """Repeatedly rejected files do not fill the disk."""
    for number in range(1, 13):
        (folder.path / "snapshot").write_bytes(b"%d" % number)
        assert reopen(folder).load() is None
    assert quarantined_files(folder) == sorted(
        f"snapshot.refused-malformed-{n}" for n in range(8, 13)
    )


def test_a_snapshot_that_is_not_a_regular_file(folder: HostsFolder) -> None:
    """The gateway starts whatever is at the snapshot's path."""
    path = folder.path / "snapshot"
    for make in (os.mkdir, os.mkfifo, lambda path: os.symlink("nowhere", path)):
        path.unlink(missing_ok=True)
        make(path)
        assert reopen(folder).load() is None
    (folder.path / "generation").write_bytes(b"\xff not a number")
    folder.write(HOSTS, 2000.0)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EROFS, errno.EIO, errno.EDQUOT])
def test_a_failed_write_keeps_the_previous_snapshot(
    folder: HostsFolder, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """A full or failing disk loses the new snapshot, never the previous one."""

    def fail(descriptor: int) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match=os.strerror(code)):
        folder.write(HOSTS[:1], 2000.0)
    monkeypatch.undo()
    folder.close()
    contents = reopen(folder).load()
    assert contents is not None
    assert len(contents.hosts) == 3
    assert not (folder.path / "snapshot.new").exists()


def test_one_process_writes(folder: HostsFolder) -> None:
    """During a handover, the new process starts writing after the old one stops."""
    old, new = reopen(folder), reopen(folder)
    old.write(HOSTS, 2000.0)
    assert new.load() is not None
    with pytest.raises(OSError, match="locked by another process"):
        new.write(HOSTS, 3000.0)
    old.write(HOSTS, 4000.0)
    old.close()
    new.write(HOSTS, 5000.0)
    contents = reopen(folder).load()
    assert contents is not None
    assert contents.generation == 4


WRITER_PROGRAM = """
import os, sys
from pathlib import Path
from tests.support.processes.servers import die_with
from tests.integration.state.test_disk import HOSTS, make_hosts_folder
parent = os.getpid()
while (start := os.read(0, 1)) and os.fork():
    os.wait()
    print("ended", flush=True)
if not start:
    sys.exit()
die_with(parent)
print(os.getpid(), flush=True)
folder = make_hosts_folder(Path(sys.argv[1]))
print(folder.load() is not None, flush=True)
folder.write(HOSTS * 100, 1000.0)
print("written", flush=True)
while True:
    folder.write(HOSTS * 100, 1000.0)
"""
"""Forks one writer for each byte that it reads, because the imports take a second."""


@pytest.mark.extended
def test_a_kill_during_a_write_leaves_a_complete_snapshot(tmp_path: Path) -> None:
    """Killing the process at any point in a write leaves a complete snapshot."""
    root = REPO
    generation = 0
    command, pipe = [sys.executable, "-c", WRITER_PROGRAM, str(tmp_path / "s")], subprocess.PIPE
    with subprocess.Popen(command, bufsize=0, cwd=root, stdin=pipe, stdout=pipe) as starter:
        assert starter.stdin is not None
        assert starter.stdout is not None
        for number in range(5):
            starter.stdin.write(b".")
            writer = int(starter.stdout.readline())
            output_lines = [starter.stdout.readline(), starter.stdout.readline()]
            time.sleep(0.013 * number)
            os.kill(writer, signal.SIGKILL)
            assert output_lines == [b"True\n" if number else b"False\n", b"written\n"]
            assert starter.stdout.readline() == b"ended\n"
            contents = make_hosts_folder(tmp_path / "s").load()
            assert contents is not None
            assert contents.generation > generation
            generation = contents.generation


def test_a_snapshot_from_another_identity_is_ignored(folder: HostsFolder) -> None:
    """A snapshot with a foreign signature is not used."""
    data = encode(HOSTS, cluster="c1", generation=9, time=1, identity=identity_of("thief"))
    (folder.path / "snapshot").write_bytes(data)
    fresh = reopen(folder)
    assert fresh.load() is None
    assert fresh.refused is FileRejectReason.FOREIGN_KEY


@pytest.mark.parametrize("tunneled", [0, 1])
async def test_tunneled_hosts_suffice_without_nats(folder: HostsFolder, tunneled: int) -> None:
    """A gateway becomes ready even if all of its hosts use tunnels."""
    folder.write([], 1001.0, 1)
    folder.close()
    now = 0.0
    writer = HostSnapshotWriter(folder.path, "c1", None, lambda: (), clock=lambda: now)
    await writer.load(CachingResolver())
    writer.tunneled = 1
    assert not writer.can_serve(lambda _: None, has_tunnels=bool(tunneled))
    now += VERIFICATION_TIMEOUT
    assert writer.can_serve(lambda _: None, has_tunnels=bool(tunneled)) == bool(tunneled)
    await writer.stop()


async def test_restored_hosts_count_once_the_routing_table_has_them(folder: HostsFolder) -> None:
    """A gateway that became ready any earlier would respond with `no_upstream`."""
    driver = PoolDriver(enrollment("h0"), enrollment("h1"))
    first, second = (driver.add_healthy_host(SimulatedHost(name)) for name in ("h0", "h1"))
    writer = HostSnapshotWriter(folder.path, "c1", None, driver.pool.records, clock=lambda: 0.0)
    await writer.load(CachingResolver())
    writer.changed([first])
    assert not writer.can_serve(driver.pool.record)
    writer.changed([replace(second, state=HostState.UNHEALTHY, reason="restored")])
    assert not writer.can_serve(driver.pool.record)
    writer.changed([second])
    assert writer.can_serve(driver.pool.record), "h2 is no longer enrolled, so it is not awaited"
    await writer.stop()


async def test_stopping_keeps_a_write_that_is_waiting_for_a_thread(
    folder: HostsFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last change is saved even if its write had only just been scheduled."""
    scheduled, free_thread = asyncio.Event(), threading.Event()

    def records() -> list[HostRecord]:
        scheduled.set()
        return []

    executor = ThreadPoolExecutor(1)
    executor.submit(free_thread.wait, 30)
    loop = asyncio.get_running_loop()
    monkeypatch.setattr("smartgw.base.os.disk._executor", executor)
    monkeypatch.setattr("smartgw.features.hosts.cache.WRITE_INTERVAL", 0)
    writer = HostSnapshotWriter(folder.path, "c1", None, records)
    writer.start(lambda: True)
    await scheduled.wait()
    loop.call_later(0.05, free_thread.set)
    await writer.stop()
    contents = reopen(folder).load()
    assert contents is not None
    assert contents.hosts == ()


def test_reading_a_small_copy_needs_little_memory(tmp_path: Path) -> None:
    """A 512 MB machine refuses to allocate the largest allowed size, and could not restart."""
    folder = BundleFolder(tmp_path, None)
    (tmp_path / folder.name).write_bytes(b"small")
    tracemalloc.start()
    try:
        assert folder.read_files() == (b"small", b"")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 1 << 20
