"""Counts the requests that a drained host still has, on every gateway of its cluster.

Requests that enter at another cluster reach the host through these gateways too.
"""

import asyncio
from typing import Final

from pydantic import Field

from smartgw.control.api.models import Model
from smartgw.control.api.operations import Reply
from smartgw.control.api.relay import ReadCall, gateway_query
from smartgw.control.context import Context
from smartgw.features.hosts.known_hosts import KnownHosts
from smartgw.features.hosts.records import HostDrain
from smartgw.proxy.worker.topics import HOST_COUNT, HOST_REQUESTS

_QUERY: Final = gateway_query("count_host_requests", "host_id")
_MAX_CHECKED_APPS: Final = 20


class GatewayRequests(Model):
    """The requests that one gateway has in flight at a host."""

    gateway: str = Field(examples=["eu-1/gw-1"])
    requests: int = Field(default=0, description="Includes streams and WebSockets.")
    websockets: int = 0
    unconfirmed: str | None = Field(
        default=None,
        examples=["did not respond"],
        description="Why the gateway may have more requests, or null if the count is complete.",
    )
    unserved_apps: list[str] = Field(
        default=[],
        description="Those of the host's first 20 apps for which the gateway has no host left.",
    )


class InFlightCounter:
    """Queries the other gateways for their counts, and responds to their queries."""

    def __init__(self, context: Context, hosts: KnownHosts) -> None:
        self._context = context
        self._hosts = hosts
        context.api.relay.register(_QUERY, self._respond)

    async def count(self, drain: HostDrain) -> list[GatewayRequests]:
        """Return an entry for each gateway of the host's cluster that has not shut down."""
        relay = self._context.api.relay
        names = self._gateways_of(drain.cluster)
        local, answers = await asyncio.gather(
            self._count_locally(drain.host_id),
            relay.query_all(_QUERY, {"host_id": drain.host_id}, among=names),
        )
        counts = {
            name: GatewayRequests.model_validate(body) for name, body in answers.items() if body
        }
        counts[relay.own_name] = local
        return [
            counts.get(name) or GatewayRequests(gateway=name, unconfirmed="did not respond")
            for name in sorted(names)
        ]

    def _gateways_of(self, cluster: str) -> set[str]:
        context = self._context
        # A machine may be serving although this gateway has never had a report from it.
        names = {f"{cluster}/{member}" for member in context.extensions.members_of(cluster)}
        for entry in context.heartbeat.presence():
            report = entry.report
            if report.leaving:
                names.discard(report.name)
            elif report.cluster == cluster and not report.tenants:
                names.add(report.name)
        if cluster == context.settings.cluster:
            names.add(context.api.relay.own_name)
        return names

    async def _respond(self, call: ReadCall) -> Reply:
        return Reply((await self._count_locally(call.path["host_id"])).model_dump())

    async def _count_locally(self, host_id: str) -> GatewayRequests:
        plane = self._context.data_plane
        # Checked first, because a count of zero means nothing while a worker still picks the host.
        is_applied = self._hosts.is_drained(host_id) and not plane.filling
        answers = await plane.call_all(HOST_REQUESTS, host_id)
        counts = [answer for answer in answers if answer is not None]
        unconfirmed = None
        if len(counts) < len(answers):
            unconfirmed = "has a worker that did not respond"
        elif not is_applied:
            unconfirmed = "has not applied the drain"
        elif self._context.extensions.has_predecessor():
            unconfirmed = (
                "cannot count the requests of its previous process, which is still finishing "
                "requests to this or other hosts after an upgrade or a rotation"
            )
        return GatewayRequests(
            gateway=self._context.api.relay.own_name,
            requests=sum(requests for requests, _ in counts),
            websockets=sum(websockets for _, websockets in counts),
            unconfirmed=unconfirmed,
            unserved_apps=await self._unserved_apps(host_id),
        )

    async def _unserved_apps(self, host_id: str) -> list[str]:
        host = self._hosts.find(host_id)
        apps = [] if host is None else sorted(host.apps)[:_MAX_CHECKED_APPS]
        plane = self._context.data_plane
        answers = await asyncio.gather(*(plane.call_all(HOST_COUNT, app) for app in apps))
        return [app for app, counts in zip(apps, answers, strict=True) if set(counts) == {0}]
