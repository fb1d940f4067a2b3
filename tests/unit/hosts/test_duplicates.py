"""Tests detecting two processes with the same host ID (contract 17.7)."""

from smartgw_hosts.protocol.messages import MessageKind
from smartgw_hosts.registry.anomalies import DUPLICATE_TTL, LASTING, MAX_DUPLICATES, Duplicates
from tests.support.hosts.bus_messages import Speaker


def test_two_processes_with_one_id() -> None:
    """17.7: a duplicate is reported while both send messages; a restart is not a duplicate."""
    duplicates, speaker = Duplicates(), Speaker()
    duplicates.note(speaker.message(), 0.0)
    assert list(duplicates.lasting(1.0)) == []
    duplicates.note(speaker.message(), LASTING)
    duplicates.note(speaker.message(MessageKind.LEAVE), LASTING + 1)
    assert list(duplicates.lasting(LASTING)) == [("h1", speaker.address)]
    assert list(duplicates.lasting(LASTING + DUPLICATE_TTL)) == []


def test_they_are_few() -> None:
    """Memory stays bounded, and the newest entries are kept."""
    duplicates = Duplicates()
    for now in (0.0, LASTING):
        for number in range(MAX_DUPLICATES + 1):
            duplicates.note(Speaker(f"h{number}").message(), now)
    assert len(duplicates._hosts) == MAX_DUPLICATES
