"""Runs the commands shown in the docs and checks their output."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from tests.support.paths import REPO
from tests.support.processes.process_logs import ProcessLog
from tests.support.processes.servers import WAIT_TIMEOUT, die_with, find_binary, free_port


def read(page: str) -> str:
    """Return the text of README.md or of a page in docs/."""
    return (REPO / page if page == "README.md" else REPO / "docs" / page).read_text()


def section(page: str, heading: str) -> str:
    """Return the text under a heading, up to the next heading of the same or a higher level."""
    level = len(heading) - len(heading.lstrip("#"))
    _, found, rest = f"\n{read(page)}".partition(f"\n{heading}\n")
    assert found, f"{page}: no {heading!r}"
    return re.split(rf"^#{{1,{level}}} ", rest, maxsplit=1, flags=re.MULTILINE)[0]


class Terminal:
    """Runs documented commands with `sh`. `ports` maps documented ports to real ones."""

    python = sys.executable
    """The interpreter whose environment provides the programs."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ports: dict[str, str] = {}
        self.env = dict(os.environ)
        self.children: list[subprocess.Popen[str]] = []
        self._logs = ProcessLog("terminal", folder, "**/*.log")

    def with_real_ports(self, text: str) -> str:
        """Replace the documented ports in a text with the real ones."""
        for port, with_real_ports in self.ports.items():
            text = re.sub(rf"(?<=[ :]){port}\b", with_real_ports, text)
        return text

    def type(self, line: str, timeout: float = 60.0) -> tuple[int, str]:
        """Run a documented command and return its exit code (0 in the background) and output."""
        if re.search(r"\bcurl ", line):
            find_binary("curl")
        line = self.with_real_ports(line)
        background = line.rstrip().endswith("&")
        bin = os.path.dirname(self.python)
        with open(self.folder / "background.log", "ab") as log:
            child = subprocess.Popen(
                ["sh", "-c", "exec " + line.rstrip().removesuffix("&") if background else line],
                cwd=self.folder,
                env=self.env | {"PATH": f"{bin}:{os.environ['PATH']}"},
                stdout=log if background else subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                start_new_session=True,
            )
        self.children.append(child)
        if background:
            return 0, ""
        out, _ = child.communicate(timeout=timeout)
        return child.returncode, out

    def run_until_success(self, line: str) -> None:
        """Retry a command until it succeeds, because earlier commands may still be starting."""
        deadline = time.monotonic() + WAIT_TIMEOUT
        while (found := self.type(line))[0]:
            assert time.monotonic() < deadline, (line, found)
            time.sleep(0.5)

    def stop(self) -> None:
        """Stop all started commands in reverse order."""
        for child in reversed(self.children):
            if child.poll() is None:
                os.killpg(child.pid, signal.SIGTERM)
                child.wait(60)
        self._logs.close()


class Demo(Terminal):
    """Runs `./run demo` in its own directory, on free ports."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        parent = os.getpid()
        argv = [self.python, "-m", "smartgw", "demo", "--port", "0"]
        self.process = subprocess.Popen(
            argv,
            cwd=folder,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
            preexec_fn=lambda: die_with(parent),
        )
        assert self.process.stdout is not None
        self.output = ""
        for line in self.process.stdout:
            self.output += line
            if line == "READY\n":
                break
        self.cluster, second, _ = self.manifest()["clusters"]
        self.env["XDG_STATE_HOME"] = str(folder / "state")
        (folder / "run").write_text('#!/bin/sh\nexec "$@"\n')
        (folder / "run").chmod(0o755)
        self.ports = {
            "8080": self.cluster["http"].rpartition(":")[2],
            "8081": second["http"].rpartition(":")[2],
            "8480": self.cluster["https"].rpartition(":")[2],
            "3000": str(free_port()),
            "9000": str(free_port()),
        }

    def manifest(self) -> dict[str, Any]:
        return dict(json.loads((self.folder / ".demo/demo.json").read_bytes()))

    def invite(self, options: str) -> str:
        """Return a join token from `smartgw invite host`."""
        code, output = self.type(f"smartgw invite host {options}")
        assert code == 0, output
        return output.partition("--join ")[2].split()[0]

    def stop(self) -> None:
        """Stop the demo and all started commands."""
        super().stop()
        self.process.terminate()
        self.process.communicate(timeout=60)


def lines(text: str) -> list[str]:
    """Split a shell block into commands, joining continuation lines."""
    return [line for line in text.replace("\\\n", " ").splitlines() if line.strip()]


def shell_commands(text: str) -> list[str]:
    """Return the commands in all shell blocks."""
    found = re.findall(r"^ *```sh\n(.*?)^ *```", text, re.DOTALL | re.MULTILINE)
    return [line.strip() for block in found for line in lines(block)]


def follow_gateway_setup(tmp_path: Path) -> None:
    """Run the manual setup's commands, which go from an empty directory to a served app."""
    page = section("operations/manual-setup.md", "## Run a gateway")
    (text,) = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
    terminal = Terminal(tmp_path)
    terminal.ports = {port: str(free_port()) for port in ("4222", "3001", "8080", "9000", "9080")}
    terminal.env = {k: v for k, v in os.environ.items() if not k.startswith("SMARTGW_")} | {
        "SMARTGW_LISTEN__HTTP": f'["127.0.0.1:{terminal.ports["8080"]}"]',
        "SMARTGW_LISTEN__INTERNAL": f"127.0.0.1:{terminal.ports['9080']}",
        "SMARTGW_ENDPOINT": f"127.0.0.1:{terminal.ports['9080']}",
        "SMARTGW_HOST_NATS": f"nats://127.0.0.1:{terminal.ports['4222']}",
    }
    (tmp_path / "smartgw.toml").write_text(terminal.with_real_ports(text))
    *commands, final_request = shell_commands(page)
    try:
        for line in commands:
            if line.startswith("nats-server"):
                line = line.replace("-a", f"-p {terminal.ports['4222']} -a")
            terminal.run_until_success(line)
        assert terminal.type(final_request) == (0, "hello\n")
    finally:
        terminal.stop()
