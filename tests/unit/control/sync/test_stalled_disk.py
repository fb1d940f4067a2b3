"""The applier keeps the event loop running while its files cannot be written."""

import os
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw.control.sync.applier import ChangeApplier
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.tasks import Tasks


async def test_the_latest_change_is_saved_once_the_disk_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recovered, saved = threading.Event(), threading.Event()
    writes: list[bytes] = []

    def stalled_write(descriptor: int, data: bytes, offset: int) -> None:
        assert recovered.wait(30)
        writes.append(data)
        if b"123456789" in data:
            saved.set()

    identity = Identity.from_seed(b"7" * 32)
    monkeypatch.setattr("smartgw.control.sync.applier.load_gateway_identity", lambda _: identity)
    monkeypatch.setattr(os, "pwrite", stalled_write)
    gateway = Mock()
    gateway.settings.state.dir = tmp_path
    gateway.settings.identity.seed_file = None
    applier = ChangeApplier(gateway, Mock(), Mock())
    tasks = Tasks()
    applier.start(tasks, None)
    for generation in (1, 2, 3, 123456789):
        assert applier.start_probation(generation)
    assert not writes
    recovered.set()
    assert saved.wait(30)
    assert len(writes) <= 2
    await tasks.stop()
    applier.release_files()
