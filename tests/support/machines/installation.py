"""Machines that `smartgw init` and `smartgw join` set up, each on its own loopback ports."""

import json
import os
import signal
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Self

from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Ports
from smartgw.machine.cli.options import DEFAULT_PORTS
from tests.support.processes.process_logs import ProcessLog
from tests.support.processes.programs import SMARTGW, Program, run
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

DOMAIN = "apps.test"
_COMMAND_TIMEOUT = 240.0
"""Seconds. A command that changes the machines can wait for several elections and handovers."""


def patch_at_startup(folder: Path, source: str) -> Path:
    """Run Python code in each process that has `folder` on its PYTHONPATH. Return the new file."""
    # Compiled modules cannot be mixed with those that were imported from source before them.
    use_compiled_modules = "from smartgw.base.build import native\nnative.install()\n"
    file = folder / "sitecustomize.py"
    file.write_text(use_compiled_modules + source)
    return file


@contextmanager
def static_site(folder: Path) -> Iterator[str]:
    """Serve the page `hello` from a new subfolder, and yield its URL."""
    site = folder / "site"
    site.mkdir()
    (site / "index.html").write_text("hello")
    handler = partial(SimpleHTTPRequestHandler, directory=str(site))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


class InstalledMachine:
    """A machine whose supervisor runs in the foreground. Use it as a context manager.

    Args:
        folder: The parent of the machine's directory. Keep its path short.
        env: Additional environment variables for the machine's processes.
    """

    def __init__(
        self,
        folder: Path,
        machine_id: str = "gw-1",
        *,
        address: str = "127.0.0.1",
        env: Mapping[str, str] | None = None,
    ) -> None:
        self.id = machine_id
        self.address = address
        self.directory = MachineDirectory(folder / machine_id)
        self.ports = Ports(**{name: free_port() for name in DEFAULT_PORTS})
        self.api = ApiClient(ApiEndpoint(f"127.0.0.1:{self.ports.internal}"))
        self.process: Program | None = None
        self._env = {**os.environ, **(env or {})}
        self._logs = ProcessLog(machine_id, self.directory.root, "logs/*.log")

    @property
    def options(self) -> list[str]:
        """The options that describe this machine to `init` and `join`."""
        options = ["--dir", str(self.directory.root), "--id", self.id, "--address", self.address]
        for name in DEFAULT_PORTS:
            options += ["--port", f"{name}={getattr(self.ports, name)}"]
        return [*options, "--foreground"]

    @property
    def membership(self) -> Membership:
        """The membership that the supervisor last saved."""
        saved = self.directory.load()
        assert saved is not None
        return saved[1]

    def spawn(self, *args: str) -> Program:
        """Start a command that becomes the machine's supervisor, without waiting for it."""
        assert self.process is None, "the machine is already running"
        self.process = Program([*SMARTGW, *args], env=self._env)
        return self.process

    def set_up(self, command: str, *args: str) -> Any:
        """Run `init` or `join` with these arguments, and return its result once it is printed.

        The machine has one worker on any computer, unless the arguments ask for more.
        """
        workers = () if self.directory.config.exists() else ("--workers", "1")
        process = self.spawn(command, *workers, *args, *self.options, "--json")
        line = process.stdout.readline()
        assert line, process.errors
        return json.loads(line)

    def init(self, *args: str) -> Any:
        """Create an installation for `DOMAIN`, with certificates from the built-in CA."""
        return self.set_up("init", "--domain", DOMAIN, *args)

    def invite(self, *args: str) -> str:
        """Return a new gateway token."""
        code, output, errors = self.run("invite", "gateway", "--json", *args)
        assert code == 0, errors
        return str(json.loads(output)["join"])

    def start(self) -> None:
        """Start a machine that has been set up, without waiting for it."""
        self.spawn("run", "--dir", str(self.directory.root))

    def run(self, *args: str) -> tuple[int, str, str]:
        """Run a command on this machine, and return its exit code, stdout and stderr."""
        return run(*args, "--dir", str(self.directory.root), timeout=_COMMAND_TIMEOUT)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        """Stop the supervisor, if it is running. With SIGKILL, this is like a loss of power."""
        process, self.process = self.process, None
        if process is not None:
            if process.poll() is None:
                process.send_signal(number)
            process.communicate(WAIT_TIMEOUT)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop(signal.SIGKILL)
        self._logs.close()
