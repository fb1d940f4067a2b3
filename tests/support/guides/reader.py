"""Follows a tutorial or guide on simulated machines, as a new user would.

A test takes each command from the page, so the page cannot drift from what was tested.
docs/internals/writing-docs.md describes the comments that name machines and files.
"""

import re
import shlex
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.walkthroughs import read
from tests.support.machines.internet import (
    COMMAND_TIMEOUT,
    INSTALL_TIMEOUT,
    Internet,
    Job,
    LinuxMachine,
    SystemdMachine,
    can_create_namespaces,
    run_internet,
)

TOKEN = re.compile(r"smartgw-(?:gateway|join):[\w.-]+|sgw_servicetoken_[\w-]+")
_MACHINE_MARKS = [
    pytest.mark.timeout(900),
    pytest.mark.needs("curl", "ip", "tc", "nft", "unshare", "nsenter", "named", "pebble"),
]
MARKS = [pytest.mark.slow, *_MACHINE_MARKS]
"""The `pytestmark` of a test that uses simulated machines."""
EXTERNAL_MARKS = [pytest.mark.external, *_MACHINE_MARKS]
"""The `pytestmark` of a test whose machines run systemd, Docker or downloaded software."""

END_OF_STEPS = "<!-- end of the tested steps -->"
"""Separates the steps that a test follows from the separate recipes below them."""

_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_NEEDS_INTERNET = re.compile(
    r"apt-get |docker (build|push) |(\S*pip|npm) install |\./install --role "
)
_LAST_OUTPUT = {"init": "smartgw invite gateway", "join": "firewall", "host": "https://"}
"""What the commands that keep running print when they are done."""


@dataclass(frozen=True, slots=True)
class Command:
    line: str
    machine: str


def documented_commands(text: str) -> Iterator[Command]:
    """Yield the commands in a page's `sh` blocks, except those that need the internet."""
    machine = ""
    for language, block in _BLOCK.findall(text):
        if language != "sh":
            continue
        for line in re.sub(r" *\\\n *", " ", textwrap.dedent(block)).splitlines():
            if named := re.match(r"# On ([\w-]+)", line):
                machine = named[1]
            elif line and not line.startswith("#") and not _NEEDS_INTERNET.match(line):
                yield Command(re.sub(r"  +# .*", "", line), machine)


class Guide:
    """The commands and files of a page. Create it with `follow`."""

    def __init__(self, page: str) -> None:
        self.text = read(page)
        self.remaining = list(documented_commands(self.text.partition(END_OF_STEPS)[0]))

    def next(self, fragment: str) -> Command:
        """Return the page's next command, which must contain the fragment. The caller runs it."""
        command = self.remaining.pop(0)
        assert fragment in command.line, f"expected {fragment!r}, but the page has {command}"
        return command

    def file(self, name: str, version: int = 0) -> str:
        """Return a code block whose first line is the comment `# NAME` or `// NAME`."""
        blocks = [textwrap.dedent(block) for _, block in _BLOCK.findall(self.text)]
        comments = (f"# {name}\n", f"// {name}\n")
        return [block for block in blocks if block.startswith(comments)][version]


@contextmanager
def follow(page: str) -> Iterator[Guide]:
    """Open a page such as `apps/docker.md`, and fail unless the test takes all its commands."""
    guide = Guide(page)
    yield guide
    assert guide.remaining == [], f"{page} has commands that the test did not run"


def _as_installed(line: str) -> str:
    """Turn `./install COMMAND` into `smartgw COMMAND`."""
    return re.sub(r"^\./install (?=\w)", "smartgw ", line)


class Operator:
    """Types commands, pastes tokens, and creates the DNS records that gateways print.

    Attributes:
        token: The last token that a command printed. It replaces the word `TOKEN`.
        tokens: The last token that was pasted on each machine.
    """

    def __init__(self, internet: Internet) -> None:
        self.internet = internet
        self.token = ""
        self.tokens: dict[str, str] = {}

    def __getitem__(self, name: str) -> LinuxMachine:
        """Return a machine, which is created on first use."""
        return self.internet.machines.get(name) or self.internet.add_machine(name)

    def start(self, command: Command, stdin: str = "") -> Job:
        """Start a command without waiting for it."""
        line = command.line
        if not (self[command.machine].disk / "home/install").exists():
            # A machine without a clone has this checkout on its PATH.
            line = _as_installed(line)
        if _as_installed(line).startswith("smartgw init") and "--domain" in line:
            pebble = self.internet.pebble  # stands in for Let's Encrypt
            line += f" --acme-directory {pebble.directory} --acme-ca {pebble.ca_file}"
        line, pasted = re.subn(r"\bTOKEN\b", self.token, line)
        if pasted:
            self.tokens[command.machine] = self.token
        if line.startswith("smartgw login"):
            stdin = self.token
        return self[command.machine].start(line, stdin)

    def run(self, command: Command, stdin: str = "") -> str:
        """Run a command until it succeeds or, if it keeps running, is ready. Return its output."""
        job = self.start(command, stdin)
        line = _as_installed(command.line)
        name = line.split()[1] if line.startswith("smartgw ") else ""
        keeps_running = name in _LAST_OUTPUT
        if isinstance(self[command.machine], SystemdMachine):
            keeps_running = name == "host" and not re.search("--(un)?install", command.line)
        timeout = INSTALL_TIMEOUT if "./install" in command.line else COMMAND_TIMEOUT
        output = job.wait_for(_LAST_OUTPUT[name]) if keeps_running else job.finish(timeout)
        if token := TOKEN.search(output):
            self.token = token[0]
        if name in ("init", "join"):
            for record in re.findall(r"(\*\.\S+) +(A) +([0-9.]+)", output):
                self.internet.add_record(*record)
        return output

    def type(self, machine: str, line: str) -> str:
        """Run a command that is not on the page, such as a prerequisite."""
        return self.run(Command(line, machine))

    def repeat(self, command: Command, expected: str) -> str:
        """Repeat a command until it prints the expected text, and return that output."""
        output = ""

        def printed() -> bool:
            nonlocal output
            job = self.start(command)
            job.process.wait(COMMAND_TIMEOUT)
            output = job.output
            return expected in output

        wait_until(printed, timeout=COMMAND_TIMEOUT, description=lambda: f"{command}: {output}")
        return output

    def save(self, machine: str, name: str, text: str) -> None:
        """Write a file, relative to the home directory."""
        path = shlex.quote(name)
        self[machine].start(f'mkdir -p "$(dirname {path})" && cat > {path}', text).finish()

    def install(self, options: str = "") -> None:
        """Create the gateway `gw-1`, as in the first step of the production guide."""
        self.type("gw-1", f"smartgw init --domain apps.example.com --cluster east {options}")

    def start_app(self, machine: str) -> Job:
        """Start a web server on port 3000 that responds with the machine's name."""
        server = "python -m http.server 3000 --bind 127.0.0.1"
        files = "hostname > index.html && touch healthz && echo $$ > app.pid"
        job = self[machine].start(f"{files} && exec {server}")
        job.wait_for("Serving HTTP")
        return job

    def stop_app(self, machine: str) -> None:
        """Stop the web server that `start_app` started."""
        self[machine].run('kill "$(cat app.pid)"')

    def connect_app(self, app: str, machine: str, options: str = "") -> None:
        """Start a web server, and wait until it is served at `https://APP.apps.example.com`."""
        self.start_app(machine)
        self.type("gw-1", f"smartgw invite host --app {app}")
        self.type(machine, f"smartgw host http://127.0.0.1:3000 --join TOKEN {options}")
        self.wait_until_served({f"{app}.apps.example.com": machine})

    def get(self, hostname: str, gateway: str | None = None) -> str:
        """Fetch a page from the laptop, through one gateway or DNS. Return its text or an error."""
        route = f"--resolve {hostname}:443:{self[gateway].address}" if gateway else ""
        job = self["laptop"].start(f"curl -sS --max-time 5 {route} https://{hostname}/")
        job.process.wait()
        return job.output.strip()

    def wait_until_served(
        self, pages: dict[str, str], gateways: tuple[str | None, ...] = (None,)
    ) -> None:
        """Wait until each gateway serves the expected page at each hostname."""
        for gateway in gateways:
            for hostname, page in pages.items():
                self._wait_for_page(hostname, gateway, page)

    def _wait_for_page(self, hostname: str, gateway: str | None, page: str) -> None:
        wait_until(
            lambda: self.get(hostname, gateway) == page,
            timeout=COMMAND_TIMEOUT,
            description=lambda: f"{hostname} at {gateway}: {self.get(hostname, gateway)}",
        )


@contextmanager
def new_operator(folder: Path) -> Iterator[Operator]:
    """Start an internet with the zones `example.com` and `example.org`, and no machines yet."""
    if not can_create_namespaces():
        pytest.skip("creating network namespaces requires root")
    with run_internet(folder, ["example.com", "example.org"]) as internet:
        yield Operator(internet)
