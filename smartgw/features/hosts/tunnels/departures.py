"""Finds the hosts of an ephemeral token that are gone, so that new hosts can replace them."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from smartgw.control.api.operations import Reply
from smartgw.control.api.relay import ReadCall, gateway_query
from smartgw.control.context import Context
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.hosts.tunnels.enrollments import JoinTokens
from smartgw.proxy.worker.topics import HOST_REQUESTS
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.tunnel.handshake import HandshakeReason, HandshakeRefused

CONNECTIONS_QUERY: Final = gateway_query("list_token_connections", "token_id")
_FIRST_CONTACT_SECONDS: Final = 15.0
"""How long a host that has just joined may take to open a tunnel or to announce itself."""
_FINISH_SECONDS: Final = 60.0
"""How long after its last message a direct host's requests keep it from being replaced."""


class Departures:
    """Combines what the gateways of this cluster know about the hosts of a token.

    Args:
        has_all_hosts: returns whether the gateway is serving, and waits for no host to reconnect.
    """

    def __init__(
        self,
        context: Context,
        pool: Pool,
        hosts: TunneledHosts,
        tokens: JoinTokens,
        has_all_hosts: Callable[[], bool],
    ) -> None:
        self._context = context
        self._pool = pool
        self._hosts = hosts
        self._tokens = tokens
        self._has_all_hosts = has_all_hosts

    async def find(self, token: EnrollmentToken) -> frozenset[tuple[str, PublicKey]]:
        """Return the entries of `token.hosts` that no running gateway is connected to.

        Raises:
            HandshakeRefused: this gateway is starting or stopping, or another did not respond.
        """
        if not self._has_all_hosts():
            raise HandshakeRefused(HandshakeReason.NOT_READY, "the gateway is starting or stopping")
        views = await self._query_siblings(token)
        views.append(await self._connections(token))
        has_recent_join = time.time() < (token.last_used or 0.0) + _FIRST_CONTACT_SECONDS
        departed = set()
        for host_id, key in token.hosts:
            name = _name(host_id, key)
            connected = [view[name] for view in views if name in view]
            may_be_starting = has_recent_join and not connected
            if not any(connected) and not may_be_starting:
                departed.add((host_id, key))
        return frozenset(departed)

    async def respond(self, call: ReadCall) -> Reply:
        """Respond to another gateway's `CONNECTIONS_QUERY`."""
        token = self._tokens.by_id.get(call.path["token_id"])
        return Reply({} if token is None else await self._connections(token))

    async def _query_siblings(self, token: EnrollmentToken) -> list[dict[str, bool]]:
        # Silent gateways are left out, because a lost gateway must not keep hosts from restarting.
        relay = self._context.api.relay
        siblings = relay.running_gateways(token.cluster)
        path = {"token_id": token.token_id}
        answers = await relay.query_all(CONNECTIONS_QUERY, path, among=siblings)
        views = [dict(answer) for answer in answers.values() if answer is not None]
        if len(views) < len(siblings):
            detail = "a gateway has not confirmed that the previous host is gone; try again"
            raise HandshakeRefused(HandshakeReason.STATE_UNAVAILABLE, detail)
        return views

    async def _connections(self, token: EnrollmentToken) -> dict[str, bool]:
        """Return whether each host is connected, omitting those that this gateway has not seen."""
        now = time.monotonic()
        connections = {}
        stopping: dict[str, str] = {}
        for host_id, key in token.hosts:
            record = self._hosts.record(host_id) or self._pool.record(host_id)
            if record is None or record.key != key:
                continue
            if host_id in self._hosts:
                connected = host_id in self._hosts.boots or self._hosts.is_expected(host_id)
            else:
                connected = self._pool.is_running(host_id, now)
                if not connected and now < self._pool.last_seen(host_id) + _FINISH_SECONDS:
                    stopping[_name(host_id, key)] = host_id
            connections[_name(host_id, key)] = connected
        # A direct host leaves before it finishes its requests, and replacing it would abort them.
        busy = await asyncio.gather(*map(self._may_have_requests, stopping.values()))
        connections.update(zip(stopping, busy, strict=True))
        return connections

    async def _may_have_requests(self, host_id: str) -> bool:
        answers = await self._context.data_plane.call_all(HOST_REQUESTS, host_id)
        counts = [answer for answer in answers if answer is not None]
        is_incomplete = len(counts) < len(answers) or self._context.extensions.has_predecessor()
        return is_incomplete or any(requests for requests, _ in counts)


def _name(host_id: str, key: PublicKey) -> str:
    """Return a name that distinguishes a host from an earlier host with the same ID."""
    return f"{host_id} {key.key_id}"
