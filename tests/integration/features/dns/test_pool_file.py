"""A name server's saved view of the gateways."""

import asyncio
import logging
from pathlib import Path

import pytest

from smartgw.features.dns.pool import Member, MemberState
from smartgw.features.dns.pool_file import PoolFile
from tests.support.processes.servers import WAIT_TIMEOUT

POOL = (Member("east/1", ("192.0.2.1",), MemberState.DOWN, "https://192.0.2.1:7443", hold=40),)


@pytest.mark.parametrize("content", [b"", b"\xff", b"{}", b'[{"name": 1}]'])
def test_a_damaged_file_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "dns-gateways.json").write_bytes(content)
    assert PoolFile(tmp_path).load() == ()


async def test_a_failed_write_is_retried(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    directory = tmp_path / "state"
    file = PoolFile(directory)
    async with asyncio.timeout(WAIT_TIMEOUT):
        while PoolFile(directory).load() != POOL:
            if "cannot write" in caplog.text:
                directory.mkdir(exist_ok=True)
            file.save(POOL)
            await asyncio.sleep(0.01)
    await file.stop()
    assert "cannot write" in caplog.text
