"""The API's list of all gateways, with what each has in force (contract 16.4)."""

import time
from collections.abc import Iterator
from typing import Any, Literal

from pydantic import Field

from smartgw.base.telemetry.metrics import Family, by_label
from smartgw.control.api.models import Model, Time
from smartgw.control.api.operations import (
    About,
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.responses import rfc3339
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import GatewayReport, Presence

_VERSION = "5f1d7a84db735b3a1b1d9c2a"


class RefusedGeneration(Model):
    """A change that a gateway does not acknowledge."""

    generation: int = Field(examples=[42])
    reason: str = Field(examples=["missing_plugin"])
    detail: str = Field(examples=["rules of app shop: no such file in plugins.dir"])


class ReportingGateway(Model):
    """A gateway by its last report. What it has not told is null."""

    gateway: str = Field(examples=["gw-1"])
    cluster: str = Field(examples=["eu-1"])
    tenants: list[str] = Field(examples=[[]], description="Those of a gateway apart.")
    release: str = Field(examples=["1.0.0"], description="The version of its software.")
    mode: str = Field(examples=["live"], description="`starting`, `live` or `last_good`.")
    status: Literal["acked", "pending", "refusing", "silent"] = Field(examples=["acked"])
    last_seen: Time
    last_seen_seconds: float = Field(examples=[2.5], description="The age of its last report.")
    degraded: bool = Field(examples=[False], description="Refusing, silent, or 10 s behind.")
    generation: int | None = Field(examples=[42], description="All up to this one is in force.")
    version: str | None = Field(examples=[_VERSION], description="Of the records in force.")
    wanted_generation: int | None = Field(examples=[42])
    wanted_version: str | None = Field(
        examples=[_VERSION], description="null if the gateway has refused that generation's bundle."
    )
    last_good_version: str | None = Field(examples=[_VERSION], description="Without a refusal.")
    counts: dict[str, int] = Field(examples=[{"apps": 12}], description="Records by kind.")
    refused: list[RefusedGeneration]


class ReportingGateways(Model):
    """All gateways of the shared state, by cluster and id."""

    generation: int = Field(examples=[42], description="Of the last change.")
    gateways: list[ReportingGateway]


class GatewaysApi(Endpoints, tag="changes"):
    """Which gateways have applied which changes."""

    def __init__(self, gateway: Context) -> None:
        self._gateway = gateway

    def families(self) -> Iterator[Family]:
        """Yield the metrics."""
        rows = {f"{row['cluster']}/{row['gateway']}": row for row in self._rows()}
        for member, text in (
            ("generation", "The generation up to which a gateway has all changes in force."),
            ("degraded", "1 for a gateway that refuses a change, is behind, or is silent."),
        ):
            values = {name: int(row[member] or 0) for name, row in rows.items()}
            yield by_label(
                name=f"smartgw_gateway_{member}",
                help=text,
                label="reporter",
                values=values,
                kind="gauge",
            )

    @endpoint(
        "GET",
        "/api/v3/gateways",
        ResponseSpec(200, "The gateways.", ReportingGateways),
        about=About.TENANTS,
    )
    async def list_gateways(self, call: Call) -> Reply:
        """What each gateway has in force.

        By the reports of all gateways that share the state, and what they refuse. A tenant sees its
        own gateways apart.
        """
        call.need()
        rows = [row for row in self._rows() if all(map(call.sees, row["tenants"] or (None,)))]
        return Reply({"generation": self._position()[0], "gateways": rows})

    def _position(self) -> tuple[int, int]:
        durable = self._gateway.durable
        return (0, 0) if durable is None else (durable.desired.generation, durable.desired.lift)

    def _rows(self) -> list[dict[str, Any]]:
        reports = sorted(self._gateway.heartbeat.sharing(), key=lambda pair: pair[0].name)
        seen = {one.report.name: one for one in self._gateway.heartbeat.presence()}
        return [self._row(report, current, seen.get(report.name)) for report, current in reports]

    def _row(self, report: GatewayReport, current: bool, seen: Presence | None) -> dict[str, Any]:
        seconds = 0.0 if seen is None else seen.seconds
        (wanted, lift), state = self._position(), report.state
        refused = () if state is None else state.refused
        generation = report.answered(lift) if state is None else state.generation
        if not current or (seen is not None and seen.silent):
            status = "silent"
        elif refused:
            status = "refusing"
        else:
            status = "pending" if generation is None or generation < wanted else "acked"
        late = status == "pending" and (
            report.mode == "last_good" or self._gateway.heartbeat.book.is_outdated(report)
        )
        return {
            "gateway": report.gateway,
            "cluster": report.cluster,
            "tenants": list(report.tenants),
            "release": report.version,
            "mode": report.mode,
            "status": status,
            "last_seen": rfc3339(time.time() - seconds),
            "last_seen_seconds": round(seconds, 1),
            "degraded": late or status in ("silent", "refusing"),
            "generation": generation,
            "version": state and state.version,
            "wanted_generation": state and state.wanted_generation,
            "wanted_version": (state and state.wanted_version) or None,
            "last_good_version": state and state.last_good_version,
            "counts": {} if state is None else dict(state.counts),
            "refused": [one.model_dump(exclude={"since"}) for one in refused],
        }
