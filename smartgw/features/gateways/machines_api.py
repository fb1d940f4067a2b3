"""The API that takes the machine of a gateway out of the installation."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from pydantic import Field

from smartgw.base.permissions import Permission
from smartgw.control.api.models import Id, Model
from smartgw.control.api.operations import ApiRequest, Endpoints, Reply, ResponseSpec, endpoint
from smartgw.control.api.resources import store_of
from smartgw.control.api.responses import unknown
from smartgw.control.context import Context
from smartgw.features.gateways import changes
from smartgw.features.gateways.clusters.forecast import Move
from smartgw.features.gateways.lifecycle import Placement, current_membership, removal
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.ownership import (
    MAX_LISTED_APPS,
    choice_required,
    forecast_moves,
    pin_apps,
    pinned_to,
    still_owns_apps,
)
from smartgw.features.gateways.records import MACHINES, Machine
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangePlan, ChangeRefused


class DepartureWrite(Model):
    """The options for taking a machine out of the installation."""

    placement: Placement = None
    dry_run: bool = Field(default=False, description="Run the checks, but change nothing.")


class RemovalWrite(DepartureWrite):
    """The options for removing a machine."""

    force: bool = Field(default=False, description="Remove the machine even if it is running.")


class Departure(Model):
    """The effects of a machine's departure."""

    machine: Id = Field(examples=["gw-2"])
    stranded_apps: list[str] = Field(
        examples=[[]],
        description=f"Up to {MAX_LISTED_APPS} apps that are pinned to a cluster that is now gone.",
    )


_RESPONSES: Final = (
    ResponseSpec(200, "The machine is being removed.", Departure),
    ResponseSpec(404, "The machine was not found."),
    ResponseSpec(409, "The machine cannot leave yet. The message suggests a fix."),
)


class MachinesApi(Endpoints, tag="gateways"):
    """Starts the departures of machines, which `MachineLifecycle` completes."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @endpoint("POST", "/api/v3/gateways/{gateway}/leave", *_RESPONSES, permission=Permission.ADMIN)
    async def leave_installation(self, call: ApiRequest, body: DepartureWrite) -> Reply:
        """Take a running machine out of the installation.

        The machine's gateway drains, and its record is deleted once its data has moved to the other
        machines. This operation is idempotent.
        """
        state = store_of(self._context).state

        def plan(state: ConfigState) -> StateChange:
            membership, machine = _find(state, call)
            if machine.state in ("leaving", "removed"):
                return {}
            changes.check_not_last(membership, machine)
            changes.check_no_change(membership, besides=machine.id)
            changes.check_others_running(membership, machine, running_machines(self._context))
            if _ends_cluster(membership, machine) and (apps := pinned_to(state, machine.cluster)):
                raise still_owns_apps(machine.cluster, apps, pinned=True)
            return {MACHINES.key(machine): replace(machine, state="leaving")}

        moving = await self._forecast(state, call, body) if plan(state) else []
        _, machine = _find(state, call)
        owned = [move.app_id for move in moving if move.owner == machine.cluster]
        if owned and body.placement == "pin":
            raise still_owns_apps(machine.cluster, owned, pinned=False)
        await self._commit(call, body, "machine.leave", plan, moving)
        return Reply(Departure(machine=machine.id, stranded_apps=[]))

    @endpoint("POST", "/api/v3/gateways/{gateway}/remove", *_RESPONSES, permission=Permission.ADMIN)
    async def remove_machine(self, call: ApiRequest, body: RemovalWrite) -> Reply:
        """Remove a machine that is down for good.

        The other machines stop trusting its keys, and all gateway tokens are revoked. This
        operation is idempotent.
        """
        state = store_of(self._context).state
        membership, machine = _find(state, call)
        if machine.id == self._context.settings.gateway:
            raise ChangeRefused(
                "machine_running",
                f'"{machine.id}" is the machine that received this command. Run `smartgw gateways '
                "leave` on it, or run this command on another gateway.",
            )
        changes.check_not_last(membership, machine)
        if (
            machine.state == "active"
            and machine.id in running_machines(self._context)
            and not body.force
        ):
            raise ChangeRefused(
                "machine_running",
                f'"{machine.id}" was running a few seconds ago. Run `smartgw gateways leave` on '
                "it, which fails no requests. If it is compromised, cut it off from the network "
                "and add --force.",
            )
        moving = await self._forecast(state, call, body)
        # Apps cannot stay in a cluster that is gone.
        kept = [move for move in moving if move.owner != machine.cluster]

        def plan(state: ConfigState) -> StateChange:
            membership, machine = _find(state, call)
            changes.check_not_last(membership, machine)
            return {} if machine.state == "removed" else removal(state, machine)

        await self._commit(call, body, "machine.remove", plan, kept)
        stranded = pinned_to(state, machine.cluster) if _ends_cluster(membership, machine) else []
        return Reply(Departure(machine=machine.id, stranded_apps=stranded[:MAX_LISTED_APPS]))

    async def _forecast(
        self, state: ConfigState, call: ApiRequest, body: DepartureWrite
    ) -> list[Move]:
        """Return the apps that would move, unless the caller has accepted that they do."""
        if body.placement == "rebalance":
            return []
        membership, machine = _find(state, call)
        before = changes.serving_clusters(membership)
        after = changes.serving_clusters(membership, without=machine.id)
        moving = await forecast_moves(state, before, after)
        if moving and body.placement is None:
            raise choice_required(moving)
        return moving

    async def _commit(
        self,
        call: ApiRequest,
        body: DepartureWrite,
        action: str,
        plan: ChangePlan,
        pins: Sequence[Move],
    ) -> None:
        if body.dry_run:
            return
        store = store_of(self._context)
        await pin_apps(store, pins)
        committed = await store.commit(plan)
        if committed.change:
            after = {"placement": body.placement}
            await self._context.audit.record(call, action, call.path, before=None, after=after)


def running_machines(context: Context) -> set[str]:
    """Return the IDs of the machines whose gateways are reporting."""
    others = context.heartbeat.presence()
    running = {item.report.gateway for item in others if not (item.silent or item.report.leaving)}
    return running | {context.settings.gateway}


def _find(state: ConfigState, call: ApiRequest) -> tuple[Membership, Machine]:
    membership = current_membership(state)
    machine = membership.machine(call.path["gateway"])
    if machine is None:
        raise unknown("machine", call.path["gateway"][:64])
    return membership, machine


def _ends_cluster(membership: Membership, machine: Machine) -> bool:
    return machine.cluster not in changes.serving_clusters(membership, without=machine.id)
