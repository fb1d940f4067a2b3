"""Values that a gateway saves on its disk."""

import json
import threading
from pathlib import Path

import pytest

from smartgw.base.os import saved_value
from smartgw.base.os.saved_value import SavedValue
from tests.support.in_process.local_plane import until
from tests.support.processes.servers import WAIT_TIMEOUT


def numbers(path: Path | None) -> SavedValue[list[int]]:
    return SavedValue(
        path,
        "the numbers",
        default=[],
        decode=lambda data: [int(each) for each in json.loads(data)],
        encode=lambda value: json.dumps(value) if value else None,
    )


async def test_the_next_process_gets_the_latest_value(tmp_path: Path) -> None:
    saved = numbers(tmp_path / "numbers")
    for number in range(100):
        saved.save([number])
    await saved.close(seconds=None)
    assert numbers(tmp_path / "numbers").load() == [99]


async def test_a_value_without_content_deletes_the_file(tmp_path: Path) -> None:
    (tmp_path / "numbers").write_text("[1]")
    saved = numbers(tmp_path / "numbers")
    assert saved.load() == [1]
    saved.save([])
    await saved.close(seconds=None)
    assert not (tmp_path / "numbers").exists()


async def test_without_a_file_the_value_stays_in_memory() -> None:
    saved = numbers(None)
    saved.save([1])
    await saved.close()
    assert saved.load() == [1]


@pytest.mark.parametrize("content", [None, b"", b"\xff", b"7", b'["x"]', b"[1"])
def test_a_missing_or_damaged_file_gives_the_default(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, content: bytes | None
) -> None:
    if content is not None:
        (tmp_path / "numbers").write_bytes(content)
    assert numbers(tmp_path / "numbers").load() == []
    assert ("ignoring the numbers" in caplog.text) == (content is not None)


async def test_a_failed_write_is_logged_once_and_repeated(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saved_value, "_FIRST_RETRY_SECONDS", 0.001)
    monkeypatch.setattr(saved_value, "_MAX_RETRY_SECONDS", 0.01)
    path = tmp_path / "state" / "numbers"
    saved = numbers(path)
    for number in (1, 2):
        saved.save([number])
        await saved.flush(seconds=None)
    path.parent.mkdir()
    await until(lambda: numbers(path).load() == [2])
    await saved.close(seconds=None)
    assert caplog.text.count(f"cannot save the numbers in {path}: No such file") == 1


async def test_a_failed_write_is_not_repeated_after_a_handover(tmp_path: Path) -> None:
    path = tmp_path / "state" / "numbers"
    saved = numbers(path)
    saved.save([1])
    await saved.close(seconds=None)
    path.parent.mkdir()
    await saved.flush(seconds=None)
    assert not path.exists()


async def test_a_stalled_disk_blocks_nobody_and_skips_outdated_values(tmp_path: Path) -> None:
    disk_works = threading.Event()
    written: list[bytes] = []

    def encode(value: bytes) -> bytes:
        disk_works.wait(WAIT_TIMEOUT)
        written.append(value)
        return value

    saved = SavedValue(tmp_path / "value", "the value", default=b"", decode=bytes, encode=encode)
    for value in (b"1", b"2", b"3"):
        saved.save(value)
        await saved.flush(seconds=0)
    assert not written
    disk_works.set()
    await saved.close(seconds=None)
    assert written == [b"1", b"3"]


async def test_frequent_changes_are_collected_once_and_not_lost_at_a_stop(tmp_path: Path) -> None:
    saved = numbers(tmp_path / "numbers")
    values = iter([[1], [2]])
    for _ in range(50):
        saved.save_soon(values.__next__, interval=3_600)
    await saved.flush(seconds=None)
    saved.save_soon(values.__next__, interval=3_600)
    assert saved.value == [1]
    await saved.close(seconds=None)
    assert numbers(tmp_path / "numbers").load() == [2]
