"""What commands keep and say when their output cannot be written."""

import argparse
import errno
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw.client.errors import CommandError, explain_uncaught
from smartgw.client.files import write_file
from smartgw.client.output import print_secret

FULL = errno.ENOSPC, "No space left on device"


@pytest.mark.parametrize(("old", "is_kept"), [(b"old", True), (b"old" * 20, False)])
def test_a_failed_write_keeps_the_previous_file_or_says_that_it_has_not(tmp_path, old, is_kept):
    path = tmp_path / "example.zone"
    write_file(path, old)
    program = f"""
import pathlib, resource
from smartgw.client.files import write_file
resource.setrlimit(resource.RLIMIT_FSIZE, (10, 10))
write_file(pathlib.Path({str(path)!r}), b"new" * 10)
"""
    result = subprocess.run([sys.executable, "-Bc", program], capture_output=True, text=True)
    assert f"CommandError: {path}: File too large" in result.stderr
    assert (path.read_bytes() == old) == is_kept
    assert ("partly overwritten" in result.stderr.splitlines()[-1]) != is_kept


@pytest.mark.parametrize("content", [b"", b"n", b"new and longer"])
def test_a_write_keeps_links_and_permissions(tmp_path, content):
    path, link = tmp_path / "example.zone", tmp_path / "link"
    path.write_bytes(b"old")
    path.chmod(0o640)
    link.hardlink_to(path)
    write_file(link, content)
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (content, 0o640)


def test_a_device_is_written_in_place():
    with pytest.raises(CommandError, match="/dev/full: No space"):
        write_file(Path("/dev/full"), b"text")


def test_a_lost_secret_is_reported_as_created(monkeypatch):
    monkeypatch.setattr("sys.stdout", Mock(write=Mock(side_effect=OSError(*FULL))))
    with pytest.raises(CommandError, match=r"the change was made.*Delete or revoke") as caught:
        print_secret(argparse.Namespace(json=False), {}, "hunter2", [])
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
def test_an_error_without_a_file_is_not_blamed_on_one(code):
    assert explain_uncaught(OSError(code, "failed")) is None
    assert "/data: failed; " in explain_uncaught(OSError(code, "failed", "/data"))
