"""The unstored usage that one process of a gateway leaves to the next."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from smartgw.features.usage import spool as usage_spool
from smartgw.features.usage.formats import UsageUnavailable
from smartgw.features.usage.spool import UsageSpool


async def test_usage_is_taken_over_only_after_its_process_has_ended(tmp_path: Path) -> None:
    """During a handover, it could replace the newer totals that the old process stores."""
    old = UsageSpool(tmp_path / "usage", "old")
    new = UsageSpool(tmp_path / "usage", "new")
    store = AsyncMock()
    await new.replay(store)
    await old.save({"stored": b"1", "unstored": b"2"})
    await old.save({"unstored": b"3"})
    await old.discard(["stored"])
    await old.replay(store)
    await new.replay(store)
    store.assert_not_awaited()

    await old.close()
    with pytest.raises(UsageUnavailable):
        await new.replay(AsyncMock(side_effect=UsageUnavailable))
    await new.replay(store)
    await new.close()
    store.assert_awaited_once_with("unstored", b"3")
    assert not (tmp_path / "usage/old").exists()


async def test_a_disk_error_is_only_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "usage").touch()
    spool = UsageSpool(tmp_path / "usage", "old")
    await spool.save({"key": b"1"})
    await spool.close()
    assert "usage: cannot use" in caplog.text


@pytest.mark.parametrize("has_crashed", [False, True])
async def test_outdated_totals_are_deleted_once_the_disk_works_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_crashed: bool
) -> None:
    """The next process would store them over all that was counted since."""
    old = UsageSpool(tmp_path, "old")
    await old.save({"stored": b"1", "unstored": b"1"})
    with monkeypatch.context() as broken_disk:
        broken_disk.setattr(usage_spool, "remove_file", Mock(side_effect=OSError))
        await old.discard(["stored", "unstored"])
    await old.save({"unstored": b"3"})
    await (old.replay(AsyncMock()) if has_crashed else old.close())
    assert not (tmp_path / "old/stored.usage").exists()
    assert (tmp_path / "old/unstored.usage").exists()
    await old.close()
