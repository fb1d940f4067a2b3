"""The API that takes the machine of a gateway out of the installation."""

from collections.abc import Set
from dataclasses import replace
from typing import Final

from pydantic import Field

from smartgw.base.permissions import Permission
from smartgw.control.api.models import Id, Model
from smartgw.control.api.operations import ApiRequest, Endpoints, Reply, ResponseSpec, endpoint
from smartgw.control.api.resources import store_of
from smartgw.control.api.responses import unknown
from smartgw.control.context import Context
from smartgw.features.apps.records import app_key
from smartgw.features.gateways import changes
from smartgw.features.gateways.clusters.forecast import Move
from smartgw.features.gateways.lifecycle import Placement, current_membership, local_tokens, removal
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.ownership import (
    apps_to_place,
    choice_required,
    forecast_moves,
    pin_apps,
    pinned_to,
    place_apps,
    still_owns_apps,
)
from smartgw.features.gateways.records import MACHINES, Machine
from smartgw.features.gateways.takeover import TakeoverPlan
from smartgw.features.hosts.known_hosts import KnownHosts
from smartgw.features.hosts.registry.records import HostState
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.effects import Effect
from smartgw.state.interface import ChangeRefused, Intent
from smartgw.telemetry.readiness import Phase
from smartgw_hosts.protocol.ids import ANY_CLUSTER
from smartgw_hosts.shell import shell

MAX_AFFECTED_APPS: Final = 1_000


class DepartureWrite(Model):
    """The options for taking a machine out of the installation."""

    placement: Placement = None
    dry_run: bool = Field(default=False, description="Run the checks, but change nothing.")


class RemovalWrite(Model):
    """The options for removing machines."""

    along_with: list[Id] = Field(
        default=[],
        max_length=changes.MAX_MACHINES,
        description="Other machines that are down, which are removed in the same change.",
    )
    rejoining: list[Id] = Field(
        default=[],
        max_length=changes.MAX_MACHINES,
        description="Machines to remove that will join again, so their clusters keep their apps.",
    )
    to: Id | None = Field(
        default=None,
        description=(
            "The cluster that takes over the apps of a cluster that loses its last machine. "
            "Required if there are such apps, except in a dry run that leaves only one cluster."
        ),
    )
    force: bool = Field(default=False, description="Remove the machines even if they are running.")
    dry_run: bool = Field(default=False, description="Run the checks, but change nothing.")


class Departure(Model):
    """A machine that is leaving."""

    machine: Id = Field(examples=["gw-2"])
    hands_over_apps: bool = Field(
        examples=[False],
        description=(
            "Whether it is the last machine of a cluster that owns apps. Writes to those apps fail "
            "if its gateway is drained before it leaves."
        ),
    )
    diverting: bool = Field(
        examples=[False],
        description=(
            "Such a machine first reports that it is unready, until DNS failover and load "
            "balancers have dropped it. Repeat the request while this is true."
        ),
    )


class TakenOverApp(Model):
    """An app that a lost cluster owns, or whose move to a lost cluster is aborted."""

    app_id: str = Field(examples=["shop"])
    owner: str = Field(examples=["eu-1"])
    next_owner: str = Field(examples=["us-1"])
    has_standby: bool = Field(
        description="Whether the next owner has a healthy host for the app, or it needs no hosts."
    )


class MachineRemoval(Model):
    """The effects of removing machines."""

    machines: list[str] = Field(examples=[["gw-2"]])
    lost_clusters: list[str] = Field(examples=[["eu-1"]])
    to: str | None = Field(examples=["us-1"], description="The cluster that takes over, if known.")
    apps: list[TakenOverApp] = Field(
        description=f"Up to {MAX_AFFECTED_APPS:,} apps, starting with those without a standby."
    )
    app_count: int = Field(examples=[1], description="The number of apps, listed or not.")


_ERRORS: Final = (
    ResponseSpec(404, "The machine was not found."),
    ResponseSpec(409, "The machine cannot leave yet. The message suggests a fix."),
)


class MachinesApi(Endpoints, tag="gateways"):
    """Starts the departures of machines, which `MachineLifecycle` completes."""

    def __init__(self, context: Context, hosts: KnownHosts) -> None:
        self._context = context
        self._hosts = hosts

    @endpoint(
        "POST",
        "/api/v3/gateways/{gateway}/leave",
        ResponseSpec(200, "The machine is leaving.", Departure),
        *_ERRORS,
        permission=Permission.ADMIN,
    )
    async def leave_installation(self, call: ApiRequest, body: DepartureWrite) -> Reply:
        """Take a running machine out of the installation.

        The machine's gateway drains, and its record is deleted once its data has moved to the other
        machines. The warnings name the apps whose only host runs on the machine. This operation is
        idempotent. While `diverting` is true, the machine is unready but has not left: repeat the
        request, or undrain the gateway to cancel.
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
        self._warn_about_local_apps(state, machine, call.intent)
        is_own_machine = machine.id == self._context.settings.gateway
        diverting = False
        if owned and is_own_machine and not body.dry_run:
            # Other clusters forward writes to this gateway until its apps have new owners.
            if self._context.drain.phase is Phase.SERVING:
                await self._audit(call, "drain", {"phase": Phase.UNREADY.value})
            await self._context.drain.begin(hold=True)
            diverting = not self._context.drain.is_diverted
        if not (body.dry_run or diverting):
            store = store_of(self._context)
            if body.placement == "pin":
                await pin_apps(store, moving, call.intent)
            if (await store.commit(plan, call.intent)).change:
                await self._audit(call, "machine.leave", {"placement": body.placement})
        return Reply(
            Departure(machine=machine.id, hands_over_apps=bool(owned), diverting=diverting)
        )

    @endpoint(
        "POST",
        "/api/v3/gateways/{gateway}/remove",
        ResponseSpec(200, "The machines are being removed.", MachineRemoval),
        *_ERRORS,
        permission=Permission.ADMIN,
    )
    async def remove_machine(self, call: ApiRequest, body: RemovalWrite) -> Reply:
        """Remove machines that are down, and take over their apps.

        The other machines stop trusting their keys, and all gateway tokens are revoked. If a
        cluster loses its last machine, its apps are pinned to `to`, and all other apps keep their
        owners. This operation is idempotent, and a dry run needs no quorum.
        """
        store = store_of(self._context)
        dead = {call.path["gateway"], *body.along_with}
        names = dead.union(body.rejoining)

        def takeover_in(state: ConfigState) -> TakeoverPlan:
            membership = current_membership(state)
            self._check_removable(membership, names, must_be_down=set() if body.force else dead)
            plan = TakeoverPlan.of(membership, dead=dead, rejoining=names - dead, to=body.to)
            lost_apps = map(self._context.extensions.statuses.lost_apps, sorted(plan.lost))
            advised = (apps.target for apps in lost_apps if apps.target in plan.after)
            return replace(plan, advised=next(advised, None))

        if body.dry_run:
            return Reply(self._effects(store.state, takeover_in(store.state), names))
        await store.sync()
        # Apps move only if the caller has named their new owner.
        takeover = replace(takeover_in(store.state), to=body.to)
        effects = self._effects(store.state, takeover, names)

        def plan(state: ConfigState) -> StateChange:
            if takeover_in(state).after != takeover.after:
                message = "The set of clusters has just changed. Run the command again."
                raise ChangeRefused("change_in_progress", message)
            change: dict[str, object] = {}
            for machine in current_membership(state).trusted:
                if machine.id in names:
                    change.update(removal(state, machine))
            return change

        # The apps come first, because their owners cannot be derived once the cluster is gone.
        await place_apps(store, takeover, call.intent)
        if (await store.commit(plan, call.intent)).change:
            await self._audit(call, "machine.remove", effects.model_dump(exclude={"apps"}))
        return Reply(effects)

    def _warn_about_local_apps(self, state: ConfigState, machine: Machine, intent: Intent) -> None:
        """Warn about each app of `init --app` that no other host can serve.

        The machine's hosts are revoked only when its record is deleted, long after this call.
        """
        context = self._context
        tokens = local_tokens(state, machine)
        local_apps = {app_id for token in tokens for app_id in token.apps}
        local_hosts = {host_id for token in tokens for host_id, _ in token.hosts}
        served_here: set[str] = set()
        for host in self._hosts.all():
            if host.state is HostState.HEALTHY and host.host_id not in local_hosts:
                served_here |= local_apps.intersection(host.apps)

        def has_other_host(app_id: str, cluster: str) -> bool:
            if cluster == context.settings.cluster:
                return app_id in served_here
            # Another cluster's report does not tell the machine's hosts from the others.
            is_known = cluster != machine.cluster
            return is_known and context.extensions.statuses.has_standby(app_id, cluster)

        remaining = changes.serving_clusters(current_membership(state), without=machine.id)
        for app_id in filter(context.apps.is_active, local_apps):
            owner = context.apps.owner(app_id)
            clusters = {owner} if owner is not None and owner in remaining else remaining
            if any(has_other_host(app_id, cluster) for cluster in clusters):
                continue
            is_tied = len(clusters) < len(remaining)
            where = f", and has no other in its owner cluster {owner}" if is_tied else ""
            lost = "a host" if is_tied else "its only host"
            option = t" --cluster {owner}" if is_tied else t""
            message = (
                f"app {app_id} loses {lost} when {machine.id} leaves{where}; to serve it "
                "from another machine, run: " + shell(t"smartgw invite host --app {app_id}{option}")
            )
            intent.warn(state, Effect(app_key(app_id), "removed", message))

    def _check_removable(
        self, membership: Membership, names: Set[str], *, must_be_down: Set[str]
    ) -> None:
        running = running_machines(self._context)
        for name in sorted(names):
            machine = membership.machine(name)
            if machine is None:
                raise unknown("machine", name[:64])
            if name == self._context.settings.gateway:
                raise ChangeRefused(
                    "machine_running",
                    f'"{name}" is the machine that received this command. Run `smartgw gateways '
                    "leave` on it, or run this command on another gateway.",
                )
            changes.check_not_last(membership, machine)
            if machine.state == "active" and name in running and name in must_be_down:
                raise ChangeRefused(
                    "machine_running",
                    f'"{name}" was running a few seconds ago. If it has just failed, try again in '
                    "15 seconds. Otherwise, run `smartgw gateways leave` on it, which fails no "
                    "requests. If it is compromised, cut it off from the network and add --force.",
                )

    def _effects(
        self, state: ConfigState, takeover: TakeoverPlan, names: Set[str]
    ) -> MachineRemoval:
        statuses = self._context.extensions.statuses
        apps = []
        for app in apps_to_place(state, takeover):
            if takeover.involves(app):
                next_owner = takeover.next_owner(app)
                clusters = takeover.after if next_owner == ANY_CLUSTER else {next_owner}
                row = TakenOverApp(
                    app_id=app.app_id,
                    owner=takeover.owner_of(app),
                    next_owner=next_owner,
                    has_standby=any(statuses.has_standby(app.app_id, name) for name in clusters),
                )
                apps.append(row)
        return MachineRemoval(
            machines=sorted(names),
            lost_clusters=sorted(takeover.lost),
            to=takeover.to,
            apps=sorted(apps, key=lambda row: row.has_standby)[:MAX_AFFECTED_APPS],
            app_count=len(apps),
        )

    async def _forecast(
        self, state: ConfigState, call: ApiRequest, body: DepartureWrite
    ) -> list[Move]:
        """Return the apps that would move. If there are any, a placement is required."""
        membership, machine = _find(state, call)
        before = changes.serving_clusters(membership)
        after = changes.serving_clusters(membership, without=machine.id)
        moving = await forecast_moves(state, before, after)
        if moving and body.placement is None:
            raise choice_required(moving)
        return moving

    async def _audit(self, call: ApiRequest, action: str, after: object) -> None:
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
