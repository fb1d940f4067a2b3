"""The script that an invitation's command downloads, verifies and runs.

A gateway appends a call of `main` with the manifest of its bundle. The checksum in the command
therefore covers every file, and neither the network nor a certificate has to be trusted.

This file uses only the standard library, and an old Python must be able to parse it.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import types
from collections.abc import Callable
from contextlib import suppress

PATH = "/.well-known/smartgw/install/"
"""Gateways serve each file at this path, followed by its SHA-256 digest."""
_MAX_BYTES = 64 << 20
# The command has just succeeded with curl, so curl's proxy settings are known to work.
_CURL = (
    "curl",
    "--fail",
    "--silent",
    "--show-error",
    "--insecure",
    "--globoff",
    "--connect-timeout",
    "9",
    "--speed-limit",
    "1000",
    "--speed-time",
    "30",
)


class Downloader:
    """Fetches the files of a manifest from the first gateway that has them."""

    def __init__(self, manifest: str, urls: list[str]) -> None:
        self._manifest = json.loads(manifest)
        self._urls = urls
        self._fetched: dict[str, bytes] = {}

    def add_build(self, digest: str, choose: Callable[[list[str]], str]) -> None:
        """Add the wheel that a gateway has compiled for this machine, if it can be downloaded.

        Args:
            digest: The digest of the list of such wheels.
            choose: Returns the best wheel among some files.
        """
        files = self._manifest["files"]
        with suppress(OSError):  # the gateway that has it may be down, and the bundle works too
            builds = json.loads(self._from_any("builds", digest, retries=0))
            name = choose([*files, *builds])
            if name in builds:
                self._fetched[name] = self._from_any(name, builds[name], retries=0)
                files[name] = builds[name]

    def fetch(self, name: str) -> bytes:
        """Return a verified file. Raises OSError."""
        if name == "manifest.json":
            return json.dumps(self._manifest, indent=1, sort_keys=True).encode()
        if name in self._fetched:
            return self._fetched[name]
        return self.fetch_digest(name, self._manifest["files"][name])

    def fetch_digest(self, name: str, digest: str) -> bytes:
        """Return the file that has a digest. Raises OSError, which mentions `name`."""
        # curl's retries wait for a rate limit, so first see whether another gateway can answer.
        with suppress(OSError):
            return self._from_any(name, digest, retries=0)
        return self._from_any(name, digest, retries=2)

    def _from_any(self, name: str, digest: str, *, retries: int) -> bytes:
        failures = []
        for url in self._urls:
            try:
                content = _download(url, digest, retries)
            except OSError as error:
                failures.append(f"\n  {url}: {error}")
            else:
                self._urls = [url, *(other for other in self._urls if other != url)]
                return content
        raise OSError(
            f"cannot download {name}:{''.join(failures)}\n"
            "If the gateways were upgraded, create a new invitation."
        )


def _download(url: str, digest: str, retries: int) -> bytes:
    command = [*_CURL, "--retry", str(retries), "--url", url + PATH + digest]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as curl:
        assert curl.stdout is not None
        content = curl.stdout.read(_MAX_BYTES)
        if len(content) == _MAX_BYTES:
            curl.kill()
        errors = curl.communicate()[1].decode(errors="replace").strip()
    if hashlib.sha256(content).hexdigest() != digest:
        raise OSError(errors.rpartition("\n")[2] or "wrong checksum, so the file was altered")
    return content


def main(manifest: str) -> None:
    """Run the installer. The arguments are the checksum, the URLs and the installer's."""
    checksum, urls, *arguments = sys.argv[1:]
    downloader = Downloader(manifest, urls.split())
    try:
        source = downloader.fetch("installer.py")
    except OSError as error:
        sys.exit(f"install: {error}")
    installer = types.ModuleType("installer")
    sys.modules[installer.__name__] = installer
    exec(compile(source, "installer.py", "exec"), vars(installer))
    digest, _, builds = checksum.partition("_")
    if python := installer.better_python():
        # Python does not keep the text of `-c`, so this script has to be downloaded again.
        try:
            script = downloader.fetch_digest("the script", digest)
        except OSError as error:
            sys.exit(f"install: {error}")
        os.execv(python, [python, "-Ic", script.decode(), *sys.argv[1:]])
    if builds and installer.is_supported_python():
        downloader.add_build(builds, installer.wheel_for_this_machine)
    sys.exit(installer.main(arguments, downloader.fetch))
