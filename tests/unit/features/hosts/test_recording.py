"""Tests the on-disk recording: bounded size, crash safety and no impact on the gateway."""

import errno
import os
import threading
import time
from pathlib import Path

import pytest

from smartgw.features.hosts import recording
from smartgw.features.hosts.recording import Recording
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import MessageKind
from smartgw_hosts.registry.event_log import Player, RecordedPool, read
from smartgw_hosts.registry.pool import Pool
from smartgw_hosts.registry.records import PoolSettings, Verify
from tests.support.gateway import wait_until
from tests.support.hosts.bus_messages import CLUSTER, WALL_CLOCK_START, SimulatedHost, identity_of
from tests.support.servers import WAIT_TIMEOUT

MAX_RECORDING_BYTES = 64 << 10


class Session:
    """One gateway run, with a recorded pool that receives heartbeats from one host."""

    def __init__(self, path: Path, max_bytes: int = MAX_RECORDING_BYTES) -> None:
        self.recording = Recording(path, max_bytes)
        self.pool = RecordedPool(CLUSTER, PoolSettings(), self.recording.record)
        self.recording.start(self.pool)
        self.host = SimulatedHost(apps=tuple(f"app-{n}" for n in range(20)))
        self.started_at = time.monotonic()
        key = identity_of("h1").public_key
        self.pool.enroll(
            [Enrollment("h1", key, CLUSTER, ("*",))], self.started_at, WALL_CLOCK_START
        )

    def send_heartbeat(self) -> None:
        now = time.monotonic()
        wall = WALL_CLOCK_START + now - self.started_at
        signed = self.host.signed(MessageKind.HEARTBEAT, wall - WALL_CLOCK_START)
        for action in self.pool.receive(signed, now, round(wall * 1000)):
            if isinstance(action, Verify):
                self.pool.verdict(action.ticket, Verdict(Proof.OK), now)

    def wait_until_written(self) -> None:
        """Wait until the queue is drained and written to disk."""
        wait_until(lambda: not self.recording._queue)
        time.sleep(2 * recording.FLUSH_INTERVAL)


def replay_file(path: Path) -> Pool:
    player = Player()
    with path.open("rb") as file:
        for entry in read(file):
            player.play(entry)
    return player.pool


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(recording, "FLUSH_INTERVAL", 0.02)
    return tmp_path / "discovery.jsonl"


def test_files_are_rotated(path: Path) -> None:
    """1.9: A recording is bounded, and each of its two files can be replayed on its own."""
    session = Session(path)
    for _ in range(30):
        for _ in range(10):
            session.send_heartbeat()
        session.wait_until_written()
        if session.recording.rotated_path.exists():
            break
        assert path.stat().st_size <= MAX_RECORDING_BYTES // 2
    for _ in range(5):
        session.send_heartbeat()
    session.recording.stop()
    assert (
        path.stat().st_size + session.recording.rotated_path.stat().st_size <= MAX_RECORDING_BYTES
    )
    assert replay_file(path).dump() == session.pool.dump()
    assert replay_file(session.recording.rotated_path).record("h1") is not None
    assert session.recording.counters["lost"] == 0


def test_restart_appends_to_the_same_file(path: Path) -> None:
    """1.9: After a crash mid-line, recording resumes after the last complete line."""
    first = Session(path)
    first.send_heartbeat()
    first.recording.stop()
    lines = path.read_bytes().count(b"\n")
    with path.open("ab") as file:
        file.write(b'["tick",12.5,')
    second = Session(path)
    second.send_heartbeat()
    second.recording.stop()
    assert path.read_bytes().count(b"\n") > lines
    with path.open("rb") as file:
        begins = [entry.line for entry in read(file) if entry.kind == "begin"]
    assert begins == [1, lines + 1]
    assert replay_file(path).dump() == second.pool.dump()


def test_truncated_line_is_discarded(path: Path) -> None:
    """1.9: Earlier lines are kept, however long the truncated line is."""
    path.write_bytes(b"x" * 200_000)
    session = Session(path, 10 << 20)
    session.recording.stop()
    assert replay_file(path).records() == []
    with path.open("ab") as file:
        file.write(b"x" * 200_000)
    session = Session(path, 10 << 20)
    session.recording.stop()
    assert replay_file(path).dump() == session.pool.dump()


def test_a_file_of_another_version(path: Path) -> None:
    """1.9: A file from another version is rotated out rather than appended to."""
    path.write_bytes(b'["begin",1.5,1800000000.0,99,"c1",{},{},"start","0123456789abcdef"]\n')
    session = Session(path)
    session.recording.stop()
    assert b',99,"c1"' in session.recording.rotated_path.read_bytes()
    assert replay_file(path).dump() == session.pool.dump()


def test_slow_disk(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """1.9: If writes fall behind, memory stays bounded and recording restarts from a snapshot."""
    monkeypatch.setattr(recording, "MAX_QUEUED_INPUTS", 50)
    session = Session(path, 10 << 20)
    session.wait_until_written()
    unblocked, write = threading.Event(), os.write

    def slow_write(descriptor: int, data: bytes) -> int:
        unblocked.wait(WAIT_TIMEOUT)
        return write(descriptor, data)

    monkeypatch.setattr(os, "write", slow_write)
    while not session.recording.counters["lost"]:
        session.send_heartbeat()
        assert len(session.recording._queue) <= 51
    unblocked.set()
    session.wait_until_written()
    session.send_heartbeat()
    session.recording.stop()
    assert session.recording.counters["lost"] > 0
    assert replay_file(path).dump() == session.pool.dump()


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_disk_that_fails(path: Path, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    """1.9: A full disk interrupts the recording but not the gateway, and recording
    resumes later.
    """
    monkeypatch.setattr(recording, "RETRY_DELAY", 0.1)
    session = Session(path)
    session.wait_until_written()
    write = os.write

    def fail(descriptor: int, data: bytes) -> int:
        if len(data) < 400:
            return write(descriptor, data)
        write(descriptor, bytes(data)[:100])
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "write", fail)
    session.send_heartbeat()
    wait_until(lambda: os.strerror(code) in session.recording.fault)
    session.send_heartbeat()
    monkeypatch.setattr(os, "write", write)
    time.sleep(0.15)
    session.send_heartbeat()
    wait_until(lambda: not session.recording.fault)
    session.recording.stop()
    assert replay_file(path).dump() == session.pool.dump()


def test_more_hosts_than_fit(path: Path) -> None:
    """1.9: A size limit too small for the state is reported and never exceeded."""
    session = Session(path, 600)
    session.send_heartbeat()
    wait_until(lambda: "increase discovery.record_max_bytes" in session.recording.fault)
    session.recording.stop()
    assert path.stat().st_size <= 300


def test_one_process_writes(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """1.9, 11.1: During a handover, the new process records only after the old one stops."""
    monkeypatch.setattr(recording, "RETRY_DELAY", 0.1)
    old = Session(path)
    old.wait_until_written()
    new = Session(path)
    wait_until(lambda: "another process is writing to it" in new.recording.fault)
    old.send_heartbeat()
    old.recording.stop()
    time.sleep(0.15)
    new.send_heartbeat()
    wait_until(lambda: not new.recording.fault)
    new.recording.stop()
    with path.open("rb") as file:
        assert [entry.input[-1] for entry in read(file) if entry.kind == "begin"] == [
            *("start", "lost")
        ]
    assert replay_file(path).dump() == new.pool.dump()
