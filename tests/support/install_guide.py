"""Follows docs/install.md on simulated machines, as a new operator would."""

import re

from tests.support.gateway import wait_until
from tests.support.internet import COMMAND_TIMEOUT, Internet, Job, LinuxMachine
from tests.support.walkthroughs import section

GATEWAYS = ("gw-1", "gw-2", "gw-3")
HOSTS = ("shop-1", "blog-1", "wiki-1")
TOKEN = re.compile(r"smartgw-(?:gateway|join):[\w-]+|sgw_servicetoken_\w+")
_LAST_OUTPUT = {"init": "smartgw invite gateway", "join": "firewall", "host": "https://{app}."}
"""What the commands that keep running print when they are done."""


def documented_commands(heading: str) -> list[tuple[str, str]]:
    """Return the commands in a section that are marked `# on MACHINE`, with their machines."""
    return re.findall(r"^(smartgw .*?) +# on (\S+)$", section("install.md", heading), re.MULTILINE)


class Operator:
    """Types the guide's commands, pastes tokens, and creates the DNS records that are printed.

    Attributes:
        tokens: The last token that was pasted on each machine.
    """

    def __init__(self, internet: Internet) -> None:
        self.internet = internet
        self.tokens: dict[str, str] = {}
        self._token = ""
        for name in (*GATEWAYS, *HOSTS, "laptop"):
            internet.add_machine(name, behind_nat=name == "shop-1")
        for name in HOSTS:
            app = "python -m http.server 3000 --bind 127.0.0.1"
            self[name].start(f"hostname > index.html && exec {app}").wait_for("Serving HTTP")

    def __getitem__(self, name: str) -> LinuxMachine:
        return self.internet.machines[name]

    def follow(self, heading: str) -> None:
        """Run the commands in a section of the guide."""
        commands = documented_commands(heading)
        assert commands
        for line, machine in commands:
            self.type(machine, line)

    def type(self, machine: str, line: str) -> None:
        command = line.split()[1]
        if command == "init":  # the only change to the guide: Pebble stands in for Let's Encrypt
            pebble = self.internet.pebble
            line += f" --acme-directory {pebble.directory} --acme-ca {pebble.ca_file}"
        if "TOKEN" in line:
            self.tokens[machine] = self._token
        stdin = self._token if command == "login" else ""
        job = self[machine].start(line.replace("TOKEN", self._token), stdin)
        if command == "domains":
            self._add_cname(job, domain=line.split()[3])
        if command in _LAST_OUTPUT:
            output = job.wait_for(_LAST_OUTPUT[command].format(app=machine.removesuffix("-1")))
        else:
            output = job.finish()
        if token := TOKEN.search(output):
            self._token = token[0]
        if command in ("init", "join"):
            (record,) = re.findall(r"(\*\.\S+) +(A) +([0-9.]+)", output)
            self.internet.add_record(*record)

    def get(self, hostname: str, gateway: str | None = None) -> str:
        """Fetch a page from the laptop, through one gateway or DNS. Return its text or an error."""
        route = f"--resolve {hostname}:443:{self[gateway].address}" if gateway else ""
        job = self["laptop"].start(
            f'curl -sS --max-time 5 --cacert "$SSL_CERT_FILE" {route} https://{hostname}/'
        )
        job.process.wait()
        return job.output.strip()

    def wait_until_served(self, pages: dict[str, str], gateways: tuple[str | None, ...]) -> None:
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

    def _add_cname(self, job: Job, domain: str) -> None:
        (target,) = re.findall(r"Value +(\S+)", job.wait_for("Value"))
        self.internet.add_record(domain, "CNAME", target)
