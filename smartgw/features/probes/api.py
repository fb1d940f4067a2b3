"""The API's operations for the look from outside (contract 16.18)."""

from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Literal

from pydantic import Field

from smartgw.base.hostnames import canonical_hostname
from smartgw.control.api.models import Error, Model
from smartgw.control.api.operations import (
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import unavailable
from smartgw.control.api.responses import ApiError
from smartgw.features.probes.data.nonce import PATH
from smartgw.features.probes.service import Probes


class ProbeTicketView(Model):
    """What a probe asks for, and what it should see."""

    hostname: str = Field(examples=["shop.example.com"])
    nonce: str = Field(examples=["006b2d3f10c4"], description=f"For `{PATH}<nonce>`.")
    generation: int = Field(examples=[42])
    certificate: str | None = Field(examples=[None], description="Its SHA-256 in hex.")
    https: bool = Field(examples=[True])
    port: int = Field(examples=[443])


class ProbeFinding(Model):
    """Something that does not fit."""

    address: str = Field(examples=["203.0.113.7"])
    finding: str = Field(examples=["old_generation"])
    expected: str = Field(examples=["generation 42 or later"])
    observed: str = Field(examples=["generation 17 at eu-1/gw-2"])


class ProbeResult(Model):
    """The last look at a hostname."""

    hostname: str = Field(examples=["shop.example.com"])
    state: Literal["verified", "unverified"] = Field(examples=["unverified"])
    expected: dict[str, Any] | None = Field(
        examples=[{"generation": 42, "certificate": None}],
        description="null before the first look.",
    )
    observed: list[dict[str, Any]] = Field(
        examples=[[{"address": "203.0.113.7", "gateway": "eu-1/gw-2", "generation": 17}]]
    )
    findings: list[ProbeFinding]


class ProbeList(Model):
    """The unverified hostnames first."""

    probes: list[ProbeResult]


_STARTING = ResponseSpec(503, "The gateway is starting.", Error)


class ProbesApi(Endpoints, tag="changes"):
    """Probes of hostnames."""

    def __init__(self, service: Callable[[], Probes | None]) -> None:
        self._service = service

    @endpoint("GET", "/api/v3/probes", ResponseSpec(200, "The last results.", ProbeList), _STARTING)
    async def list_probes(self, call: Call) -> Reply:
        """What changed hostnames really serve.

        This gateway looks at each hostname that is new or has a new certificate, until it fits.
        """
        return Reply({"probes": self._probes().results()})

    @endpoint(
        "GET",
        "/api/v3/probes/{hostname}/ticket",
        ResponseSpec(200, "The nonce, and what is expected.", ProbeTicketView),
        _STARTING,
    )
    async def probe_ticket(self, call: Call) -> Reply:
        """A nonce for a look from outside.

        For a minute at least, each gateway answers it with its name and its generation.
        """
        try:
            hostname = canonical_hostname(call.path["hostname"])
        except ValueError as error:
            raise ApiError(
                400, "bad_parameter", f"hostname: {error}", parameter="hostname"
            ) from None
        return Reply(asdict(await self._probes().ticket(hostname)))

    def _probes(self) -> Probes:
        if (probes := self._service()) is None:
            raise unavailable("the gateway is starting; ask again")
        return probes
