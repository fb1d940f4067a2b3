"""A container agent in a thread, whose containers the test chooses."""

import asyncio
import contextlib
import json
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from smartgw.features.hosts.tokens import (
    JOIN_TOKENS_PATH,
)
from smartgw_hosts.containers.agent import ContainerAgent
from smartgw_hosts.containers.model import Container, Inventory, LabelProblem
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.tunnel.agent import Superseded
from smartgw_hosts.tunnel.inventory import container_host_id, container_name
from tests.support.apps.upstreams import Connection, Request, Script, Upstream, per_request
from tests.support.gateways.gateway import Gateway, identity_of, wait_until
from tests.support.processes.servers import WAIT_TIMEOUT


def container(name: str, app: str, upstream: Upstream, **labels: Any) -> Container:
    """Return a container that is served by `upstream`."""
    return Container(name, app, ("127.0.0.1", upstream.port), f"container {name}", **labels)


def join_token(
    gateway: Gateway,
    *,
    apps: Sequence[str],
    hostnames: Sequence[str] = (),
    policy: str | None = None,
) -> str:
    """Create a token like `invite host --kubernetes`, and return what an agent presents."""
    body = {"ephemeral": True, "apps": apps, "hostnames": hostnames, "policy": policy}
    status, response = gateway.internal(f"{JOIN_TOKENS_PATH}?wait=30", "POST", body)
    assert status == 201, response
    return JoinToken.parse(json.loads(response)["join"]).secret


def agent_options(gateway: Gateway, folder: Path, apps: str) -> list[str]:
    """Invite an agent, and return the options with which it joins and keeps its key in `folder`."""
    status, response = gateway.internal(f"{JOIN_TOKENS_PATH}?wait=30", "POST", {"apps": [apps]})
    assert status == 201, response
    return ["--join", json.loads(response)["join"], "--key", str(folder / "agent.seed")]


def listing_engine(**labels: Mapping[str, str]) -> Script:
    """Return a Docker API that lists fixed containers on the host network, given by name."""
    documents: dict[str, object] = {
        "/info": {},
        "/containers/json": [{"Id": name, "Labels": own} for name, own in labels.items()],
    }
    for name, own in labels.items():
        documents[f"/containers/{name}/json"] = {
            "Name": f"/{name}",
            "Created": "2026-01-01T00:00:00Z",
            "Config": {"Labels": own},
            "State": {"Running": True, "Status": "running", "StartedAt": "2026-01-01T00:00:00Z"},
            "HostConfig": {"NetworkMode": "host"},
            "NetworkSettings": {},
        }

    def respond(connection: Connection, request: Request) -> None:
        path = request.raw_target.decode().partition("?")[0]
        if path == "/events":
            connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        elif path in documents:
            connection.reply(json.dumps(documents[path]).encode())
        else:
            connection.reply(b"", "404 Not Found")

    return per_request(respond)


class ScriptedAgent:
    """An agent together with its `Source`. It lists nothing before the first call of `publish`.

    Attributes:
        rejections: the problems that the agent has last reported to the source.
        urls: each app and URL that the agent has reported.
        superseded: set when a newer process of this agent has taken over.
    """

    def __init__(self, agent_id: str, gateways: Sequence[Gateway], **options: Any) -> None:
        self.agent_id = agent_id
        self.rejections: Sequence[LabelProblem] = ()
        self.urls: list[tuple[str, str]] = []
        self.superseded = threading.Event()
        self.loop_errors: list[object] = []
        self._gateways = gateways
        self._leaving = False
        self.agent = ContainerAgent(
            self,
            gateways=[f"http://127.0.0.1:{gateway.port}" for gateway in gateways],
            on_url=lambda app, url: self.urls.append((app, url)),
            host_id=agent_id,
            identity=identity_of(agent_id),
            **options,
        )
        self._running = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._main()))
        self._thread.start()
        assert self._running.wait(WAIT_TIMEOUT)

    async def _main(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(lambda _, context: self.loop_errors.append(context))
        self._task = asyncio.current_task()
        with contextlib.suppress(asyncio.CancelledError):
            async with self.agent:
                try:
                    await self.agent.wait()
                except Superseded:
                    self.superseded.set()
                finally:
                    self._leaving = True

    async def run(self, publish: Callable[[Inventory], None]) -> None:
        self._publish = publish
        self._running.set()
        await asyncio.Event().wait()

    def rejected(self, problems: Sequence[LabelProblem]) -> None:
        self.rejections = problems

    def host_id(self, name: str) -> str:
        """Return the host id of a container."""
        return container_host_id(self.agent_id, container_name(name))

    def publish(self, *containers: Container, problems: Sequence[LabelProblem] = ()) -> None:
        """Replace the agent's containers, and return as soon as the agent knows them."""

        async def apply() -> None:
            self._publish(Inventory(containers, problems))

        asyncio.run_coroutine_threadsafe(apply(), self._loop).result(WAIT_TIMEOUT)

    def serve(self, *containers: Container) -> None:
        """Replace the agent's containers, and wait until all gateways route to them."""
        self.publish(*containers)
        self.wait_healthy(*containers)

    def wait_healthy(self, *containers: Container) -> None:
        """Wait until all gateways route to these containers."""
        host_ids = [self.host_id(item.name) for item in containers]
        for gateway in self._gateways:
            wait_until(lambda at=gateway: all(at.state(name) == "healthy" for name in host_ids))  # type: ignore[misc]
            gateway.wait_for_routing_table(len(containers))

    def stop(self) -> None:
        """Shut down gracefully, as on SIGTERM."""

        def cancel() -> None:
            # Canceling a shutdown in progress would leave its connections open.
            if self._task is not None and not self._leaving:
                self._task.cancel()

        with contextlib.suppress(RuntimeError):  # The loop is already closed.
            self._loop.call_soon_threadsafe(cancel)
        self._thread.join(2 * WAIT_TIMEOUT)
        assert not self._thread.is_alive()


@contextmanager
def scripted_agent(agent_id: str, *gateways: Gateway, **options: Any) -> Iterator[ScriptedAgent]:
    """Run an enrolled agent during the block. `options` are passed to `ContainerAgent`."""
    agent = ScriptedAgent(agent_id, gateways, **options)
    try:
        yield agent
    finally:
        agent.stop()
    assert agent.loop_errors == []
