"""The API's overview of all clusters and gateways, for `smartgw status` (contract 17.37)."""

import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, Literal

from pydantic import Field, ValidationError

from smartgw.control.api.models import Model, Time
from smartgw.control.api.operations import (
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.relay import ReadCall, Relay
from smartgw.control.api.responses import rfc3339
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import (
    FORGOTTEN,
    MAX_GATEWAYS,
    Count,
    Name,
    Presence,
    Reported,
)

GatewayState = Literal[
    "ready", "not_ready", "drained", "not_responding", "silent", "stopped", "unknown"
]
MAX_ABSENT: Final = 200
"""Silent or stopped gateways that a gateway names in its summary."""


class RedisUse(Reported):
    """Where a gateway counts rate limits and budgets."""

    kind: Name = Field(examples=["single"], description="`memory` without Redis.")
    servers: str = Field(examples=["10.0.0.5:6379"])
    available: bool = Field(examples=[True])


class GatewayFigures(Reported):
    """The current figures of a gateway."""

    missing: list[str] = Field(examples=[[]], description="Why it is not ready.")
    hosts: Count = Field(examples=[3])
    healthy_hosts: Count = Field(examples=[3])
    apps: Count = Field(examples=[2], description="Apps that its hosts announce.")
    requests: Count = Field(examples=[1200], description="Since it started.")
    failed: Count = Field(examples=[0], description="Responses with status 5xx since it started.")
    redis: RedisUse | None


class InstalledGateway(Model):
    """A gateway of the installation."""

    cluster: str = Field(examples=["eu-1"])
    gateway: str = Field(examples=["gw-1"])
    state: GatewayState = Field(
        examples=["ready"],
        description="`not_responding`: it did not answer just now. `silent`: its reports have "
        "stopped, too. `stopped`: it shut down gracefully. `unknown`: NATS is unavailable.",
    )
    last_seen: Time
    last_seen_seconds: float = Field(examples=[0.0])
    release: str = Field(examples=["1.0.0"])
    remote: bool = Field(examples=[False], description="It serves only some tenants.")
    figures: GatewayFigures | None = Field(description="Null unless it answered just now.")


class InstalledCluster(Model):
    """A cluster of the directory."""

    id: str = Field(examples=["eu-1"])
    state: str = Field(examples=["active"])
    addresses: int = Field(examples=[2], description="Gateway URLs that the directory lists.")


class Installation(Model):
    """All clusters and gateways."""

    answered_by: str = Field(examples=["eu-1/gw-1"])
    connected: bool = Field(
        examples=[True], description="False without NATS or a shared state: others are unknown."
    )
    clusters: list[InstalledCluster]
    gateways: list[InstalledGateway]


class _Absent(Reported):
    """A gateway that has stopped reporting. Gateways that started later never heard of it."""

    cluster: Name
    gateway: Name
    release: Name
    seconds: float = Field(ge=0, le=2 * FORGOTTEN)
    stopped: bool


class _Summary(Reported):
    """What a gateway tells the gateway that assembles the overview."""

    state: GatewayState
    figures: GatewayFigures
    absent: list[_Absent] = Field(max_length=MAX_ABSENT)


class InstallationApi(Endpoints, tag="gateway"):
    """The status of all gateways. `status` returns the body of `GET /api/v3/status`."""

    def __init__(
        self, gateway: Context, relay: Relay, status: Callable[[], Awaitable[dict[str, Any]]]
    ) -> None:
        self._gateway = gateway
        self._relay = relay
        self._status = status
        relay.offer(self.operations["read_installation"], self._summarize)

    async def _summarize(self, call: ReadCall) -> Reply:
        return Reply(self._summary(await self._status()).model_dump())

    def _summary(self, status: Mapping[str, Any]) -> _Summary:
        absent = [
            _Absent(
                cluster=one.report.cluster,
                gateway=one.report.gateway,
                release=one.report.version,
                seconds=min(one.seconds, FORGOTTEN),
                stopped=one.report.leaving,
            )
            for one in self._gateway.heartbeat.presence()
            if (one.silent or one.report.leaving) and not one.report.tenants
        ]
        state: GatewayState = "ready"
        if status["gateway"].get("phase", "serving") != "serving":
            state = "drained"
        elif not status["readiness"]["ready"]:
            state = "not_ready"
        return _Summary(state=state, figures=_figures(status), absent=absent[:MAX_ABSENT])

    @endpoint("GET", "/api/v3/installation", ResponseSpec(200, "The installation.", Installation))
    async def read_installation(self, call: Call) -> Reply:
        """All clusters and gateways.

        Queries every gateway over NATS, and waits up to 1.5 s for their answers.
        """
        heartbeat = self._gateway.heartbeat
        summaries: dict[str, _Summary] = {}
        for name, body in (
            await self._relay.survey(self.operations["read_installation"], {})
        ).items():
            try:
                summaries[name] = _Summary.model_validate(body)
            except ValidationError:
                continue
        status = await self._status()
        own = status["gateway"]
        own_name = self._relay.own_name
        summary = self._summary(status)
        now = time.time()
        rows = {
            own_name: InstalledGateway(
                cluster=own["cluster"],
                gateway=own["id"],
                state=summary.state,
                last_seen=rfc3339(now),
                last_seen_seconds=0.0,
                release=own.get("version", ""),
                remote=bool(self._gateway.settings.state.sources),
                figures=summary.figures,
            )
        }
        for presence in heartbeat.presence():
            name = presence.report.name
            rows[name] = _row(presence, summaries.get(name), now, connected=heartbeat.connected)
        for absent in (one for summary in summaries.values() for one in summary.absent):
            if len(rows) < 2 * MAX_GATEWAYS:
                rows.setdefault(f"{absent.cluster}/{absent.gateway}", _absent_row(absent, now))
        clusters = [
            InstalledCluster(id=one["id"], state=one["state"], addresses=len(one["gateways"]))
            for one in (status.get("peers") or {}).get("clusters", ())
        ]
        return Reply(
            Installation(
                answered_by=own_name,
                connected=heartbeat.connected,
                clusters=clusters,
                gateways=[rows[name] for name in sorted(rows)],
            )
        )


def _figures(status: Mapping[str, Any]) -> GatewayFigures:
    traffic = status.get("traffic", {})
    redis = None
    if store := status.get("store"):
        redis = RedisUse(kind=store["kind"], servers=store["servers"], available=not store["away"])
    return GatewayFigures(
        missing=list(status["readiness"]["missing"]),
        hosts=status["hosts"]["total"],
        healthy_hosts=status["hosts"]["by_state"].get("healthy", 0),
        apps=status["apps"]["total"],
        requests=traffic.get("requests", 0),
        failed=traffic.get("by_status", {}).get("5xx", 0),
        redis=redis,
    )


def _row(
    presence: Presence, summary: _Summary | None, now: float, *, connected: bool
) -> InstalledGateway:
    seconds = presence.seconds if summary is None else 0.0
    return InstalledGateway(
        cluster=presence.report.cluster,
        gateway=presence.report.gateway,
        state=_state(presence, connected=connected) if summary is None else summary.state,
        last_seen=rfc3339(now - seconds),
        last_seen_seconds=round(seconds, 1),
        release=presence.report.version,
        remote=bool(presence.report.tenants),
        figures=None if summary is None else summary.figures,
    )


def _state(presence: Presence, *, connected: bool) -> GatewayState:
    """Return the state of a gateway that has not answered the query, from its last report."""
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


def _absent_row(absent: _Absent, now: float) -> InstalledGateway:
    return InstalledGateway(
        cluster=absent.cluster,
        gateway=absent.gateway,
        state="stopped" if absent.stopped else "silent",
        last_seen=rfc3339(now - absent.seconds),
        last_seen_seconds=round(absent.seconds, 1),
        release=absent.release,
        remote=False,
        figures=None,
    )
