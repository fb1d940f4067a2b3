"""The installation and the hosts that the lifecycle state machine drives."""

import asyncio
import io
import json
import socket
import ssl
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, redirect_stdout
from dataclasses import replace
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from smartgw.cli.main import main
from smartgw.client.client import ApiResponse, send_api_request
from smartgw_hosts.containers.agent import ContainerAgent
from smartgw_hosts.containers.model import Container, Inventory, LabelProblem
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.tunnel.agent import TunnelAgent, TunnelClient, TunnelOptions
from smartgw_hosts.tunnel.dial import TunnelRefused
from smartgw_hosts.tunnel.handshake import HandshakeReason
from tests.support.apps.upstreams import Upstream, per_request
from tests.support.clients.tls import shared_ca
from tests.support.gateways.gateway import identity_of, operator_token, wait_until
from tests.support.hosts.container_agent import container
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.servers import WAIT_TIMEOUT

_RATE_LIMITS = ("requests", "unknown_hostname_requests", "service_requests")


class Page(NamedTuple):
    """A response. `source` is the tenant whose server answered, or else the gateway's reason."""

    status: int
    source: str


class Site:
    """An installation made by `init`, which all runs of the state machine share."""

    def __init__(self, machine: InstalledMachine, folder: Path) -> None:
        self.folder = folder
        self.numbers = count()
        self.loop = asyncio.new_event_loop()
        self._machine = machine
        self._operator = operator_token(machine.api.gateway)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE

    def call(
        self, method: str, path: str, body: Any = None, token: str | None = None
    ) -> ApiResponse:
        """Call the API with a token, or else as the operator."""
        endpoint = replace(
            self._machine.api.gateway, token=token or self._operator, timeout=WAIT_TIMEOUT
        )
        if method != "GET":
            path += f"{'&' if '?' in path else '?'}wait=30"
        response = send_api_request(endpoint, method, f"/api/v3/{path}", body)
        # Steps may be refused, but a malformed one would silently test nothing.
        assert response.status not in (400, 405, 422, 500), (method, path, response.body)
        return response

    def visit(self, app: str, key: str | None = None) -> Page:
        """Request an app's home page with an API key, or else as a stranger."""
        name = f"{app}.{DOMAIN}"
        headers = {"Accept": "application/json"} | ({"X-Api-Key": key} if key else {})
        address = (self._machine.address, self._machine.ports.https)
        with closing(HTTPConnection(name)) as connection:
            plain = socket.create_connection(address, WAIT_TIMEOUT)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sock = self._tls.wrap_socket(plain, server_hostname=name)
            connection.request("GET", "/", headers=headers)
            response = connection.getresponse()
            text = response.read().decode()
        if text.startswith("{"):
            text = json.loads(text)["error"]["reason"]
        return Page(response.status, text)

    def supply_certificate(self, apps: Sequence[str]) -> None:
        """Cover these apps, so that an exposed one cannot hide behind a missing certificate."""
        names = [f"{app}.{DOMAIN}" for app in apps]
        chain, key = shared_ca().sign(names, time.time())
        body = {
            "hostnames": names,
            "renew": False,
            "certificate": chain.decode(),
            "key": key.decode(),
        }
        assert self.call("PUT", "certificates/apps", body).status < 300

    def back_up(self) -> None:
        self._command("backup", "create")

    def restore(self) -> set[tuple[str, str]]:
        """Go back to the last backup, and return the kind and ID of each listed credential."""
        marker = "tenants/after-backup"
        assert self.call("PUT", f"{marker}?force=true", {"apps": 1}).status < 300
        report = self._command("backup", "restore", "--force")
        assert "after-backup" not in str(self.call("GET", "tenants").body)
        # A write returns once the workers have applied it, and so everything before it.
        assert self.call("PUT", f"{marker}?force=true", {"apps": 1}).status < 300
        assert self.call("DELETE", marker).status < 300
        return {(each["kind"], each["id"]) for each in report["revived"]}

    def _command(self, *args: str) -> Any:
        options = [str(self.folder / "backup"), "--json", f"--dir={self._machine.directory.root}"]
        with redirect_stdout(io.StringIO()) as output:
            assert main([*args, *options]) == 0
        return json.loads(output.getvalue())

    def run(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine on the hosts' event loop, and wait for it."""
        asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(WAIT_TIMEOUT)


def server(text: str) -> Upstream:
    """Start a server that gives every request the same answer."""
    return Upstream(per_request(lambda connection, _: connection.reply(text.encode())))


@contextmanager
def running_site(folder: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        machine = stack.enter_context(InstalledMachine(folder))
        limits = [f"--set=rate_limits.{name}=1000000" for name in _RATE_LIMITS]
        machine.init(*limits, "--set=upstream.restart_timeout=0")
        site = Site(machine, folder)
        thread = threading.Thread(target=site.loop.run_forever)
        thread.start()
        stack.callback(site.loop.close)
        stack.callback(thread.join)
        stack.callback(site.loop.call_soon_threadsafe, site.loop.stop)
        yield site


class Host:
    """A tunnel host for `app`, or a container agent if that is None. It never gives up."""

    def __init__(self, site: Site, token: JoinToken, upstream: Upstream, app: str | None) -> None:
        self.id = f"{token.prefix}host-{next(site.numbers)}"
        self.token = token
        self.app = app
        self.problems: Sequence[LabelProblem] = ()
        self._site = site
        self._upstream = upstream
        self._containers: dict[str, Container] = {}
        self._client = self._new_client()

    def _new_client(self) -> TunnelClient:
        options = TunnelOptions(
            gateways=self.token.urls[:1],
            host_id=self.id,
            identity=identity_of(self.id),
            pin=self.token.pins,
            pin_file=self._site.folder / f"{self.id}.pins",
            token=self.token.secret,
            shutdown_timeout=1,
        )
        if self.app is None:
            return ContainerAgent(self, **options)
        return TunnelAgent(to=("127.0.0.1", self._upstream.port), apps=[self.app], **options)

    @property
    def is_connected(self) -> bool:
        return self._client.tunnels > 0

    def is_admitted(self) -> bool:
        """Return whether the gateway accepts a new handshake, which may enroll the host."""
        try:
            self._site.run(self._new_client().attempt(0))
        except TunnelRefused as refusal:
            return refusal.reason == HandshakeReason.SUPERSEDED_BOOT
        return True

    def start(self) -> None:
        self._site.run(self._client.__aenter__())
        wait_until(lambda: self.is_connected)

    def stop(self) -> None:
        self._site.run(self._client.__aexit__(None, None, None))

    def label(self, app: str) -> None:
        """Start a container with the label `smartgw.app`."""
        self._containers[app] = container(app, app, self._upstream)
        inventory = Inventory(tuple(self._containers.values()), ())
        self._site.loop.call_soon_threadsafe(self._publish, inventory)

    # ---- the agent's `Source` ----

    async def run(self, publish: Callable[[Inventory], None]) -> None:
        self._publish = publish
        publish(Inventory((), ()))
        await asyncio.Event().wait()

    def rejected(self, problems: Sequence[LabelProblem]) -> None:
        self.problems = problems
