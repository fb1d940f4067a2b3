"""The cache of downloaded files and programs, which parallel test processes share."""

import contextlib
import fcntl
import hashlib
import http.client
import shutil
import subprocess
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from tests.support.paths import DOWNLOADS
from tests.support.processes.servers import find_binary


class DownloadError(Exception):
    """A file is unavailable, or does not have the expected checksum."""


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.with_name(f"{path.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def download_file(url: str, sha256: str, path: Path) -> None:
    """Download a file to `path`, unless the file there already has the checksum."""
    with _locked(path):
        if path.exists() and _sha256(path.read_bytes()) == sha256:
            return
        try:
            with urllib.request.urlopen(url, timeout=30) as response:
                content = response.read()
        except (OSError, http.client.HTTPException) as error:
            if isinstance(error, urllib.error.HTTPError):
                error.close()  # it is also the response
            raise DownloadError(f"Cannot download {url}: {error}") from error
        if (actual := _sha256(content)) != sha256:
            raise DownloadError(f"The SHA-256 checksum of {url} is {actual}, not {sha256}")
        path.write_bytes(content)


def conda_program(program: str, *packages: str) -> Path:
    """Return the path of a program from conda-forge, downloading it unless it is cached."""
    prefix = DOWNLOADS / f"{program}-{_sha256(' '.join(packages).encode())[:12]}"
    # An environment cannot be moved into place, so a file records that it is complete.
    complete = prefix / ".complete"
    # There is one lock for all environments, because they share micromamba's package cache.
    with _locked(DOWNLOADS / "conda"):
        if not complete.exists():
            shutil.rmtree(prefix, ignore_errors=True)
            create = [find_binary("micromamba"), "create", "-q", "-y", "-c", "conda-forge"]
            subprocess.run([*create, "-p", prefix, *packages], check=True)
            complete.touch()
    return prefix / "bin" / program


def debian_files(*packages: str) -> Path:
    """Return the root of the files in the distribution's current version of the packages.

    The packages are unpacked rather than installed, because installing them would start services.
    """
    download = ["apt-get", "download", "-q", *packages]
    versions = subprocess.check_output([*download, "--print-uris"])
    root = DOWNLOADS / f"{packages[0]}-{_sha256(versions)[:12]}"
    with _locked(root):
        if not root.exists():
            with tempfile.TemporaryDirectory(dir=DOWNLOADS) as folder:
                subprocess.run(download, cwd=folder, check=True)
                for archive in Path(folder).glob("*.deb"):
                    subprocess.run(["dpkg", "-x", archive, "root"], cwd=folder, check=True)
                Path(folder, "root").rename(root)
    return root
