"""Real frameworks, set up as in docs/apps/frameworks.md, see the client's address and URL.

Each app has two hosts behind sidecars. Clients reach it through a cluster that does not own it,
behind an nginx that terminates TLS on its own port. The tests download the frameworks.
"""

import shlex
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from smartgw_certs.local import new_local_ca
from smartgw_hosts.deploy.app_check import check_app
from smartgw_hosts.sidecar.options import read_app_address
from smartgw_hosts.sidecar.provider import Provider
from tests.support.api.api_keys import register
from tests.support.apps.framework_apps import APPS, CLIENT, FOLDER, AppEndpoint
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import BROWSER_DOMAIN, Sidecar
from tests.support.processes.servers import find_binary
from tests.support.processes.third_party import (
    CommandServer,
    install,
    npm_install,
)
from tests.support.services.relays import Relay

pytestmark = [pytest.mark.external, pytest.mark.needs("nginx", "node", "npm", "git")]

BALANCER = "127.0.0.2"
"""The source address of nginx, which distinguishes it from other clients."""


class Balancer(CommandServer):
    """Runs the documented nginx configuration in front of a gateway."""

    def __init__(self, folder: Path, gateway_port: int) -> None:
        config = folder / "nginx.conf"
        super().__init__([find_binary("nginx"), "-c", str(config), "-e", "stderr"])
        ca = new_local_ca("balancer", BROWSER_DOMAIN, time.time())
        chain, key = ca.sign([f"*.{BROWSER_DOMAIN}"], time.time())
        (folder / "smart-app.pem").write_bytes(chain)
        (folder / "smart-app.key").write_bytes(key)
        self.ca_file = folder / "ca.pem"
        self.ca_file.write_bytes(ca.root)

        text = (FOLDER / "nginx.conf").read_text()
        for placeholder, real in {
            "listen 443": f"listen 127.0.0.1:{self.port}",
            "smart-app.example": BROWSER_DOMAIN,
            "/etc/nginx": str(folder),
            "10.0.0.2:8080": f"127.0.0.1:{gateway_port}",
        }.items():
            assert placeholder in text
            text = text.replace(placeholder, real)
        for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"):
            text += f"{kind}_temp_path {folder}/{kind};\n"
        config.write_text(
            f"daemon off; master_process off; error_log stderr; pid {folder}/pid; events {{}}\n"
            f"http {{ access_log off; proxy_bind {BALANCER};\n{text}}}\n"
        )


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the example apps, with their dependencies."""
    folder = tmp_path_factory.mktemp("apps")
    shutil.copytree(FOLDER, folder, dirs_exist_ok=True)
    install(folder, *(FOLDER / "requirements.txt").read_text().split())
    npm_install(folder)
    return folder


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    folder = tmp_path_factory.mktemp("clusters")
    settings = {"proxy": {"trusted_proxies": [f"{BALANCER}/32"]}}
    with Federation(folder, ("entry", "owner"), settings=settings) as running:
        yield running


def app_server(name: str, sources: Path, files: Path) -> CommandServer:
    """Return a server that runs an app's documented command on a free port."""
    program, *arguments = shlex.split(APPS[name].command.replace("3000", "{port}"))
    if (sources / "bin" / program).exists():
        program = str(sources / "bin" / program)
    variables = [
        "PORT={port}",
        f"PYTHONPATH={sources}",
        f"FILES={files}",
        f"REPOSITORIES={files}/repositories",
    ]
    return CommandServer(["env", f"--chdir={sources}", *variables, program, *arguments])


def create_repository(path: Path) -> None:
    subprocess.run(["git", "init", "-q", "--bare", "-b", "main", path], check=True)
    subprocess.run(["git", "-C", path, "config", "core.logAllRefUpdates", "true"], check=True)


@pytest.mark.parametrize("name", APPS)
async def test_the_app_sees_its_real_client(
    federation: Federation, sources: Path, tmp_path: Path, name: str
) -> None:
    app, cluster = federation.app("owner"), federation.clusters["owner"]
    if APPS[name].sticky:
        register(federation.gateways["owner"], app, sticky="cookie")
    if name == "git":
        create_repository(tmp_path / "repositories/project.git")
    with ExitStack() as stack:
        for _ in range(2):
            server = stack.enter_context(app_server(name, sources, tmp_path))
            stack.callback(server.terminate)  # lets Gunicorn stop its worker
            stack.enter_context(
                Sidecar(cluster, cluster.new_host_id(), [app], server.port, raw=False)
            )
        balancer = stack.enter_context(Balancer(tmp_path, federation.gateways["entry"].port))
        stack.enter_context(Relay(balancer.port, CLIENT))
        url = f"https://{app}.{BROWSER_DOMAIN}:{balancer.port}"
        await APPS[name].visit(AppEndpoint(url, balancer.ca_file, tmp_path, sources))


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1"])
async def test_the_health_check_reaches_djangos_view(
    sources: Path, tmp_path: Path, host: str
) -> None:
    with ExitStack() as stack:
        server = stack.enter_context(app_server("django", sources, tmp_path))
        stack.callback(server.terminate)
        address = read_app_address(f"http://{host}:{server.port}")
        provider = Provider(address, check="/healthz", check_timeout=60)
        healthy = await check_app(provider, http2=False)
        assert (healthy.fix, healthy.warning) == ("", "")
        (tmp_path / "broken").touch()
        assert "status 500" in (await check_app(provider, http2=False)).text
