"""Keeps one poll for containers open with each agent.

The control plane chooses the tunnel and writes the poll, and the process that has the tunnel sends
it. An inventory therefore crosses the network and is parsed once per gateway, not once per worker.
"""

import asyncio
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Set
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.hosts.containers import AgentContainers
from smartgw.features.hosts.dialed import TunneledHosts, TunnelId
from smartgw.routing.tunnels import PollCommand, PollResult
from smartgw_hosts.tunnel.inventory import (
    MAX_PROBLEMS,
    MAX_URLS,
    ContainerProblem,
    Poll,
    encode_poll,
    read_inventory,
)

_MIN_PAUSE_SECONDS: Final = 0.02
_PAUSE_FACTOR: Final = 4
"""The pause after an inventory as a multiple of its processing time, which bounds an agent's share
of the CPU. A tenant's agents have one share between them. Changes during the pause arrive
together.
"""
_RETRY_SECONDS: Final = 0.5
"""The pause after a response that had no valid inventory."""
_MAX_BYTES_PER_ROUND: Final = 1 << 20
"""Limits the polls that `poll_all` sends at once, so that they fit into the workers' channels."""
_MAX_SIGNAL_BYTES: Final = 48_000
"""The share of a poll for the idle apps, and for the wanted ones. The rest get their turn later."""


def _first_apps(apps: Set[str]) -> frozenset[str]:
    names = sorted(apps)
    sizes = list(accumulate(len(name.encode()) + len('"",') for name in names))
    return frozenset(names[: bisect_right(sizes, _MAX_SIGNAL_BYTES)])


@dataclass(slots=True)
class _Polling:
    """The polls of one agent.

    Attributes:
        ready: the tunnels that can carry a poll, in order of preference.
        tunnel, sent: the open poll, if there is one.
        pause: the timer that ends the pause before the next poll.
        urls: the URLs of the apps that the last inventory has added.
    """

    ready: list[TunnelId] = field(default_factory=list)
    tunnel: TunnelId | None = None
    sent: Poll | None = None
    pause: asyncio.TimerHandle | None = None
    urls: dict[str, str] = field(default_factory=dict)


class InventoryPoller:
    """Fetches the agents' inventories into `hosts`.

    Args:
        send: passes a poll to the data planes.
        app_url: returns the URL at which an agent serves an app, or "" if it has no public URL.
    """

    def __init__(
        self,
        hosts: TunneledHosts,
        send: Callable[[PollCommand], None],
        app_url: Callable[[str, str], str],
    ) -> None:
        self._app_url = app_url
        self._hosts = hosts
        self._send = send
        self._agents: dict[str, _Polling] = {}
        self._paused_until: dict[str, float] = {}  # by tenant
        self._idle: frozenset[str] = frozenset()
        self._wanted: frozenset[str] = frozenset()

    def signal(self, *, idle: Set[str], wanted: Set[str]) -> None:
        """Tell the agents which of their apps to stop, and which to start."""
        self._idle = frozenset(idle)
        self._wanted = frozenset(wanted)
        self.poll_all()

    def stop(self) -> None:
        """Cancel the polls that are waiting for the end of a pause."""
        for polling in self._agents.values():
            if polling.pause is not None:
                polling.pause.cancel()

    @contextmanager
    def processing(self, result: PollResult) -> Iterator[None]:
        """Apply the result of a poll, and poll again after the block has published the changes."""
        started = time.monotonic()
        agent_id, tunnel = result.host_id, (result.replica_id, result.number)
        agent = self._hosts.agents.get(agent_id)
        if agent is None or not self._is_current(agent_id, tunnel):
            yield
            return
        polling = self._agents.setdefault(agent_id, _Polling())
        was_polled = tunnel == polling.tunnel
        if was_polled:
            polling.tunnel = None
        polling.ready = [other for other in polling.ready if other != tunnel]
        if result.usable:
            polling.ready.append(tunnel)
        tenant = self._hosts.tenant_of(agent_id)
        applied = result.body is not None and self._apply(agent_id, agent, result.body)
        yield
        if applied:
            self._pause(agent_id, _MIN_PAUSE_SECONDS + self._charge(tenant, started))
        elif was_polled and result.usable:
            self._pause(agent_id, _RETRY_SECONDS + self._charge(tenant, started))
        self.poll(agent_id)

    def poll_all(self) -> None:
        """Replace the polls whose tunnel is gone or whose content has changed."""
        sent_bytes = 0
        for agent_id in list(self._agents):
            if sent_bytes < _MAX_BYTES_PER_ROUND:
                sent_bytes += self.poll(agent_id)

    def poll(self, agent_id: str) -> int:
        """Send an agent a poll unless an equal one is open. Return the number of bytes sent."""
        polling, agent = self._agents.get(agent_id), self._hosts.agents.get(agent_id)
        if polling is None or polling.pause is not None:
            return 0
        polling.ready = [tunnel for tunnel in polling.ready if self._is_current(agent_id, tunnel)]
        if agent is None or not polling.ready:
            del self._agents[agent_id]
            return 0
        # Versions start over in each process of the agent.
        is_known = agent.boot == self._hosts.boots[agent_id]
        poll = Poll(
            version=agent.inventory.version if is_known else 0,
            rejected=agent.rejected[:MAX_PROBLEMS] if is_known or agent.error else (),
            urls=polling.urls,
            idle=_first_apps(self._idle & agent.apps),
            wanted=_first_apps(self._wanted & agent.apps),
        )
        tunnel = polling.tunnel
        if tunnel is None or tunnel not in polling.ready:
            tunnel = polling.ready[0]
        elif poll == polling.sent:
            return 0
        polling.tunnel = tunnel
        polling.sent = poll
        body = encode_poll(poll)
        self._send(PollCommand(*tunnel, body))
        return len(body)

    def _is_current(self, agent_id: str, tunnel_id: TunnelId) -> bool:
        """Return whether a tunnel is open and belongs to the agent's current process."""
        tunnel = self._hosts.tunnels(agent_id).get(tunnel_id)
        return tunnel is not None and tunnel.boot == self._hosts.boots[agent_id]

    def _apply(self, agent_id: str, agent: AgentContainers, body: bytes) -> bool:
        """Apply an inventory. Return False and keep the previous inventory if it is invalid."""
        try:
            inventory, invalid = read_inventory(body)
        except ValueError as error:
            message = f"its list of containers is invalid, so the last valid list applies: {error}"
            agent.error = ContainerProblem(f"agent {agent_id}", message)
            return False
        boot = self._hosts.boots[agent_id]
        known_apps = agent.apps if agent.boot == boot else frozenset()
        agent.set_inventory(boot, inventory, invalid)
        self._hosts.update_containers(agent_id, time.monotonic())
        new_apps = sorted(agent.apps - known_apps)[:MAX_URLS]
        self._agents[agent_id].urls = {
            app: url for app in new_apps if (url := self._app_url(agent_id, app))
        }
        return True

    def _charge(self, tenant: str, started: float) -> float:
        """Return the seconds to pause for the work since `started` and the tenant's other work."""
        now = time.monotonic()
        self._paused_until = {name: at for name, at in self._paused_until.items() if at > now}
        until = self._paused_until.get(tenant, now) + _PAUSE_FACTOR * (now - started)
        if tenant != DEFAULT_TENANT:
            self._paused_until[tenant] = until
        return until - now

    def _pause(self, agent_id: str, seconds: float) -> None:
        polling = self._agents[agent_id]
        if polling.pause is None:
            polling.pause = asyncio.get_running_loop().call_later(seconds, self._resume, agent_id)

    def _resume(self, agent_id: str) -> None:
        self._agents[agent_id].pause = None
        self.poll(agent_id)
