"""Tests key files on a real filesystem."""

import os
from pathlib import Path

import pytest

from smartgw_hosts.keyfile import KeyFileError, generate, load
from smartgw_hosts.protocol.identity import encode64


def _write(path: Path, content: bytes, mode: int = 0o600) -> Path:
    path.write_bytes(content)
    path.chmod(mode)
    return path


def test_generated_key_can_be_loaded(tmp_path: Path) -> None:
    """The key file is private regardless of the umask."""
    path = tmp_path / "host.key"
    before = os.umask(0)
    try:
        generated = generate(path)
    finally:
        os.umask(before)
    assert path.stat().st_mode & 0o777 == 0o600
    assert path.read_text().startswith("smartgw-seed:")
    assert path.read_text().endswith("\n")
    assert load(path).public_key == generated.public_key
    assert load(str(path)).public_key != generate(tmp_path / "other.key").public_key


def test_a_key_is_never_overwritten(tmp_path: Path) -> None:
    """`keypairs create` rejects an existing path, including a symbolic link."""
    path = tmp_path / "host.key"
    generated = generate(path)
    link = tmp_path / "link"
    link.symlink_to(tmp_path / "nowhere")
    for existing in (path, link):
        with pytest.raises(KeyFileError, match=r"never overwritten; .* keypairs show"):
            generate(existing)
    assert load(path).public_key == generated.public_key
    assert not (tmp_path / "nowhere").exists()


def test_missing_directory(tmp_path: Path) -> None:
    """The error explains the problem and the fix."""
    with pytest.raises(KeyFileError, match="cannot be created"):
        generate(tmp_path / "no" / "host.key")
    with pytest.raises(KeyFileError, match=r"cannot be read.*smartgw debug keypairs create"):
        load(tmp_path / "no" / "host.key")


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660, 0o644, 0o620, 0o610])
def test_a_key_that_others_can_reach_is_refused(tmp_path: Path, mode: int) -> None:
    """The error names the file, its mode and the fix."""
    path = tmp_path / "host.key"
    generate(path)
    path.chmod(mode)
    with pytest.raises(KeyFileError, match=rf"host\.key: .*mode {mode:04o}.*chmod 600 .*host\.key"):
        load(path)


def test_a_read_only_key_behind_a_link_is_fine(tmp_path: Path) -> None:
    """Orchestrators mount secrets as symbolic links to read-only files."""
    path = tmp_path / "host.key"
    generated = generate(path)
    path.chmod(0o400)
    (tmp_path / "link").symlink_to(path)
    assert load(tmp_path / "link").public_key == generated.public_key


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\n",
        b"smartgw-seed:",
        b"smartgw-seed:" + encode64(b"s" * 31).encode() + b"\n",
        b"smartgw-seed:" + encode64(b"s" * 33).encode() + b"\n",
        b"smartgw-seed:" + encode64(b"s" * 32).encode() + b"=\n",
        b"smartgw-seed:" + encode64(b"s" * 32).encode() + b"\nx\n",
        b"smartgw-seed: " + encode64(b"s" * 32).encode() + b"\n",
        encode64(b"s" * 32).encode() + b"\n",
        b"smartgw-seed:\xff\xfe",
        b"x" * 100_000,
    ],
)
def test_other_contents_are_refused_and_not_shown(tmp_path: Path, content: bytes) -> None:
    """Neither the error nor its chained exceptions reveal part of the seed."""
    path = _write(tmp_path / "host.key", content)
    with pytest.raises(KeyFileError, match="not a key file") as caught:
        load(path)
    assert caught.value.__cause__ is None
    assert caught.value.__context__ is None
    assert encode64(b"s" * 32)[:8] not in str(caught.value)


def test_trailing_newline_is_optional(tmp_path: Path) -> None:
    """Trailing newline is optional."""
    generated = generate(tmp_path / "host.key")
    text = (tmp_path / "host.key").read_bytes().rstrip(b"\n")
    assert load(_write(tmp_path / "copy.key", text)).public_key == generated.public_key


def test_non_regular_file_is_rejected(tmp_path: Path) -> None:
    """A directory or FIFO fails immediately instead of blocking."""
    os.mkfifo(tmp_path / "fifo", 0o600)
    with pytest.raises(KeyFileError, match="not a file"):
        load(tmp_path / "fifo")
    (tmp_path / "directory").mkdir(0o700)
    with pytest.raises(KeyFileError):
        load(tmp_path / "directory")
