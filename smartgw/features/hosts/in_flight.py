"""Counts the requests that a drained host still has, on every gateway of its cluster.

Requests that enter at another cluster reach the host through these gateways too.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from pydantic import Field

from smartgw.control.api.models import Model
from smartgw.control.api.operations import Reply
from smartgw.control.api.relay import ReadCall, gateway_query
from smartgw.control.context import Context
from smartgw.features.hosts.known_hosts import KnownHosts
from smartgw.features.hosts.records import HostDrain
from smartgw.proxy.worker.topics import HOST_REQUESTS

_QUERY: Final = gateway_query("count_host_requests", "host_id")
_MAX_CHECKED_APPS: Final = 20
_SILENT: Final = "did not respond"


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
        description="Those of the host's first 20 apps for which the gateway has no other host.",
    )


def last_host_warning(gateways: Sequence[GatewayRequests]) -> str | None:
    """Return what happens to the apps that have no other host in the cluster, if there are any."""
    by_gateway = [set(entry.unserved_apps) for entry in gateways if entry.unconfirmed != _SILENT]
    if not by_gateway:
        return "no gateway of its cluster responds, so it may be the last host of an app"
    if not (apps := sorted(set.intersection(*by_gateway))):
        return None
    return (
        f"no other host in its cluster serves {', '.join(apps)}; without this host, requests that "
        "cannot fail over to another cluster get 503"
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
            counts.get(name) or GatewayRequests(gateway=name, unconfirmed=_SILENT)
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
            unserved_apps=self._hosts.apps_only_at(host_id, _MAX_CHECKED_APPS),
        )
