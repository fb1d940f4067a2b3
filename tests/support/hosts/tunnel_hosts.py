"""Tunnel hosts for a test cluster, run either in a thread or as a command."""

import asyncio
import contextlib
import io
import json
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from smartgw.cli.main import main
from smartgw_hosts import keyfile
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.tunnel.agent import TunnelAgent
from tests.support.apps.upstreams import Script, Upstream, serve
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Config,
    Gateway,
    Host,
    identity_of,
    seed_file,
    wait_until,
)
from tests.support.paths import REPO
from tests.support.processes.servers import WAIT_TIMEOUT, Server, free_port


def tls_tunnel_settings(folder: Path, address: str = "127.0.0.1") -> tuple[Config, str, str]:
    """Return the gateway settings for tunnels over TLS, the tunnel URL, and the key to pin."""
    seed, port = folder / "cluster.seed", free_port()
    pin = keyfile.generate(seed).public_key.text
    changes = {
        "listen": {"peers": f"{address}:{port}"},
        "identity": {"seed_file": str(seed)},
        "tunnels": {"server_names": [address]},
    }
    return changes, f"https://{address}:{port}", pin


def node_example() -> str:
    """Return the JavaScript host example from the documentation."""
    page = (REPO / "docs/internals/tunnel-protocol.md").read_text()
    example = re.search(r"```js\n(.*?)```", page, re.DOTALL)
    assert example is not None
    return example[1]


def count_tunnels(gateway: Gateway, host_id: str, moment: float) -> tuple[int, int]:
    """Count a host's tunnels opened before and after a monotonic time."""
    elapsed = time.monotonic() - moment
    ages = [tunnel["seconds"] for tunnel in gateway.host_record(host_id).get("tunnels", ())]
    before = sum(age >= elapsed for age in ages)
    return before, len(ages) - before


class TunnelHostProcess(Server):
    """Runs `smartgw host --tunnel`. `options` follow the command, and `before` precedes it.

    With the `key` of another process, this is a restart on the same machine instead of a copy.
    """

    def __init__(
        self,
        cluster: Cluster,
        app: str,
        host_id: str,
        to_port: int,
        url: str,
        *options: str,
        before: Sequence[str] = (),
        key: Path | None = None,
    ) -> None:
        super().__init__()
        self.cluster = cluster
        self.host_id = host_id
        self.hostname = f"{app}.{BASE_DOMAIN}"
        self.key = key or seed_file(self.folder / "host.seed", host_id)
        self._command = [
            *(*before, sys.executable, "-m", "smartgw", "host", f"http://127.0.0.1:{to_port}"),
            *("--tunnel", url, "--app", app, "--id", host_id, "--key", str(self.key), *options),
        ]

    def command(self) -> list[str]:
        return self._command

    def ready(self) -> bool:
        if "a gateway has accepted this host's tunnel" not in self.log():
            return False
        gateways = self.cluster.gateways
        if not all(gateway.has_tunnels_from(self.host_id) for gateway in gateways):
            return False
        for gateway in gateways:
            gateway.wait_for_routing_table()
        return True


class TunneledHost:
    """A tunnel host that runs in its own thread until `stop` shuts it down gracefully."""

    def __init__(
        self,
        cluster: Cluster,
        app: str,
        host_id: str,
        script: Script,
        urls: Sequence[str],
        **options: Any,
    ) -> None:
        """`options` are passed to the agent."""
        self.app = app
        self.host_id = host_id
        self.hostname = f"{app}.{BASE_DOMAIN}"
        self.token_id = ""
        """Set by `invited_host`."""
        self.upstream = Upstream(script)
        self.loop_errors: list[object] = []
        self._urls = urls
        self._options = options
        self._started = threading.Event()
        self._stop_requested = asyncio.Event()
        self._thread = threading.Thread(target=lambda: uvloop.run(self._run()))
        self._thread.start()
        assert self._started.wait(WAIT_TIMEOUT)

    async def _run(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(lambda _, context: self.loop_errors.append(context))
        agent = TunnelAgent(
            gateways=self._urls,
            to=("127.0.0.1", self.upstream.port),
            host_id=self.host_id,
            identity=identity_of(self.host_id),
            **{"apps": [self.app], **self._options},
        )
        self._agent = agent
        self.windows = agent.windows
        async with agent:
            self._started.set()
            await self._stop_requested.wait()

    def has_stopped_dialing(self) -> bool:
        """Return whether the host knows its gateways, and has no dial in progress or scheduled."""

        async def check() -> bool:
            agent = self._agent
            is_dialing = agent._tasks.running("tunnel dial")
            return bool(agent._listed_tunnels) and not is_dialing and agent._plan.pause(0) is None

        return asyncio.run_coroutine_threadsafe(check(), self._loop).result(WAIT_TIMEOUT)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Block the host's event loop during the block, so that it responds to nothing."""
        thawed = threading.Event()
        self._loop.call_soon_threadsafe(thawed.wait)
        try:
            yield
        finally:
            thawed.set()

    def stop(self) -> None:
        """Disconnect from the gateways and wait for all requests to finish."""
        with contextlib.suppress(RuntimeError):  # The loop is already closed.
            self._loop.call_soon_threadsafe(self._stop_requested.set)
        self._thread.join(2 * WAIT_TIMEOUT)
        assert not self._thread.is_alive()
        self.upstream.close()


AnyHost = Host | TunneledHost
MakeAnyHost = Callable[..., AnyHost]
"""Takes an optional script, and an app or several."""
StartAnyHost = Callable[..., AnyHost]
"""Takes a gateway, and then the arguments of `MakeAnyHost`."""


def invited_host(
    gateway: Gateway, script: Script = serve, app: str | Sequence[str] = ""
) -> TunneledHost:
    """Start a host with a token from `smartgw invite host`, and wait until it is healthy."""
    apps = [app or gateway.cluster.new_app()] if isinstance(app, str) else list(app)
    options = [f"--app={name}" for name in apps]
    endpoint = f"127.0.0.1:{gateway.internal_port}"
    with contextlib.redirect_stdout(io.StringIO()) as output:
        assert main(["invite", "host", *options, "--json", "--endpoint", endpoint]) == 0
    token = JoinToken.parse(json.loads(output.getvalue())["join"])
    host_id = f"host-{token.token_id}"
    host = TunneledHost(
        gateway.cluster,
        apps[0],
        host_id,
        script,
        token.urls,
        apps=apps,
        token=token.secret,
        pin=token.pins,
        pin_file=gateway.folder / f"{host_id}.pins",
    )
    host.token_id = token.token_id
    try:
        wait_until(lambda: gateway.has_tunnels_from(host_id), description=gateway.log)
    except BaseException:
        host.stop()
        raise
    gateway.wait_for_routing_table()
    return host


def revoke(gateway: Gateway, host: AnyHost) -> None:
    """Revoke a host the way `smartgw hosts revoke` does, whether it was enrolled or invited."""
    if isinstance(host, TunneledHost) and host.token_id:
        path = f"/api/v3/join-tokens/{host.token_id}/hosts/{host.host_id}"
        status, body = gateway.internal(path, "DELETE")
        assert status < 300, body
    else:
        gateway.cluster.unenroll(host.host_id)


@contextmanager
def tunneled_host(
    cluster: Cluster,
    *gateways: Gateway,
    script: Script = serve,
    app: str = "",
    host_id: str = "",
    **options: Any,
) -> Iterator[TunneledHost]:
    """Run a host during the block, after waiting until all these gateways have its tunnels."""
    urls = [f"http://127.0.0.1:{gateway.port}" for gateway in gateways]
    name = host_id or cluster.new_host_id()
    host = TunneledHost(cluster, app or cluster.new_app(), name, script, urls, **options)
    try:
        for gateway in gateways:
            wait_until(partial(gateway.has_tunnels_from, name))
            gateway.wait_for_routing_table()
        yield host
    finally:
        host.stop()
    assert host.loop_errors == []
