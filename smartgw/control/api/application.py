"""Assigns the operations to the two listeners of the API (contract 10.1, 10.2).

The internal listener has all operations. The gateway's own hostnames have the public ones, and
those that change state unless the settings disable them there.
"""

import asyncio
import hashlib
import json
import re
from collections.abc import Callable, Collection, Iterable, Sequence

from aiohttp import web
from aiohttp.typedefs import Middleware

from smartgw.base.telemetry.metrics import Family, by_label, counter
from smartgw.control.api.audit import Audit
from smartgw.control.api.authentication import Credentials
from smartgw.control.api.openapi import document
from smartgw.control.api.operations import (
    MAX_BODY,
    Access,
    AccessGuard,
    Bound,
    Call,
    Operation,
    ResponseSpec,
    mount,
    refuse_methods,
)
from smartgw.control.api.quotas import Metering, ServiceRates
from smartgw.control.api.relay import Relay
from smartgw.control.api.responses import ApiError, Handler, answer_errors, json_body
from smartgw.control.api.tenant_admission import TenantAdmission
from smartgw.control.api.wait import Waits
from smartgw.control.gateway_view import GatewayView
from smartgw.control.health.api import HEALTHZ, Observed, ProblemsApi, healthz
from smartgw.control.health.installation_api import InstallationApi
from smartgw.features.apps.api.apps import Control
from smartgw.features.apps.api.explain import Explain
from smartgw.features.apps.api.rules import RulesApi
from smartgw.features.certificates.api import CertificateControl
from smartgw.features.changes.api.apply import ApplyApi
from smartgw.features.changes.api.deletions import Deletions
from smartgw.features.changes.api.gateways import GatewaysApi
from smartgw.features.changes.api.history import ChangesApi
from smartgw.features.clusters.api import ClustersApi
from smartgw.features.dashboard.api import LIVE, LiveStreams, OverviewApi, answer
from smartgw.features.dns.api.resolve import Resolve
from smartgw.features.dns.api.zones import ZonesApi
from smartgw.features.domains.api import Domains
from smartgw.features.hosts.api.drain import DrainApi
from smartgw.features.hosts.api.hosts import HostsApi
from smartgw.features.keys.api import KeysApi
from smartgw.features.metering.api import UsageApi
from smartgw.features.probes.api import ProbesApi
from smartgw.features.remote.api.bundles import BundlesApi
from smartgw.features.remote.api.gateways import RegistrationsApi
from smartgw.features.rollouts.api import RolloutsApi
from smartgw.features.tenants.api.secrets import SecretsApi
from smartgw.features.tenants.api.tenants import TenantsApi
from smartgw.features.tunnels.api import ClusterKeysApi
from smartgw_hosts.resolver import is_address

DESCRIPTION = Operation(
    "openapi",
    "GET",
    "/api/v3/openapi.json",
    "This description",
    "OpenAPI 3.1 of what is served at this listener.",
    "gateway",
    Access.OPEN,
    (ResponseSpec(200, "The description."),),
)
_APART_PUBLIC = frozenset(("health", "discovery"))
_APART_INTERNAL = _APART_PUBLIC | {"gateway", "hosts"}
"""Tags of the operations that a gateway apart has. Its operator can look at it and drain it."""


class Api:
    """Makes the applications of both listeners, once each. `sessions_claim`: custom domains are
    for signed-in sessions, too (contract 7.1).
    """

    def __init__(
        self,
        gateway: GatewayView,
        credentials: Credentials,
        audit: Audit,
        *,
        sessions_claim: bool = False,
    ) -> None:
        self._gateway = gateway
        self._credentials = credentials
        self._audit = audit
        self._rates = ServiceRates(lambda: gateway.rates)
        self._admission = TenantAdmission(lambda: gateway.durable)
        self._metering = Metering(lambda: gateway.meter, lambda: gateway.rates, self._rates)
        self.relay = Relay(gateway)
        self._problems = ProblemsApi(gateway, self.relay)
        observed = Observed(gateway, self.relay, self._families)
        hosts = HostsApi(gateway, self.relay)
        clusters = ClustersApi(gateway)
        domains = Domains(gateway, audit, self._metering if sessions_claim else None)
        bundles = BundlesApi(gateway)
        self._open: tuple[Bound, ...] = (
            (HEALTHZ, healthz),
            *hosts.public,
            *clusters.bounds,
            *Resolve(lambda: gateway.dns, self._metering).bounds,
            *domains.for_sessions,
            *bundles.for_gateways,
        )
        rules = RulesApi(lambda: gateway.durable, audit, lambda: gateway.settings.plugins.dir)
        deletions = Deletions(gateway)
        self._gateways = GatewaysApi(gateway)
        self._waits = Waits(gateway, audit)

        async def app_deleted(app_id: str) -> None:
            await deletions.check_app(app_id)
            await domains.app_deleted(app_id)

        control = Control(
            durable=lambda: gateway.durable,
            audit=audit,
            base_domains=lambda: gateway.settings.base_domains,
            before_deletion=app_deleted,
            dialled=lambda cluster: gateway.tunnels.address_of(cluster),
        )
        zones = ZonesApi(lambda: gateway.dns, audit, lambda: gateway.settings.base_domains)
        self._control: tuple[Bound, ...] = (
            *control.bounds,
            *ClusterKeysApi(gateway).bounds,
            *KeysApi(lambda: gateway.durable, audit).bounds,
            *rules.bounds,
            *TenantsApi(lambda: gateway.durable, audit, self._admission).bounds,
            *SecretsApi(gateway, audit).bounds,
            *RegistrationsApi(gateway, audit).bounds,
            *bundles.bounds,
            *domains.bounds,
            *CertificateControl(lambda: gateway.certificates, audit).bounds,
            *zones.bounds,
            *hosts.bounds,
            *observed.control,
            *InstallationApi(gateway, self.relay, observed.status).bounds,
            *DrainApi(gateway, self.relay, audit).bounds,
            *self._problems.bounds,
            *OverviewApi(gateway).bounds,
            *ChangesApi(gateway).bounds,
            *ApplyApi(gateway, audit, deletions, zones).bounds,
            *self._gateways.bounds,
            *RolloutsApi(gateway, audit).bounds,
            *ProbesApi(gateway).bounds,
            *Explain(gateway, self.relay, domains.explain).bounds,
            *UsageApi(lambda: gateway.watch.usage).bounds,
        )
        self._live = LiveStreams((*self._open, *self._control))
        self._internal: tuple[Bound, ...] = (*observed.internal, (LIVE, self._live.stream))

    @property
    def installation_id(self) -> str:
        """A digest that is equal for gateways with the same NATS servers and shared state."""
        settings = self._gateway.settings
        bucket = "" if settings.state.sources else settings.state.bucket
        shared = [sorted(settings.bus.servers), bucket] if bucket else settings.listen.internal
        return hashlib.sha256(json.dumps(shared).encode()).hexdigest()[:16]

    def operations(self, *, internal: bool, control: bool = True) -> tuple[Bound, ...]:
        """Return the operations of the internal listener, or of the gateway's own hostnames."""
        bounds = (
            *self._open,
            *(self._internal if internal else ()),
            *(self._control if control else ()),
        )
        if self._gateway.settings.state.sources:
            tags = _APART_INTERNAL if internal else _APART_PUBLIC
            bounds = tuple(
                (one, do)
                for one, do in bounds
                if one.tag in tags and one.access is not Access.GATEWAY
            )
        return _described([*map(self._waits.around, bounds)], internal=internal)

    def internal(self, host: str) -> web.Application:
        """Return the application of the internal listener. `host` is its address."""
        guard = self._guard(internal=True)
        foreign = _no_foreign_page(host, lambda: self._gateway.settings.page.origins)
        made = application(self.operations(internal=True), guard, self._metering, foreign)

        async def page(request: web.Request) -> web.StreamResponse:
            return await answer(request, guard, self._credentials.page)

        made.router.add_get("/", page)
        made.router.add_get("/page/{name:.+}", page)
        made.router.add_post("/page/{what:code|write|token}", page)
        made.on_shutdown.append(self._live.end)
        return made

    def public(self, *, control: bool) -> web.Application:
        """Return the application of the gateway's own hostnames.

        `control`: include changes of state.
        """
        guard = self._guard(internal=False)
        return application(self.operations(internal=False, control=control), guard, self._metering)

    def _guard(self, *, internal: bool) -> AccessGuard:
        return AccessGuard(
            self._credentials,
            self._rates,
            lambda: self._gateway.durable,
            internal=internal,
            admission=self._admission,
        )

    def _families(self) -> Iterable[Family]:
        yield from self._problems.families()
        yield from self._gateways.families()
        yield by_label(
            "smartgw_api_refused_total",
            "Credentials that the API refused.",
            "reason",
            {reason.value: count for reason, count in self._credentials.refused.items()},
        )
        yield counter("smartgw_audit_lines_total", "Lines written.", self._audit.written)
        yield counter("smartgw_audit_lost_total", "Lines lost.", self._audit.lost)


def application(
    bounds: Sequence[Bound],
    guard: AccessGuard,
    metering: Metering,
    foreign: Middleware | None = None,
) -> web.Application:
    """Return the application for these operations.

    `foreign` refuses foreign pages at the internal listener.
    """
    origin = () if foreign is None else (foreign, _to_the_page)
    meter = metering.middleware(internal=foreign is not None)
    made = web.Application(
        middlewares=[answer_errors, *origin, meter, refuse_methods(bounds, guard)],
        client_max_size=MAX_BODY,
    )
    mount(made, bounds, guard)
    return made


@web.middleware
async def _to_the_page(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Lead browsers from unknown paths to the operators' page (contract 17.13)."""
    try:
        return await handler(request)
    except web.HTTPNotFound:
        browser = "text/html" in request.headers.get("Accept", "")
        if not browser or request.method != "GET" or request.path.startswith("/api/"):
            raise
        return web.Response(status=302, headers={"Location": "/"})


def _no_foreign_page(host: str, origins: Callable[[], Collection[str]]) -> Middleware:
    """Refuse requests from pages of other sites and ports (CSRF, DNS rebinding).

    Only browsers send `Origin`. With DNS rebinding, `Host` has the name of the page's site. An IP
    address or localhost is never the name of a site. `origins` returns those of proxies in front of
    the operators' page.
    """
    names = {"localhost", host.lower()}

    @web.middleware
    async def no_foreign_page(request: web.Request, handler: Handler) -> web.StreamResponse:
        hosts = request.headers.getall("Host", ())
        named = names | {_hostname(origin.partition("://")[2]) for origin in origins()}
        for value in hosts:
            name = _hostname(value)
            if name not in named and not is_address(name):
                raise ApiError(
                    403, "foreign_host", "name the internal listener by its IP address or localhost"
                )
        own = {f"http://{value.lower()}" for value in hosts}
        if {*request.headers.getall("Origin", ())} - own - {*origins()}:
            message = "the internal listener is for no web page but its own"
            raise ApiError(403, "foreign_origin", message)
        return await handler(request)

    return no_foreign_page


def _hostname(host: str) -> str:
    bracketed = re.fullmatch(r"\[([^\]]*)\](?::[0-9]*)?", host)
    return bracketed[1] if bracketed else host.partition(":")[0].lower()


def _described(bounds: Sequence[Bound], *, internal: bool) -> tuple[Bound, ...]:
    """Add the operation that returns the OpenAPI description, which is created on first use."""
    operations = [*(operation for operation, _ in bounds), DESCRIPTION]
    made: list[str] = []

    def make() -> None:
        made.append(json.dumps(document(operations, internal=internal)) + "\n")

    async def describe(call: Call) -> web.Response:
        if not made:
            # In a thread: schemas of all models take longer than traffic may wait.
            await asyncio.to_thread(make)
        response = json_body(made[0])
        response.headers["Cache-Control"] = "max-age=60"
        return response

    return (*bounds, (DESCRIPTION, describe))
