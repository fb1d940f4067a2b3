"""Two gateways whose clocks a test moves together, with apps behind password policies."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path

from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.apps.upstreams import Script, Upstream, serve
from tests.support.clients.tls import write_certificate
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Config
from tests.support.gateways.stepped_gateway import SteppedGateway
from tests.support.processes.servers import Nats, free_port

API_HOSTNAME = f"api.{BASE_DOMAIN}"
API = f"https://{API_HOSTNAME}"
PASSWORD = "correct horse"
USERS = dict.fromkeys(("anna", "bo"), hash_password(PASSWORD.encode(), b"a" * 16))
"""Every policy has the same hashes, so that only the policy tells their sessions apart."""
HOUR = 3_600
DAY = 24 * HOUR


class PrivateSite:
    """The apps are URL upstreams, because a host's signed messages would need the clock too."""

    def __init__(self, cluster: Cluster, folder: Path, stack: ExitStack, changes: Config) -> None:
        self.cluster = cluster
        self._stack = stack
        self._numbers = count()
        self._offset = 0
        self.https_ports = free_port(), free_port()
        self.pool_port = free_port()
        self.gateways: list[SteppedGateway] = []
        certificate = write_certificate(folder)
        for port in self.https_ports:
            pool = f"127.0.0.{len(self.gateways) + 1}:{self.pool_port}-{self.pool_port}"
            settings = {
                "hostnames": [API_HOSTNAME],
                "listen": {"https": [f"127.0.0.1:{port}"], "pool": pool},
                "certs": {"files": [certificate], "redirect": False},
                "proxy": {"trusted_proxies": ["127.0.0.1/32"]},
                **changes,
            }
            self.gateways.append(SteppedGateway(cluster, settings))
            self.gateways[-1].step(0)
            cluster.start(self.gateways[-1])

    def advance(self, seconds: int) -> None:
        """Move the clocks of both gateways."""
        self._offset += seconds
        for gateway in self.gateways:
            gateway.step(self._offset)

    def reset_clocks(self) -> None:
        """Go back to the real time."""
        self.advance(-self._offset)

    def put(self, path: str, body: object, query: str = "") -> None:
        """Store a record, and wait until both gateways have applied it."""
        target = f"/api/v3/{path}?wait=30&force=true{query}"
        status, response = self.gateways[0].internal(target, "PUT", body)
        assert status < 300, json.loads(response)

    def policy(self, name: str = "", tenant: str = "default", **settings: object) -> str:
        """Create or replace a policy, and return its name."""
        name = name or f"policy-{next(self._numbers)}"
        plugins = [{"sign_in": {"users": USERS, **settings}}]
        self.put(f"policies/{name}", {"plugins": plugins}, f"&tenant={tenant}")
        return name

    def app(
        self,
        policy: str | None,
        script: Script = serve,
        *,
        tenant: str = "default",
        name: str = "app",
    ) -> str:
        """Create an app, and return its URL."""
        app_id = f"{name}-{next(self._numbers)}"
        server = self._stack.enter_context(closing(Upstream(script)))
        self.put(f"apps/{app_id}", {"policy": policy, "tenant": tenant})
        upstreams = {"server": {"urls": [server.address]}}
        routes = [{"name": "all", "to": "server"}]
        self.put(f"apps/{app_id}/rules", {"routes": routes, "upstreams": upstreams})
        return f"https://{app_id}.{BASE_DOMAIN}/"

    def browser_flags(self) -> tuple[str, ...]:
        """Return Chromium flags that send the form to one gateway, and the apps to the other."""
        api, apps = self.https_ports
        rules = f"MAP {API_HOSTNAME} 127.0.0.1:{api}, MAP *.{BASE_DOMAIN} 127.0.0.1:{apps}"
        return "--ignore-certificate-errors", "--no-proxy-server", f"--host-resolver-rules={rules}"


@contextmanager
def run_private_site(folder: Path, changes: Config | None = None) -> Iterator[PrivateSite]:
    """Run the gateways with their own NATS server."""
    with ExitStack() as stack:
        nats = Nats(jetstream=True).start()
        stack.callback(nats.stop)
        cluster = Cluster("c1", nats)
        stack.callback(cluster.stop)
        yield PrivateSite(cluster, folder, stack, changes or {})
