"""The command of an invitation, at a gateway whose API hostname has a trusted certificate."""

import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from smartgw_hosts.joining.token import JoinToken
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import open_url
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.servers import WAIT_TIMEOUT, free_port
from tests.support.release.installer_bundle import WHEEL_MIB, bundle_environment

pytestmark = pytest.mark.needs("curl", "openssl")


@dataclass(frozen=True)
class Site:
    machine: InstalledMachine
    folder: Path

    def invite(self, arguments: str) -> str:
        return self.machine.run("invite", *arguments.split())[1].strip()

    def paste(self, line: str, *, trusts: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a line on a machine that resolves every name to the gateway."""
        options = [f"--connect-to ::{self.machine.address}:"]
        if trusts:
            options.append(f"cacert {self.folder / 'cert.pem'}")
        (self.folder / ".curlrc").write_text("\n".join(options) + "\n")
        return subprocess.run(
            ["sh", "-c", line],
            env={"PATH": os.environ["PATH"], "CURL_HOME": str(self.folder)},
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("bundle")
    certificate, key = folder / "cert.pem", folder / "key.pem"
    request = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test "
        f"-addext subjectAltName=DNS:api.{DOMAIN} -out {certificate} -keyout {key}"
    )
    subprocess.run(request.split(), check=True)
    env = bundle_environment(folder) | {"SSL_CERT_FILE": str(certificate)}
    with InstalledMachine(tmp_path_factory.mktemp("m"), env=env) as machine:
        machine.init(f"--acme-directory=https://127.0.0.1:{free_port()}/unreachable")
        site = Site(machine, folder)
        code, _, errors = machine.run(
            "certs",
            "upload",
            f"api.{DOMAIN}",
            f"--certificate={certificate}",
            f"--key={key}",
        )
        assert code == 0, errors
        wait_until(lambda: "/install)" in machine.api.get("/api/v3/installer")["installer"])
        yield site


@pytest.mark.parametrize(
    ("invitation", "arguments"),
    [
        ("gateway", "join smartgw-gateway:"),
        ("host --app shop", "host --join smartgw-join:"),
        ("host --app shop --docker", "host docker --join smartgw-join:"),
    ],
)
def test_the_line_is_short_and_runs(site: Site, invitation: str, arguments: str) -> None:
    line = site.invite(invitation)
    assert len(line) <= 300
    result = site.paste(f"env {line} --install 3000")  # like sudo, env takes a single command
    assert result.stdout.startswith(f"{WHEEL_MIB} {arguments}"), result.stderr
    assert result.stdout.endswith(" --install 3000\n")


@pytest.mark.needs("chromium")
async def test_the_lines_of_the_connect_page_run(site: Site, chromium: Chromium) -> None:
    site.machine.api.put("/api/v3/apps/blog", {})
    link = next(word for word in site.machine.run("dashboard", "--write")[1].split() if "#" in word)
    async with open_url(chromium, link) as dashboard:
        await dashboard.go("apps/blog/connect")
        await dashboard.click("Create join command")
        await dashboard.fill("Address of your app", " 3000 ")
        for system, trusts in (("Linux or macOS", True), ("Without DNS", False)):
            await dashboard.click(system)
            result = site.paste(await dashboard.text(".join-command code"), trusts=trusts)
            assert result.stdout.startswith(f"{WHEEL_MIB} host --join smartgw-join:"), result.stderr
            assert result.stdout.endswith(" http://localhost:3000\n")


def test_the_short_token_pins_the_cluster(site: Site) -> None:
    assert JoinToken.parse(site.invite("host --app shop")).pins


def test_another_server_is_refused(site: Site) -> None:
    result = site.paste(site.invite("host --app shop"), trusts=False)
    assert result.returncode != 0
    assert not result.stdout
    assert "certificate" in result.stderr


@pytest.mark.parametrize(
    "invitation", ["host --app shop --checksum", "upgrade", "upgrade --gateway"]
)
def test_the_checksum_form_is_still_available(site: Site, invitation: str) -> None:
    line = site.invite(invitation)
    assert f'urls="https://{site.machine.address}' in line
    assert site.paste(line, trusts=False).stdout.startswith(f"{WHEEL_MIB} ")
