"""Runs apps, sidecars and CLI commands alongside a real demo.

This module starts and stops the processes and captures their output. The drills contain the actual
checks.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tests.support.demo import Demo, is_open
from tests.support.gateway import wait_until
from tests.support.servers import die_with

HOST_READY_TIMEOUT = 90.0
"""Seconds to wait for a host to start serving before failing."""


class Program:
    """A program that runs in its own process group, with captured output."""

    def __init__(
        self, folder: Path, argv: Sequence[str], variables: Mapping[str, str] | None = None
    ) -> None:
        parent = os.getpid()
        self.log = folder / f"{Path(argv[0]).name}-{os.urandom(4).hex()}.log"
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen(
                argv,
                cwd=folder,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), **(variables or {})},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=lambda: die_with(parent),
            )

    def output(self) -> str:
        """Return the output so far."""
        return self.log.read_text(errors="replace")

    def wait_for_port(self, port: int) -> Self:
        """Wait until the program accepts connections."""

        def ready() -> bool:
            assert self.process.poll() is None, self.output()[-2000:]
            return is_open(f"127.0.0.1:{port}")

        wait_until(ready, timeout=HOST_READY_TIMEOUT, description=self.output)
        return self

    def wait_for_output(self, text: str) -> Self:
        """Wait until the program has printed `text`."""

        def ready() -> bool:
            assert self.process.poll() is None, self.output()[-2000:]
            return text in self.output()

        wait_until(ready, timeout=HOST_READY_TIMEOUT, description=self.output)
        return self

    def end(self) -> None:
        """Stop the program and all of its child processes."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class DemoEnvironment:
    """A three-cluster demo, plus extra programs that are stopped before the demo is."""

    def __init__(self, folder: Path, *options: str) -> None:
        self.folder = folder
        self._demo = Demo(folder / "demo", "--port", "0", "--hosts", "1", *options)
        self._programs: list[Program] = []

    def __enter__(self) -> Self:
        self._demo.ready()
        self.facts: dict[str, Any] = self._demo.manifest()
        self.clusters: dict[str, dict[str, Any]] = {
            entry["id"]: entry for entry in self.facts["clusters"]
        }
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.end(*self._programs)
        self._demo.__exit__(kind, error, trace)

    def start(
        self,
        argv: Sequence[str],
        variables: Mapping[str, str] | None = None,
        folder: Path | None = None,
    ) -> Program:
        """Start a program in the demo's directory, or in `folder` if given."""
        program = Program(folder or self.folder, argv, variables)
        self._programs.append(program)
        return program

    def end(self, *programs: Program) -> None:
        """Stop programs in reverse order."""
        for program in reversed(programs):
            program.end()
            self._programs.remove(program)

    def host(self, app: str, port: int, *options: str) -> Program:
        """Start a sidecar for the app on `port` and wait until the demo lists the host."""
        argv = [sys.executable, "-m", "smartgw", "host", f"http://127.0.0.1:{port}"]
        argv += ["--app", app, "--dir", str(self.folder / "demo"), *options]
        return self.start(argv).wait_for_output(f"http://{app}.")

    def smartgw(self, *argv: str) -> subprocess.CompletedProcess[str]:
        """Run a command as the operator of the demo."""
        command = [sys.executable, "-m", "smartgw", *argv, "--dir", str(self.folder / "demo")]
        return subprocess.run(command, capture_output=True, text=True, timeout=HOST_READY_TIMEOUT)

    def state(self, host_id: str) -> str:
        """Return a host's state as reported by its gateway, or "" if the host is unknown."""
        report = json.loads(self.smartgw("hosts", "show", host_id, "--json").stdout)
        return "".join(host["state"] for entry in report["gateways"] for host in entry["hosts"])

    def trust(self, network: str) -> None:
        """Make all gateways trust the client information from load balancers in a network."""
        for cluster_id, cluster in self.clusters.items():
            with open(self.folder / "demo" / f"{cluster_id}-gateway.toml", "a") as file:
                file.write(f"\n[proxy]\ntrusted_proxies = {json.dumps([network])}\n")
            os.kill(cluster["pids"]["gateway"][0], signal.SIGHUP)
