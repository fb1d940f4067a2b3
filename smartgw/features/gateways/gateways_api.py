"""The list of gateways, which combines their reports, machines and registrations."""

import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, Literal

from pydantic import Field, ValidationError

from smartgw.control.api.health import HealthApi
from smartgw.control.api.models import (
    MAX_PAGE,
    Id,
    Model,
    NextCursor,
    Page,
    PageSize,
    Time,
    rfc3339,
)
from smartgw.control.api.operations import (
    ApiRequest,
    BoundOperation,
    Endpoints,
    OperationScope,
    Reply,
    endpoint,
)
from smartgw.control.api.relay import ReadCall
from smartgw.control.api.responses import bad_parameter, unknown
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import (
    FORGET_SECONDS,
    MAX_GATEWAYS,
    Count,
    GatewayReport,
    Name,
    ReportModel,
)
from smartgw.control.health.report_table import Presence
from smartgw.control.health.summary import is_healthy
from smartgw.features.credentials.remote.api import GATEWAY_PATH, registrations
from smartgw.features.credentials.tokens.records import gateway_key
from smartgw.features.gateways.machines_api import running_machines
from smartgw.features.gateways.records import MachineState
from smartgw.features.gateways.service import membership_of
from smartgw.telemetry.installation_health import are_all_ready
from smartgw.telemetry.metrics import Family, by_label

MAX_ABSENT: Final = 200
"""The maximum number of silent or stopped gateways listed in a summary."""
_VERSION = "5f1d7a84db735b3a1b1d9c2a"


GatewayState = Literal[
    "ready", "not_ready", "drained", "not_responding", "silent", "stopped", "unknown"
]


class RejectedGeneration(Model):
    """A change that a gateway has rejected."""

    generation: int = Field(examples=[42])
    reason: str = Field(examples=["missing_plugin"])
    detail: str = Field(examples=["rules of app shop: no such file in plugins.dir"])


class AppliedConfig(Model):
    """The changes that a gateway has applied. Fields that it has not reported are null."""

    mode: str = Field(examples=["live"], description="`starting`, `live` or `last_good`.")
    status: Literal["acked", "pending", "refusing", "silent"] = Field(examples=["acked"])
    degraded: bool = Field(
        examples=[False],
        description=(
            "Whether the gateway has rejected a change, stopped reporting, or is 10 seconds behind."
        ),
    )
    generation: int | None = Field(
        examples=[42], description="The generation up to which all changes are applied."
    )
    version: str | None = Field(examples=[_VERSION], description="A hash of the applied records.")
    desired_generation: int | None = Field(examples=[42])
    desired_version: str | None = Field(
        examples=[_VERSION],
        description="The target version, or null if the gateway rejected that generation's bundle.",
    )
    last_good_version: str | None = Field(
        examples=[_VERSION], description="The last version that was applied without any rejection."
    )
    counts: dict[str, int] = Field(
        examples=[{"apps": 12}], description="The number of records of each kind."
    )
    refused: list[RejectedGeneration]


class RedisUse(ReportModel):
    """Where a gateway counts rate limits and budgets."""

    kind: Name = Field(
        examples=["single"],
        description="The type of counter storage, which is `memory` if Redis is not used.",
    )
    servers: str = Field(examples=["10.0.0.5:6379"])
    available: bool


class GatewayFigures(ReportModel):
    """A gateway's current statistics."""

    missing: list[str] = Field(
        examples=[[]], description="The reasons why the gateway is not ready."
    )
    hosts: Count = Field(examples=[3], description="The number of hosts that are not revoked.")
    healthy_hosts: Count = Field(examples=[3])
    apps: Count = Field(examples=[2], description="The number of apps that its hosts announce.")
    requests: Count = Field(examples=[1200], description="Requests since the gateway started.")
    failed: Count = Field(
        examples=[0],
        description="Responses with status 5xx since it started, except to forwarded requests "
        "for which it had no host.",
    )
    redis: RedisUse | None


class GatewayMachine(Model):
    """The machine on which `smartgw init` or `smartgw join` has set up a gateway."""

    address: str = Field(examples=["10.0.0.2"])
    public_address: str = Field(examples=["192.0.2.2"])
    public_ipv6: str | None = Field(examples=["2001:db8::2"])
    state: MachineState = Field(examples=["active"])
    running: bool = Field(description="Whether its gateway is reporting.")
    version: str = Field(examples=["1.0.0"])
    joined_at: Time


class Gateway(Model):
    """A gateway. The fields after `remote` are the registration of a remote gateway."""

    gateway: str = Field(examples=["gw-1"])
    cluster: str | None = Field(
        None, examples=["eu-1"], description="Null for a remote gateway without a report."
    )
    state: GatewayState = Field(
        examples=["ready"],
        description=(
            "`not_responding`: the gateway did not respond to this query. `silent`: its "
            "heartbeats have stopped as well. `stopped`: it shut down gracefully. `unknown`: "
            "NATS is unavailable."
        ),
    )
    release: str = Field("", examples=["1.0.0"], description="The software version, if known.")
    last_seen: Time | None = None
    last_seen_seconds: float | None = None
    stats: GatewayFigures | None = Field(None, description="Null if the gateway did not respond.")
    config: AppliedConfig | None = Field(None, description="Null without a report, or if stopped.")
    machine: GatewayMachine | None = None
    remote: bool = Field(False, description="Whether the gateway serves only `tenants`.")
    tenants: list[str] = Field([])
    cert_sha256: str | None = None
    public_key: str | None = None
    rotating_until: Time | None = None
    etag: str | None = None
    updated_at: Time | None = None


class InstalledCluster(Model):
    """A cluster in the directory."""

    id: str = Field(examples=["eu-1"])
    state: str = Field(examples=["active"])
    addresses: int = Field(examples=[2], description="The number of gateway URLs in the directory.")


class GatewayList(Model):
    """The gateways and their clusters."""

    answered_by: str | None = Field(examples=["eu-1/gw-1"], description="Null for tenants.")
    healthy: bool | None = Field(
        description="Whether every gateway is ready and no problem is critical, which decides the "
        "exit code of `smartgw status`. Null for tenants, and after the first page."
    )
    connected: bool = Field(description="False if NATS is down, so other gateways are unknown.")
    generation: int = Field(examples=[42], description="The generation of the latest change.")
    clusters: list[InstalledCluster]
    gateways: list[Gateway]
    next_cursor: NextCursor


class GatewayPage(Page):
    """Pages through the remote gateways. All other gateways are on the first page."""

    limit: PageSize = MAX_PAGE


class GatewayQuery(Model):
    """Selects among gateways with the same ID."""

    cluster: Id | None = Field(None, description="Selects among regular gateways with this ID.")


class _AbsentGateway(ReportModel):
    """A gateway that has stopped reporting, and is unknown to gateways that started later."""

    cluster: Name
    gateway: Name
    release: Name
    seconds: float = Field(ge=0, le=2 * FORGET_SECONDS)
    stopped: bool


class _Summary(ReportModel):
    """The summary that each gateway contributes to the installation overview."""

    state: GatewayState
    figures: GatewayFigures
    absent: list[_AbsentGateway] = Field(max_length=MAX_ABSENT)


type _Row = dict[str, Any]
"""Fields of a `Gateway`."""


class GatewaysApi(Endpoints, tag="gateways"):
    """Lists gateways. `MachinesApi` and `RegistrationsApi` change them."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._registrations = registrations(context)
        self._status = HealthApi(context).status
        # Only the calls of the platform are sent on to other gateways.
        self._query = replace(self.operations["list_gateways"], scope=OperationScope.PLATFORM)

    def routes(self) -> tuple[BoundOperation, ...]:
        self._context.api.relay.register(self._query, self._summarize)
        return super().routes()

    @endpoint("GET", "/api/v3/gateways", GatewayList, scope=OperationScope.TENANTS)
    async def list_gateways(self, call: ApiRequest, query: GatewayPage) -> Reply:
        """List gateways.

        Waits up to 1.5 s for each gateway's statistics. Remote gateways come last, and only they
        count toward `limit`. A tenant sees only its own remote gateways.
        """
        call.require_permission()
        context = self._context
        gateways: list[Gateway] = []
        clusters = []
        next_cursor = None
        healthy = None
        if call.can_access(None) and not query.cursor:
            status = await self._status()
            gateways = await self._regular(status)
            clusters = [
                InstalledCluster(
                    id=item["id"], state=item["state"], addresses=len(item["gateways"])
                )
                for item in (status.get("peers") or {}).get("clusters", ())
            ]
            healthy = self._is_healthy(status, clusters, gateways)
        # The list must work without the shared state, because it helps to diagnose that.
        if context.store is not None and context.store.age is not None:
            page = self._registrations.page(call, "gateways").body
            gateways += self._remote(call, page["gateways"])
            next_cursor = page["next_cursor"]
        listed = GatewayList(
            answered_by=context.heartbeat.name if call.can_access(None) else None,
            healthy=healthy,
            connected=context.heartbeat.connected,
            generation=context.state.generation,
            clusters=clusters,
            gateways=gateways,
            next_cursor=next_cursor,
        )
        return Reply(listed)

    @endpoint("GET", GATEWAY_PATH, Gateway, scope=OperationScope.TENANTS)
    async def read_gateway(self, call: ApiRequest, query: GatewayQuery) -> Reply:
        """Get a gateway.

        A remote gateway has an `ETag`, which covers only its registration.
        """
        name = call.path["gateway"]
        key = gateway_key(name)
        if not call.can_access(None) or (key in self._context.state.records and not query.cluster):
            stored = self._registrations.read(call, key, name)
            (remote,) = self._remote(call, [stored.body])
            return replace(stored, body=remote.model_dump())
        found = [
            gateway
            for gateway in await self._regular(await self._status())
            if gateway.gateway == name and query.cluster in (None, gateway.cluster)
        ]
        if not found:
            raise unknown("gateway", name[:64])
        if len(found) > 1:
            raise bad_parameter(
                "cluster", f"several clusters have a gateway {name}; select one with ?cluster="
            )
        return Reply(found[0].model_dump())

    def _is_healthy(
        self, status: Mapping[str, Any], clusters: list[InstalledCluster], gateways: list[Gateway]
    ) -> bool:
        reported = [dict(gateway) for gateway in gateways if gateway.last_seen]
        overview = {"clusters": list(map(dict, clusters)), "gateways": reported}
        problems = self._context.heartbeat.problems()
        apps = self._context.monitor.impaired_apps(None)
        return are_all_ready(status, overview) and is_healthy(problems, apps)

    def families(self) -> Iterator[Family]:
        """Yield the per-gateway metrics."""
        configs = self._configs()
        for field, text in (
            ("generation", "Highest generation that each gateway has fully applied."),
            (
                "degraded",
                "1 if the gateway rejected a change, is behind, or has stopped reporting.",
            ),
        ):
            values = {name: int(configs[name][field] or 0) for name in sorted(configs)}
            yield by_label(f"smartgw_gateway_{field}", text, "reporter", values, kind="gauge")

    async def _regular(self, status: Mapping[str, Any]) -> list[Gateway]:
        """Return this gateway and all others that are not remote, sorted by cluster and ID."""
        context = self._context
        heartbeat = context.heartbeat
        summaries = {heartbeat.name: self._summary(status)}
        for name, body in (await context.api.relay.query_all(self._query, {})).items():
            with suppress(ValidationError):
                summaries[name] = _Summary.model_validate(body)
        rows = {
            item.report.name: self._row(item)
            for item in heartbeat.presence()
            if not item.report.tenants
        }
        rows[heartbeat.name] = {"release": heartbeat.version, "remote": context.store is None}
        for name in summaries.keys() & rows.keys():
            rows[name] |= {
                "state": summaries[name].state,
                "stats": summaries[name].figures,
                **_seen(0.0),
            }
        for absent in (item for summary in summaries.values() for item in summary.absent):
            if len(rows) < 2 * MAX_GATEWAYS:
                row = {
                    "state": "stopped" if absent.stopped else "silent",
                    "release": absent.release,
                }
                rows.setdefault(f"{absent.cluster}/{absent.gateway}", row | _seen(absent.seconds))
        for name, machine in self._machines():
            rows.setdefault(name, self._row(None))["machine"] = machine
        configs = self._configs()
        for name, fields in rows.items():
            cluster, _, gateway = name.partition("/")
            fields.update(cluster=cluster, gateway=gateway, config=configs.get(name))
        return [Gateway(**rows[name]) for name in sorted(rows)]

    def _remote(self, call: ApiRequest, registered: list[_Row]) -> Iterator[Gateway]:
        """Add the latest reports to the registrations of remote gateways."""
        # A report from before a change of tenants may name another tenant's apps.
        latest = {
            item.report.gateway: item
            for item in sorted(self._context.heartbeat.presence(), key=lambda item: -item.seconds)
            if item.report.tenants and all(map(call.can_access, item.report.tenants))
        }
        configs = self._configs()
        for registration in registered:
            presence = latest.get(registration["gateway"])
            row = self._row(presence)
            row["config"] = presence and configs.get(presence.report.name)
            yield Gateway(**registration, **row, remote=True)

    def _row(self, presence: Presence | None) -> _Row:
        connected = self._context.heartbeat.connected
        if presence is None:
            return {"state": "silent" if connected else "unknown"}
        return {
            "cluster": presence.report.cluster,
            "state": _reported_state(presence, connected=connected),
            "release": presence.report.version,
            **_seen(presence.seconds),
        }

    def _machines(self) -> Iterator[tuple[str, GatewayMachine]]:
        membership = membership_of(self._context.state)
        running = running_machines(self._context)
        for machine in () if membership is None else membership.machines:
            shown = GatewayMachine(
                address=machine.external_address,
                public_address=machine.public_address,
                public_ipv6=machine.public_ipv6 or None,
                state=machine.state,
                running=machine.id in running,
                version=machine.version,
                joined_at=rfc3339(machine.joined_at),
            )
            yield f"{machine.cluster}/{machine.id}", shown

    def _configs(self) -> dict[str, dict[str, Any]]:
        """Return the fields of `AppliedConfig` by `cluster/id`."""
        heartbeat = self._context.heartbeat
        silent = {item.report.name for item in heartbeat.presence() if item.silent}
        return {
            report.name: self._config(report, is_silent=not current or report.name in silent)
            for report, current in heartbeat.state_peers()
        }

    def _config(self, report: GatewayReport, *, is_silent: bool) -> dict[str, Any]:
        latest = self._context.state.generation
        state = report.state
        refused = () if state is None else state.refused
        if is_silent:
            status = "silent"
        elif refused:
            status = "refusing"
        else:
            status = "pending" if state is None or state.generation < latest else "acked"
        is_behind = status == "pending" and (
            report.mode == "last_good" or self._context.heartbeat.reports.is_outdated(report)
        )
        return {
            "mode": report.mode,
            "status": status,
            "degraded": is_behind or status in ("silent", "refusing"),
            "generation": state and state.generation,
            "version": state and state.version,
            "desired_generation": state and state.desired_generation,
            "desired_version": (state and state.desired_version) or None,
            "last_good_version": state and state.last_good_version,
            "counts": {} if state is None else dict(state.counts),
            "refused": [item.model_dump(exclude={"since"}) for item in refused],
        }

    async def _summarize(self, call: ReadCall) -> Reply:
        return Reply(self._summary(await self._status()).model_dump())

    def _summary(self, status: Mapping[str, Any]) -> _Summary:
        absent = [
            _AbsentGateway(
                cluster=item.report.cluster,
                gateway=item.report.gateway,
                release=item.report.version,
                seconds=min(item.seconds, FORGET_SECONDS),
                stopped=item.report.leaving,
            )
            for item in self._context.heartbeat.presence()
            if (item.silent or item.report.leaving) and not item.report.tenants
        ]
        state: GatewayState = "ready"
        if status["gateway"].get("phase", "serving") != "serving":
            state = "drained"
        elif not status["readiness"]["ready"]:
            state = "not_ready"
        return _Summary(state=state, figures=_figures(status), absent=absent[:MAX_ABSENT])


def _reported_state(presence: Presence, *, connected: bool) -> GatewayState:
    """Derive the state of an unresponsive gateway from its last report."""
    report = presence.report
    if report.leaving:
        return "stopped"
    if not connected:
        return "unknown"
    if presence.silent:
        return "silent"
    if report.answers_queries:
        return "not_responding"
    if report.drained:
        return "drained"
    return "not_ready" if report.mode == "starting" else "ready"


def _seen(seconds: float) -> _Row:
    return {"last_seen": rfc3339(time.time() - seconds), "last_seen_seconds": round(seconds, 1)}


def _figures(status: Mapping[str, Any]) -> GatewayFigures:
    traffic = status.get("traffic", {})
    redis = None
    if store := status.get("redis"):
        redis = RedisUse(
            kind=store["kind"],
            servers=store["servers"],
            available=not store["disconnected_processes"],
        )
    return GatewayFigures(
        missing=list(status["readiness"]["missing"]),
        hosts=status["hosts"]["total"] - status["hosts"].get("revoked", 0),
        healthy_hosts=status["hosts"]["by_state"].get("healthy", 0),
        apps=status["apps"]["total"],
        requests=traffic.get("requests", 0),
        failed=traffic.get("by_status", {}).get("5xx", 0) - traffic.get("declined_forwards", 0),
        redis=redis,
    )
