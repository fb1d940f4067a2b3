"""Connects the remote feature to the gateway."""

from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from aiohttp import web

from smartgw.base.telemetry.problem import PartFault
from smartgw.control.api.operations import Access, Bound, Operation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.remote.api import BundlesApi, RegistrationsApi
from smartgw.features.remote.authentication import calling_gateway
from smartgw.features.remote.records import KINDS, GatewayApart, gateway_key
from smartgw.features.tenants.feature import TenantsFeature
from smartgw.proxy.auth.jwt import Caller, Role

if TYPE_CHECKING:
    from smartgw.features.remote.service import ApartState

_PUBLIC_TAGS = frozenset(("health", "discovery"))
_INTERNAL_TAGS = _PUBLIC_TAGS | {"gateway", "hosts"}


def _is_served(operation: Operation, internal: bool) -> bool:
    """Return whether a remote gateway serves an API operation, such as status or drain."""
    tags = _INTERNAL_TAGS if internal else _PUBLIC_TAGS
    return operation.tag in tags and operation.access is not Access.GATEWAY


class RemoteFeature(Feature):
    """Remote gateways, which follow signed bundles instead of the shared state."""

    api_tags = (
        Tag("bundles", "Signed configuration bundles, and the remote gateways that receive them."),
    )
    path_parameters = (PathParameter("gateway", "The ID of a remote gateway.", example="edge-1"),)
    kinds = KINDS

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._state: ApartState | None = None
        context.api.authenticate_gateway = self._authenticate
        context.feature(TenantsFeature).admission.gateway_tenants = self._tenants_of
        if context.settings.state.sources:
            # Imported late, because few gateways are remote.
            from smartgw.features.remote import service

            context.shared = self._state = service.ApartState(
                context.settings, context.acceptance, on_loaded=context.readiness.update
            )
            context.api.is_served = _is_served

    def routes(self) -> Iterable[Bound]:
        bundles = BundlesApi(self.context)
        registrations = RegistrationsApi(self.context, self.context.audit)
        return (*registrations.bounds, *bundles.bounds)

    async def load(self) -> None:
        if self._state is not None:
            self.context.heartbeat.on_report.append(self._state.report)

    async def check(self, now: float) -> Sequence[PartFault]:
        """Forget the remote gateways that are no longer registered."""
        heartbeat = self.context.heartbeat
        state = self.context.desired
        for report in [one for one, _ in heartbeat.book.last(now) if one.tenants]:
            if state is not None and gateway_key(report.gateway) not in state.records:
                heartbeat.forget(report)
        return ()

    def _authenticate(self, request: web.Request) -> Caller | None:
        durable = self.context.durable
        terminators = self.context.credentials.auth.trusted_terminators
        found = None if durable is None else calling_gateway(request, durable.desired, terminators)
        if found is None:
            return None
        return Caller(Role.SERVICE, "remote gateway", found.gateway, found.gateway)

    def _tenants_of(self, caller: Caller) -> Collection[str]:
        durable = self.context.durable
        found = None if durable is None else durable.desired.record(gateway_key(caller.subject))
        return found.tenants if isinstance(found, GatewayApart) else ()
