"""API endpoints for the records of an installation."""

from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field

from smartgw.base.permissions import Permission
from smartgw.control.api.models import Model
from smartgw.control.api.operations import ApiRequest, Endpoints, Reply, ResponseSpec, endpoint
from smartgw.control.api.resources import store_of
from smartgw.control.api.responses import ApiError, BadBody, newer_version, unavailable
from smartgw.control.context import Context
from smartgw.features.gateways import service
from smartgw.features.gateways.addresses import check_address, check_ipv6
from smartgw.features.gateways.lifecycle import current_membership
from smartgw.features.gateways.membership import MEMBERSHIP_PATH, PROGRESS_PATH, Membership
from smartgw.features.gateways.records import Machine
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangePlan
from smartgw.state.kinds import key_of


class MembershipRecords(Model):
    """An installation's settings, clusters and machines, as they are stored."""

    installation: dict[str, Any] = Field(examples=[{"id": "4f2a", "domain": "apps.example.com"}])
    clusters: list[dict[str, Any]] = Field(examples=[[{"id": "east"}]])
    machines: list[dict[str, Any]] = Field(
        examples=[[{"id": "gw-1", "cluster": "east", "state": "active"}]],
        description="The machines in the order in which they joined.",
    )
    rotations: list[dict[str, Any]] = Field(
        examples=[[]], description="The latest rotation of each key."
    )
    has_direct_hosts: bool = Field(description="Whether any host has credentials for NATS.")
    revision: int = Field(examples=[42], description="The highest revision among the records.")


class FirstRecords(MembershipRecords):
    """The records of a new installation."""

    settings: dict[str, Any] = Field(
        default={},
        examples=[{"rate_limits.requests": 6000}],
        description="The shared settings, which are stored only if there are none yet.",
    )


class MembershipView(MembershipRecords):
    """This gateway's copy of the membership."""

    live: bool = Field(description="False while NATS is unavailable.")
    state_revision: int = Field(
        examples=[57], description="The revision of the shared state that the copy belongs to."
    )


_Address = Annotated[str, AfterValidator(check_address)]


class ProgressReport(Model):
    """A supervisor's report about its machine."""

    version: str = Field(max_length=64, examples=["1.0.0"])
    address: _Address | None = Field(default=None, examples=["10.0.0.2"])
    load_balancer: _Address | Literal[""] = Field(default="", examples=["192.0.2.3"])
    public_address: _Address | None = Field(default=None, examples=["192.0.2.2"])
    public_ipv6: Annotated[str, AfterValidator(check_ipv6)] | None = Field(
        default=None, examples=["2001:db8::2"]
    )
    http_port: int | None = Field(default=None, ge=1, le=65_535, examples=[80])
    https_port: int | None = Field(default=None, ge=1, le=65_535, examples=[443])
    dns_port: int | None = Field(
        default=None, ge=1, le=65_535, examples=[53], description="Null if the DNS server is off."
    )
    progress: dict[Annotated[str, Field(max_length=64)], Annotated[str, Field(max_length=8000)]] = (
        Field(max_length=16, examples=[{"nats": "ready"}])
    )


_STORED = ResponseSpec(204, "The records are stored.")


class MembershipApi(Endpoints, tag="gateways"):
    """The endpoints through which a supervisor reads the membership and reports its progress."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @endpoint(
        "GET",
        MEMBERSHIP_PATH,
        MembershipView,
        ResponseSpec(404, "The installation was not created by `smartgw init`."),
        ResponseSpec(409, "A newer version has written one of the records."),
        permission=Permission.ADMIN,
        documented=False,
    )
    async def get_membership(self, call: ApiRequest) -> Reply:
        """Get the installation's clusters and machines."""
        store = store_of(self._context)
        if service.has_unreadable_records(store.state):
            # A partial list would look as if a machine had been removed.
            raise newer_version("a record of the installation")
        live = store.age == 0
        if not live and service.membership_of(store.state) is None:
            raise unavailable("the gateway cannot read the shared state; see `smartgw status`")
        freshness = {"live": live, "state_revision": store.state.revision}
        return Reply(current_membership(store.state).to_json() | freshness)

    @endpoint(
        "PUT",
        MEMBERSHIP_PATH,
        _STORED,
        permission=Permission.ADMIN,
        internal=True,
        documented=False,
    )
    async def create_membership(self, call: ApiRequest, body: FirstRecords) -> Reply:
        """Store the first records of an installation.

        The supervisor calls this once after `smartgw init`, with the operator token. The only
        machine must be the one that runs this gateway.
        """
        call.require_operator()
        try:
            membership = Membership.from_json(body.model_dump(exclude={"settings"}))
        except ValueError as error:
            raise BadBody(("", str(error))) from None
        if [machine.id for machine in membership.machines] != [self._context.settings.gateway]:
            raise BadBody(("/machines", "must contain only the machine of this gateway"))
        return await self._commit(
            call, lambda state: service.first_records(state, membership, body.settings)
        )

    @endpoint(
        "PUT",
        PROGRESS_PATH,
        _STORED,
        ResponseSpec(404, "This gateway's machine has no record."),
        permission=Permission.ADMIN,
        internal=True,
        documented=False,
    )
    async def report_progress(self, call: ApiRequest, body: ProgressReport) -> Reply:
        """Report the progress of this gateway's machine.

        The supervisor calls this with the operator token.
        """
        call.require_operator()
        machine_id = self._context.settings.gateway

        def plan(state: ConfigState) -> StateChange:
            machine = state.get(f"machines.{machine_id}", Machine)
            if machine is None:
                raise ApiError(404, "unknown_machine", f"no machine is named {machine_id}")
            return {key_of(machine): service.with_report(machine, **body.model_dump())}

        return await self._commit(call, plan)

    async def _commit(self, call: ApiRequest, plan: ChangePlan) -> Reply:
        await store_of(self._context).commit(plan, call.intent)
        return Reply(status=204)
