"""Tests that replaying a pool recording gives the same table and rejects altered input."""

import json
from dataclasses import replace

import pytest
from hypothesis import settings

from smartgw_hosts.protocol.challenge import Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import MessageKind, RejectionReason
from smartgw_hosts.registry.event_log import (
    FORMAT,
    Input,
    InvalidRecording,
    Player,
    RecordedInput,
    RecordedPool,
    begin_entry,
    encode,
    read,
)
from smartgw_hosts.registry.pool import Pool
from smartgw_hosts.registry.records import Action, KnownHost
from tests.support.hosts.bus_messages import CLUSTER, WALL_CLOCK_START, SimulatedHost
from tests.support.hosts.pool import BAD, PoolDriver, enrollment, only_verify_action
from tests.support.hosts.pool_machine import SETTINGS, PoolMachine


def lines_of(inputs: list[Input]) -> list[bytes]:
    lines, before = [], ""
    for entry in inputs:
        line, before = encode(entry, before)
        lines.append(line)
    return lines


def replay_lines(lines: list[bytes]) -> tuple[Pool, list[list[Action]]]:
    """Replay the lines and return the pool and its non-empty action lists."""
    player = Player()
    actions = [player.play(entry) for entry in read(lines)]
    return player.pool, [batch for batch in actions if batch]


class RecordedMachine(PoolMachine):
    """Records arbitrary event sequences and checks that they replay identically."""

    def __init__(self) -> None:
        super().__init__()
        self.recorded: list[Input] = []
        self.pool = RecordedPool(CLUSTER, SETTINGS, self.recorded.append)
        self.recorded.append(begin_entry(self.pool, 0.0, WALL_CLOCK_START, "start"))

    def teardown(self) -> None:
        """1.9: A recorded stream can be replayed, from its start or from any later dump."""
        # Ticks that do nothing are left out of a recording.
        expected = [actions for _, actions in self.history if actions]
        lines = lines_of(self.recorded)
        pool, actions = replay_lines(lines)
        assert actions == expected
        assert pool.dump() == self.pool.dump()
        for start in (len(lines) // 3, len(lines) // 2):
            middle, actions = replay_lines(lines[: start + 1])
            replayed_count = len(actions)
            begin = begin_entry(middle, 0.0, WALL_CLOCK_START, "full")
            pool, actions = replay_lines(lines_of([begin, *self.recorded[start + 1 :]]))
            assert actions == expected[replayed_count:]
            assert pool.records() == self.pool.records()
            assert pool.dump() == self.pool.dump()
            assert pool._unenrolled_bytes == self.pool._unenrolled_bytes


RecordedMachine.TestCase.settings = settings(stateful_step_count=40)
TestRecording = RecordedMachine.TestCase


class RecordedPlaybook(PoolDriver):
    """A playbook whose pool is recorded."""

    def __init__(self, *enrollments: Enrollment) -> None:
        super().__init__()
        self.recorded: list[Input] = []
        self.pool = RecordedPool(CLUSTER, None, self.recorded.append)
        self.recorded.append(begin_entry(self.pool, 0.0, WALL_CLOCK_START, "start"))
        self.pool.enroll(enrollments, 0.0, WALL_CLOCK_START)


@pytest.fixture
def lines() -> list[bytes]:
    """A recording with every kind of input."""
    play = RecordedPlaybook(
        enrollment(apps=("shop", "blög*"), expires=WALL_CLOCK_START + 500), enrollment("h2")
    )
    first, second = SimulatedHost(apps=("shop", "blög\u2028s", "no")), SimulatedHost("h2")
    play.pool.restore([KnownHost("h2", 100, second.describe())], 0.0, WALL_CLOCK_START)
    play.add_healthy_host(first, 0.5)
    play.pool.refuse(RejectionReason.MALFORMED)
    play.tick(1.0)
    ticket = only_verify_action(play.pool.suspect("h1", 1.5)).ticket
    play.pool.verdict(ticket, Verdict(BAD.reason, 'said "no"'), 2.1)
    play.pool.nats_lost(3.0)
    play.pool.nats_answered(3.5, 3.6)
    play.pool.stalled(12.0, 20.0)
    play.publish(replace(first, sequence=50), MessageKind.LEAVE, 21.0)
    play.publish(SimulatedHost("unenrolled"), MessageKind.HEARTBEAT, 21.0)
    play.tick(22.0)
    kinds = {entry[0] for entry in play.recorded}
    assert len(kinds) == 11, kinds
    return lines_of(play.recorded)


def test_every_line_is_json(lines: list[bytes]) -> None:
    """1.9: A recording can be read with any JSON reader, line by line."""
    assert all(isinstance(json.loads(line), list) for line in lines)
    assert b"".join(lines).count(b"\n") == len(lines)
    entries = list(read(lines))
    assert [entry.line for entry in entries] == list(range(1, len(lines) + 1))
    assert entries[-1].wall == WALL_CLOCK_START + 22.0


def test_message_is_recorded_verbatim(lines: list[bytes]) -> None:
    """1.9: Raw messages and subjects are recorded so signatures can be verified."""
    (message, *_) = (entry for entry in read(lines) if entry.kind == "message")
    _, _, _, subject, payload = message.input
    assert subject == "smartgw.c1.host.h1.announce"
    assert payload.startswith("smartgw1 ")
    assert '"blög' in payload


def test_truncated_last_line(lines: list[bytes]) -> None:
    """1.9: A recording that ends mid-line is replayed up to that line."""
    complete = list(read(lines))
    assert list(read([*lines[:-1], lines[-1][:-1]])) == complete[:-1]
    assert list(read([*lines[:-1], lines[-1][:10]])) == complete[:-1]
    assert list(read([])) == []


def test_any_altered_byte_is_detected(lines: list[bytes]) -> None:
    """1.9: An altered recording is rejected with the line number."""
    for number, line in enumerate(lines[1:], 2):
        for index in range(0, len(line) - 1, 7):
            altered = bytearray(line)
            altered[index] ^= 1
            if altered[index] == 10:
                continue
            with pytest.raises(InvalidRecording, match=f"line {number}: "):
                list(read([*lines[: number - 1], bytes(altered), *lines[number:]]))


def test_missing_and_reordered_lines_are_detected(lines: list[bytes]) -> None:
    """1.9: missing and reordered lines are detected."""
    with pytest.raises(InvalidRecording, match="line 4: "):
        list(read([*lines[:3], *lines[4:]]))
    with pytest.raises(InvalidRecording, match="line 3: "):
        list(read([lines[0], lines[1], lines[3], lines[2], *lines[4:]]))
    with pytest.raises(InvalidRecording, match="not the start"):
        list(read(lines[1:]))
    with pytest.raises(InvalidRecording, match="line 1: "):
        list(read([b"\x00\xff\n"]))
    with pytest.raises(InvalidRecording, match="line 1: "):
        list(read([b"[" * 100_000 + b"\n"]))


def test_recording_from_another_version_is_rejected(lines: list[bytes]) -> None:
    """1.9: recording from another version is rejected."""
    begin = list(begin_entry(Pool(CLUSTER), 0.0, WALL_CLOCK_START, "start"))
    begin[3] = FORMAT + 1
    with pytest.raises(InvalidRecording, match="but this version reads format"):
        replay_lines(lines_of([tuple(begin)]))
    with pytest.raises(InvalidRecording, match="cannot be replayed"):
        Player().play(RecordedInput(7, WALL_CLOCK_START, ("dance", 1.0)))
    with pytest.raises(InvalidRecording, match="line 1: cannot be replayed"):
        Player().play(
            RecordedInput(
                1,
                WALL_CLOCK_START,
                ("begin", 0.0, WALL_CLOCK_START, FORMAT, "c1", {}, {"hosts": 1}, ""),
            )
        )


def test_later_snapshot_replaces_the_state(lines: list[bytes]) -> None:
    """1.9: A restarted gateway starts over in the same recording."""
    fresh = RecordedPlaybook(enrollment("h9"))
    fresh.publish(SimulatedHost("h9"), MessageKind.ANNOUNCE)
    pool, _ = replay_lines([*lines, *lines_of(fresh.recorded)])
    assert [record.host_id for record in pool.records()] == ["h9"]
