"""Installs and runs third-party software that is not in the lock files."""

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.servers import Server


def install(folder: Path, *packages: str) -> dict[str, str]:
    """Install packages into a directory and return an environment that can import them."""
    uv = shutil.which("uv")
    pip = [uv, "pip", "install", "--python", sys.executable] if uv else []
    pip = pip or [sys.executable, "-m", "pip", "install"]
    subprocess.run([*pip, "-q", "--target", str(folder), *packages], check=True)
    return {**os.environ, "PYTHONPATH": str(folder)}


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
