"""A default installation on a simulated internet, with tunneled hosts and a visitor."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from smartgw.client.client import ApiClient, ApiEndpoint, ApiResponse, Body
from tests.support.apps import echo_backend
from tests.support.certs.frontend import CaFrontend
from tests.support.guides.reader import TOKEN
from tests.support.machines.internet import (
    Internet,
    LinuxMachine,
    can_create_namespaces,
    run_internet,
)

BASE_DOMAIN = "apps.example.com"
APP_PORT = 3000


@dataclass(frozen=True)
class Visit:
    """What a visitor saw. Each field is `ok`, or the error that curl printed."""

    read: str
    write: str

    @property
    def works(self) -> bool:
        return self.read == self.write == "ok"


class Platform:
    """An installation whose first gateway is `gw-1`, in the cluster `main`.

    Attributes:
        gateway: The first gateway, to which `*.BASE_DOMAIN` points.
        token: An operator's API token.
    """

    def __init__(self, internet: Internet, ca: CaFrontend) -> None:
        self.ca = ca
        self.internet = internet
        self.gateway = internet.add_machine("gw-1")
        self.visitor = internet.add_machine("visitor")
        self._host_tokens: dict[str, str] = {}
        internet.add_record(f"*.{BASE_DOMAIN}", "A", self.gateway.address)
        self.gateway.start(
            f"exec smartgw init --domain {BASE_DOMAIN} --workers 1"
            f" --acme-directory {ca.directory} --acme-ca {internet.pebble.ca_file}"
        ).wait_for("smartgw invite gateway")
        self.token = self.create_token("smartgw tokens create operator")

    def create_token(self, command: str) -> str:
        """Run a command on the first gateway, and return the token that it prints."""
        output = self.gateway.run(command)
        match = TOKEN.search(output)
        assert match is not None, output
        return match[0]

    def add_gateway(self, name: str, cluster: str = "main") -> LinuxMachine:
        """Add a gateway, without a DNS record."""
        machine = self.internet.add_machine(name)
        token = self.create_token("smartgw invite gateway")
        job = machine.start(f"exec smartgw join {token} --cluster {cluster} --pin --workers 1")
        job.wait_for(f"*.{BASE_DOMAIN}.")
        return machine

    def add_host(self, name: str, *apps: str, cluster: str = "main") -> LinuxMachine:
        """Add a machine behind NAT that serves existing apps through a tunnel."""
        machine = self.internet.add_machine(name, behind_nat=True)
        options = " ".join(f"--app {app}" for app in apps)
        invite = f"smartgw invite host {options} --cluster {cluster}"
        self._host_tokens[name] = self.create_token(invite)
        self.start_app(machine)
        self.start_host(machine)
        return machine

    def start_app(self, machine: LinuxMachine) -> None:
        """Start a host machine's app, whose process ID is then in `~/app.pid`."""
        command = f"python -I -u {echo_backend.__file__} 127.0.0.1 {APP_PORT}"
        machine.start(f"echo $$ > app.pid && exec {command}").wait_for("listening")

    def start_host(self, machine: LinuxMachine) -> None:
        """Start `smartgw host`, whose process ID is then in `~/host.pid`."""
        token = self._host_tokens[machine.name]
        command = f"smartgw host http://127.0.0.1:{APP_PORT} --join {token}"
        machine.start(f"echo $$ > host.pid && exec {command}")

    def request(
        self, method: str, path: str, body: Body = None, *, gateway: str = "gw-1", token: str = ""
    ) -> ApiResponse:
        """Call a path below `/api/v3` on a gateway, by default as the operator."""
        client = ApiClient(ApiEndpoint("127.0.0.1:9080", token or self.token, timeout=90))
        with self.internet.machines[gateway].network.inside():
            return client.request(method, f"/api/v3{path}", body)

    def call(
        self, method: str, path: str, body: Body = None, *, gateway: str = "gw-1", token: str = ""
    ) -> Any:
        """Like `request`, but return the body of a response that must be successful."""
        response = self.request(method, path, body, gateway=gateway, token=token)
        assert response.status < 300, f"{method} {path}: {response.status} {response.error}"
        return response.body

    def visit(self, hostname: str, curl_options: str = "") -> Visit:
        """Read and write over HTTPS. curl resolves, verifies and follows redirects by itself."""
        curl = (
            "curl --silent --show-error --fail --location --max-redirs 5 --max-time 8"
            f" --cacert {self.internet.trust} {curl_options} https://{hostname}/visit"
        )
        jobs = [self.visitor.start(f"{curl} {data} || true") for data in ("", "--data order")]
        read, write = (_outcome(job.finish()) for job in jobs)
        return Visit(read, write)


def _outcome(output: str) -> str:
    """Return `ok` if the app wrote this output, and otherwise the beginning of the output."""
    is_from_app = output.startswith("{") and json.loads(output).get("target") == "/visit"
    return "ok" if is_from_app else output.partition("\n")[0][:200]


@contextmanager
def run_platform(folder: Path, zones: Sequence[str] = ("example.org",)) -> Iterator[Platform]:
    """Run a platform whose customers have these DNS zones. Skips the test without root."""
    if not can_create_namespaces():
        pytest.skip("creating network namespaces requires root")
    with run_internet(folder, ["example.com", *zones]) as internet:
        with internet.services.inside():
            ca = CaFrontend(internet.pebble).start()
        try:
            yield Platform(internet, ca)
        finally:
            ca.stop()
