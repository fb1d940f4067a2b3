"""A log that is kept by age."""

from datetime import date, timedelta
from pathlib import Path

import pytest

from smartgw.base.os.daily_log import DailyLog

FIRST = date(2027, 1, 1)


def write(log: DailyLog, day: int, size: int) -> None:
    with log.reserve(size, FIRST + timedelta(day - 1)).open("ab") as file:
        file.write(bytes(size))


def days_in(folder: Path) -> list[int]:
    return sorted(date.fromisoformat(path.stem).day for path in folder.glob("2027-*.jsonl"))


def test_files_are_deleted_by_age_also_after_a_restart(tmp_path: Path) -> None:
    (tmp_path / "1999-notes.jsonl").touch()
    for day in range(1, 11):
        write(DailyLog(tmp_path, days=3, max_bytes=1_000), day, 10)
    assert days_in(tmp_path) == [7, 8, 9, 10]
    assert (tmp_path / "1999-notes.jsonl").exists()


def test_a_flood_deletes_only_as_many_days_as_it_must(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log = DailyLog(tmp_path, days=30, max_bytes=100)
    for day in range(1, 6):
        write(log, day, 20)
    assert not caplog.text
    for _ in range(3):
        write(log, 5, 10)
    assert days_in(tmp_path) == [3, 4, 5]
    assert caplog.text.count("early") == 2


def test_a_day_that_exceeds_the_limit_keeps_its_lines_and_the_next_day_works(
    tmp_path: Path,
) -> None:
    log = DailyLog(tmp_path, days=30, max_bytes=100)
    write(log, 1, 100)
    with pytest.raises(OSError, match="size limit"):
        write(log, 1, 1)
    assert days_in(tmp_path) == [1]
    write(log, 2, 1)
    assert days_in(tmp_path) == [2]
