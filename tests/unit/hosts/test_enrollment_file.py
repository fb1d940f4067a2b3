"""Tests watching a real enrollment file as it changes, breaks and disappears."""

import logging
import os
import re
from pathlib import Path

import pytest

from smartgw_hosts.protocol.enrollment import EnrollmentError
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.registry.enrollment_file import EnrollmentFile

_KEY = Identity.from_seed(b"k" * 32).public_key


def _list(*ids: str) -> str:
    return "".join(
        f'[[host]]\nid = "{id_}"\nkey = "{_KEY.text}"\ncluster = "eu"\napps = ["*"]\n'
        for id_ in ids
    )


def _ids(file: EnrollmentFile) -> list[str]:
    return [enrollment.host_id for enrollment in file.current]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "hosts.toml").write_text(_list("h1", "h2"))
    return tmp_path / "hosts.toml"


def test_list_is_active_at_startup(path: Path) -> None:
    """1.4: trust comes from the file, not from announcements."""
    file = EnrollmentFile(path)
    assert _ids(file) == ["h1", "h2"]
    assert not file.poll()


def test_change_is_applied_once_the_file_is_stable(path: Path) -> None:
    """1.4: a partially written file removes no hosts."""
    file = EnrollmentFile(path)
    path.write_text("")  # as an editor does before it writes
    assert not file.poll()
    path.write_text(_list("h2"))
    assert not file.poll()
    assert _ids(file) == ["h1", "h2"]
    assert file.poll()
    assert _ids(file) == ["h2"]
    assert not file.poll()


def test_a_file_replaced_by_one_of_the_same_size_and_time(path: Path) -> None:
    """1.4: a change is detected even if the size and modification time are the same."""
    file = EnrollmentFile(path)
    other = path.with_suffix(".new")
    other.write_text(_list("h1", "h9"))
    status = path.stat()
    os.utime(other, ns=(status.st_atime_ns, status.st_mtime_ns))
    other.replace(path)
    assert [file.poll(), file.poll()] == [False, True]
    assert _ids(file) == ["h1", "h9"]


def test_rewriting_the_same_list_is_not_a_change(path: Path) -> None:
    """1.4: adding a comment does not trigger reverification."""
    file = EnrollmentFile(path)
    path.write_text("# a comment\n" + _list("h1", "h2"))
    assert [file.poll(), file.poll(), file.poll()] == [False, False, False]


@pytest.mark.parametrize("content", [b"[[host", b'[[host]]\nid = "h1"\n', b"\xff\xfe"])
def test_invalid_file_keeps_the_previous_list(
    path: Path, content: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """11.1: the error is logged once, with the filename and the cause."""
    file = EnrollmentFile(path)
    path.write_bytes(content)
    for _ in range(5):
        assert not file.poll()
    assert _ids(file) == ["h1", "h2"]
    errors = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert len(errors) == 1
    assert str(path) in errors[0].getMessage()
    assert "correct the file" in errors[0].getMessage()
    assert re.fullmatch(
        r"hosts\.toml( line 1| entry 1)? is invalid; the list loaded at \d\d:\d\d is still active",
        file.refused,
    )
    path.write_text(_list("h2"))
    assert [file.poll(), file.poll()] == [False, True]
    assert file.refused == ""


def test_deleted_file_keeps_the_previous_list(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """11.1: restoring the same file is not a change."""
    file = EnrollmentFile(path)
    path.rename(path.with_suffix(".away"))
    for _ in range(4):
        assert not file.poll()
    assert _ids(file) == ["h1", "h2"]
    assert len([record for record in caplog.records if record.levelno == logging.ERROR]) == 1
    path.with_suffix(".away").rename(path)
    assert file.refused
    assert [file.poll(), file.poll(), file.poll()] == [False, False, False]
    assert file.refused == ""


@pytest.mark.parametrize(
    ("content", "message"),
    [(None, "cannot be read"), ("x = 1", "'x': unknown"), ("[[host]]", "entry 1: id: missing")],
)
def test_a_bad_file_at_the_start_is_refused(path: Path, content: str | None, message: str) -> None:
    """11.5: an invalid file is rejected at startup with the filename and the cause."""
    path.unlink()
    if content is not None:
        path.write_text(content)
    with pytest.raises(EnrollmentError) as caught:
        EnrollmentFile(path)
    assert str(caught.value).startswith(f"{path}: {message}")
