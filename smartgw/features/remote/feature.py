"""Connects the remote feature to the gateway."""

from collections.abc import Collection, Iterable, Sequence

from aiohttp import web

from smartgw.control.api.operations import BoundOperation, Operation
from smartgw.control.api.responses import unavailable
from smartgw.control.context import Context
from smartgw.control.extensions import Extensions, RemoteGateways, RemoteMode
from smartgw.control.feature import Feature, PathParameter
from smartgw.features.apps.queries import app_tenant
from smartgw.features.credentials.remote.authentication import calling_gateway
from smartgw.features.credentials.tokens.records import (
    API_TOKENS,
    ApiToken,
    TokenRole,
    gateway_key,
    tokens_in,
)
from smartgw.features.remote.api import NOT_FOLLOWING, BundlesApi, RegistrationsApi
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.telemetry.problem import Finding
from smartgw_hosts.protocol.identity import PublicKey
lazy from smartgw.features.remote.service import RemoteState

_PUBLIC_TAGS = frozenset(("health", "discovery"))
_INTERNAL_TAGS = _PUBLIC_TAGS | {"gateway", "hosts"}


def _is_served(operation: Operation, internal: bool) -> bool:
    """Return whether a remote gateway serves an API operation, such as status or drain."""
    tags = _INTERNAL_TAGS if internal else _PUBLIC_TAGS
    return operation.tag in tags or (internal and operation.name == "list_gateways")


class RemoteFeature(Feature, RemoteGateways):
    """Remote gateways, which follow signed bundles instead of the shared state."""

    path_parameters = (PathParameter("gateway", "The ID of a gateway.", example="edge-1"),)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._state: RemoteState | None = None
        self._pinned: list[tuple[PublicKey, tuple[str, ...]]] = []
        if context.settings.state.sources:
            self._state = RemoteState(
                context.settings, context.applier, on_loaded=context.readiness.update
            )

    def extend(self, extensions: Extensions) -> None:
        extensions.remote_gateways = self
        if self._state is not None:
            extensions.remote_mode = RemoteMode(state=self._state, is_served=_is_served)

    def routes(self) -> Iterable[BoundOperation]:
        bundles = BundlesApi(self.context)
        return (*RegistrationsApi(self.context).routes(), *bundles.routes())

    async def load(self) -> None:
        if self._state is not None:
            self.context.heartbeat.on_report.append(self._state.report)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        if changed.of(API_TOKENS):
            tokens = tokens_in(state, TokenRole.GATEWAY)
            self._pinned = [
                (token.public_key, token.tenants) for token in tokens if token.public_key
            ]

    def keys_for(self, apps: Collection[str]) -> tuple[PublicKey, ...]:
        """Return the keys of the remote gateways that serve all of a host's apps.

        A host cannot limit a connection to some apps, and a gateway can send any identity.
        """
        if not self._pinned or not apps:
            return ()
        owners = {app_tenant(self.context.state, app_id) for app_id in apps}
        return tuple(key for key, tenants in self._pinned if owners.issubset(tenants))

    async def check(self, now: float) -> Sequence[Finding]:
        """Forget the remote gateways that are no longer registered, or notice that this is one."""
        if self._state is not None:
            self.context.staleness.learn(self._state.missed)
        heartbeat = self.context.heartbeat
        state = self.context.state
        for report in [
            candidate for candidate, _ in heartbeat.reports.last(now) if candidate.tenants
        ]:
            if gateway_key(report.gateway) not in state.records:
                heartbeat.forget(report)
        return ()

    def authenticate(self, request: web.Request) -> Caller | None:
        durable = self.context.store
        terminators = self.context.credentials.auth.trusted_terminators
        registration = (
            None if durable is None else calling_gateway(request, durable.state, terminators)
        )
        if registration is None:
            # A remote gateway stops serving after a 401, so only a current state may cause one.
            if durable is not None and durable.age != 0:
                raise unavailable(NOT_FOLLOWING)
            return None
        self.context.credentials.refuse_if_stale()
        self.context.credential_use.note(registration.id)
        return Caller(Role.SERVICE, "remote gateway", registration.name, registration.name)

    def registered(self) -> dict[str, Collection[str]]:
        tokens = tokens_in(self.context.state, TokenRole.GATEWAY)
        return {token.name: token.tenants for token in tokens}

    def with_bundles(self) -> dict[str, Collection[str]]:
        tokens = tokens_in(self.context.state, TokenRole.GATEWAY)
        return {token.name: token.tenants for token in tokens if token.public_key}

    def tenants_of(self, caller: Caller) -> Collection[str]:
        durable = self.context.store
        registration = (
            None if durable is None else durable.state.record(gateway_key(caller.subject))
        )
        return registration.tenants if isinstance(registration, ApiToken) else ()
