"""Installs and runs third-party software that is not in the lock files."""

import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.processes.servers import Server, find_binary

RELEASED_BEFORE = "2027-01-09T00:00:00Z"
"""uv and npm ignore later releases, which pins indirect dependencies. Update it with the pins."""

ANTHROPIC = "anthropic==2.25.0"
GGUF = "gguf==0.19.0"
OPENAI = "openai==3.80.0"


def _pip_install(python: str | Path, packages: Sequence[str | Path], *options: str) -> None:
    for package in packages:
        if isinstance(package, str) and not re.fullmatch(r"[\w.,\[\]-]+==\d[\w.]*", package):
            raise ValueError(f'"{package}" needs an exact version, as in "name==1.2.3"')
    if uv := shutil.which("uv"):
        pip = [uv, "pip", "install", f"--python={python}", f"--exclude-newer={RELEASED_BEFORE}"]
    else:
        pip = [str(python), "-m", "pip", "install"]
    subprocess.run([*pip, "-q", *options, *packages], check=True)


def install(folder: Path, *packages: str) -> dict[str, str]:
    """Install pinned packages into a directory and return an environment that can import them."""
    _pip_install(sys.executable, packages, f"--target={folder}")
    return {**os.environ, "PYTHONPATH": str(folder)}


def install_in_venv(python: Path, *packages: str | Path) -> None:
    """Install pinned packages or local projects into the virtual environment of `python`."""
    _pip_install(python, packages)


def npm_install(folder: Path, *packages: str) -> None:
    """Install pinned packages into a directory, together with those in its package.json."""
    for package in packages:
        if not re.fullmatch(r".+@\d+\.\d+\.\d+", package):
            raise ValueError(f'"{package}" needs an exact version, as in "name@1.2.3"')
    command = [find_binary("npm"), "install", f"--prefix={folder}", f"--before={RELEASED_BEFORE}"]
    command += ["--prefer-offline", "--ignore-scripts"]
    command += ["--no-audit", "--no-fund", "--loglevel=error"]
    subprocess.run([*command, *packages], cwd=folder, check=True)


class CommandServer(Server):
    """Runs a command, in which `{port}` stands for the port to listen on."""

    def __init__(self, command: Sequence[str]) -> None:
        super().__init__()
        self._command = command

    def command(self) -> list[str]:
        return [word.replace("{port}", str(self.port)) for word in self._command]

    def ready(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0
