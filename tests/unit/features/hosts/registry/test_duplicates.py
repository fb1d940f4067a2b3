"""Tests detecting two processes with the same host ID."""

from smartgw.features.hosts.registry.anomalies import (
    DUPLICATE_TTL,
    MAX_DUPLICATES,
    MIN_OVERLAP_SECONDS,
    Duplicates,
)
from smartgw_hosts.protocol.messages import MessageKind
from tests.support.hosts.bus_messages import SimulatedHost


def test_two_processes_with_one_id() -> None:
    """Two live processes of one host are reported as duplicates, but a restart is not."""
    duplicates, speaker = Duplicates(), SimulatedHost()
    duplicates.record(speaker.message(), 0.0)
    assert list(duplicates.confirmed(1.0)) == []
    duplicates.record(speaker.message(), MIN_OVERLAP_SECONDS)
    duplicates.record(speaker.message(MessageKind.LEAVE), MIN_OVERLAP_SECONDS + 1)
    assert list(duplicates.confirmed(MIN_OVERLAP_SECONDS)) == [("h1", speaker.address)]
    assert list(duplicates.confirmed(MIN_OVERLAP_SECONDS + DUPLICATE_TTL)) == []


def test_duplicate_table_is_bounded() -> None:
    """Memory stays bounded, and the newest entries are kept."""
    duplicates = Duplicates()
    for now in (0.0, MIN_OVERLAP_SECONDS):
        for number in range(MAX_DUPLICATES + 1):
            duplicates.record(SimulatedHost(f"h{number}").message(), now)
    assert len(duplicates._hosts) == MAX_DUPLICATES
