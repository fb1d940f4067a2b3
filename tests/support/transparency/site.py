"""An installation with the defaults of `init`, whose apps can also be reached directly."""

import contextlib
import json
import ssl
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import httpx

from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import WAIT_TIMEOUT, find_binary
from tests.support.transparency.apps import READY_PATH


@dataclass(frozen=True, slots=True)
class Address:
    """Where clients find an app. Its hostname stands for 127.0.0.1."""

    scheme: str
    hostname: str
    port: int
    root: Path
    """The certificate that clients trust."""

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.hostname}:{self.port}"

    def curl(self, path: str, *options: str) -> list[str]:
        """Return the command that requests a path."""
        resolve = f"{self.hostname}:{self.port}:127.0.0.1"
        command = [find_binary("curl"), "--silent", "--resolve", resolve, "--noproxy", "*"]
        return [*command, "--cacert", str(self.root), *options, self.url + path]

    def httpx(self, *, http2: bool = False) -> httpx.Client:
        """Return a client that takes paths."""

        def name_server(request: httpx.Request) -> None:
            request.extensions["sni_hostname"] = self.hostname

        return httpx.Client(
            base_url=f"{self.scheme}://127.0.0.1:{self.port}",
            headers={"Host": f"{self.hostname}:{self.port}"},
            verify=ssl.create_default_context(cafile=self.root),
            http2=http2,
            timeout=WAIT_TIMEOUT,
            trust_env=False,
            event_hooks={"request": [name_server]},
        )


@dataclass(frozen=True, slots=True)
class App:
    """The two ways to one app."""

    direct: Address
    proxied: Address


class Site:
    """The installation. Its hosts run until `stack` is closed."""

    def __init__(
        self, machine: InstalledMachine, folder: Path, stack: contextlib.ExitStack
    ) -> None:
        self._machine = machine
        self._folder = folder
        self._stack = stack
        self._root = folder / "root.pem"
        self._root.write_text(self.run("certs", "root"))

    def run(self, *args: str) -> str:
        """Run a command that must succeed, and return its output."""
        code, output, errors = self._machine.run(*args)
        assert code == 0, errors
        return output

    def run_with_input(self, text: str, *args: str) -> None:
        command = [*SMARTGW, *args, "--dir", str(self._machine.directory.root)]
        subprocess.run(command, input=text, text=True, check=True, timeout=WAIT_TIMEOUT)

    def serve(self, name: str, port: int) -> App:
        """Connect the server on a port as the README does, and wait until visitors reach it."""
        token = json.loads(self.run("invite", "host", "--app", name, "--json"))["join"]
        options = ("--join", token, "--id", f"{name}-1", "--key", str(self._folder / f"{name}.key"))
        host = Program([*SMARTGW, "host", str(port), *options])
        self._stack.callback(host.communicate)
        self._stack.callback(host.kill)
        return self._wait_until_served(name, port, host)

    def serve_as_url(self, name: str, port: int) -> App:
        """Make the server on a port an app's URL upstream, and wait until visitors reach it."""
        rules = self._folder / f"{name}.toml"
        rules.write_text(f"""
            routes = [{{ name = "all", to = "server", preserve_host = true }}]
            upstreams.server.urls = ["http://127.0.0.1:{port}"]
        """)
        self.run("apps", "create", name)
        self.run("apps", "rules", "set", name, str(rules))
        return self._wait_until_served(name, port, None)

    def _wait_until_served(self, name: str, port: int, host: Program | None) -> App:
        app = App(
            Address("http", f"{name}.localhost", port, self._root),
            Address("https", f"{name}.{DOMAIN}", self._machine.ports.https, self._root),
        )

        def is_served() -> bool:
            assert host is None or host.poll() is None, host.errors
            with contextlib.suppress(httpx.TransportError):
                return client.get(READY_PATH).content == expected
            return False

        with app.direct.httpx() as client:
            expected = client.get(READY_PATH).content
        with app.proxied.httpx() as client:
            wait_until(is_served, description=f"the app {name}")
        return app


@contextlib.contextmanager
def installation(folder: Path) -> Iterator[Site]:
    """Run an installation that has an app in a second tenant, as one with previews does."""
    with InstalledMachine(folder) as machine, contextlib.ExitStack() as stack:
        machine.init()
        site = Site(machine, folder, stack)
        site.run("apps", "create", "pr-42", "--tenant", "previews")
        yield site
