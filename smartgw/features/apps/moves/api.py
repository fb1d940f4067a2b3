"""The API operations that move an app to another owner.

The app's record holds the whole state of a move, so any gateway can continue it. Each step is a
compare-and-swap that requires the ownership epoch which the step was decided on.
"""

import asyncio
import time
from collections.abc import Collection, Mapping
from dataclasses import replace
from itertools import count
from typing import Any, Final, Literal

from pydantic import Field

from smartgw.control.api.models import Id, Model
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.relay import ReadCall, gateway_query
from smartgw.control.api.resources import Records, store_of
from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import HEARTBEAT_SECONDS, GatewayReport
from smartgw.features.apps.moves.confirmations import (
    Obstacle,
    absent_gateways,
    ended_writes_of,
    obstacle_of,
    unheard_gateways,
    writing_clusters,
)
from smartgw.features.apps.placement import move_command
from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import APPS, App, app_key
from smartgw.proxy.worker.topics import HOST_COUNT
from smartgw.routing.clusters.placement import DRAIN_SECONDS
from smartgw.routing.clusters.view import Mode
from smartgw.state.kinds import Record
from smartgw_hosts.protocol.ids import ANY_CLUSTER
from smartgw_hosts.shell import shell
from smartgw_hosts.tasks import Tasks

CONFIRM_SECONDS: Final = 3.0
"""How long one request waits for the gateways to confirm a step."""
_POLL_SECONDS: Final = 0.02
_LISTEN_SECONDS: Final = HEARTBEAT_SECONDS + 2.0
"""How long a gateway must have been running to have received a report from every other gateway."""
_PATH: Final = "/api/v3/apps/{app_id}/move"
_COUNT_HOSTS: Final = gateway_query("count_app_hosts", "app")
"""Counts the healthy hosts of an app."""

type Obstacles = Mapping[str, Obstacle]
"""The gateways that have not confirmed a step, by name."""


class MoveWrite(Model):
    """The target and options of a move."""

    to: Id | None = Field(
        examples=["us-1"],
        description=(
            "The new owner: a cluster ID, or `any`. Null removes the pin, which returns the app to "
            "the cluster that the hash of its ID selects."
        ),
    )
    hold: bool = Field(
        default=False, description="Stop the writes, but do not change the owner yet."
    )
    force: bool = Field(
        default=False,
        description=(
            "Continue without the gateways that do not confirm within three seconds, or eight "
            "if they are draining. They may still send writes to the old owner."
        ),
    )
    owner_epoch: int | None = Field(
        default=None,
        ge=0,
        description=(
            "The `owner_epoch` of the previous response. If set, a repeated request fails instead "
            "of starting a new move if someone else has aborted this one."
        ),
    )


class UnconfirmedGateway(Model):
    """A gateway that has not confirmed a step of a move."""

    gateway: str = Field(examples=["eu-1/gw-2"])
    reason: Obstacle = Field(examples=["draining"])


class Move(Model):
    """The progress of a move."""

    app_id: str = Field(examples=["shop"])
    phase: Literal["pausing", "held", "moved", "aborted", "unchanged"] = Field(
        examples=["moved"],
        description=(
            "Writes are paused in `pausing` and `held`. Repeat the request while it is `pausing`."
        ),
    )
    owner: str | None = Field(examples=["us-1"], description="The current effective owner.")
    default_owner: str | None = Field(
        examples=["eu-1"], description="The owner that the app would have without a pin, if known."
    )
    owner_epoch: int = Field(examples=[2])
    moving_to: str | None = Field(
        examples=["us-1"], description="The target of the move, or null if the move has ended."
    )
    unconfirmed: list[UnconfirmedGateway] = Field(
        description="The gateways that have not confirmed the pause, or that `force` skipped."
    )
    not_resumed: list[UnconfirmedGateway] = Field(
        description="The gateways that have not applied the end of the move yet."
    )
    ended_writes: int = Field(
        examples=[0],
        description=(
            "How many writes the move has ended because they were still running after five "
            "seconds. The old owner may still be working on them."
        ),
    )


_MOVE: Final = ResponseSpec(200, "The progress of the move.", Move)


class MovesApi(Endpoints, tag="apps"):
    """Starts, continues and aborts moves."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._apps = Records(context, kind=APPS, name="app", shown=lambda _, app: _placement(app))
        context.api.relay.register(_COUNT_HOSTS, self._count_hosts)

    @endpoint(
        "POST",
        _PATH,
        _MOVE,
        ResponseSpec(
            409,
            "The target has no healthy host, the owner cannot confirm, or another move interfered.",
        ),
    )
    async def move_app(self, call: ApiRequest, body: MoveWrite) -> Reply:
        """Move an app to another owner.

        Pauses the app's writes, waits up to three seconds for every gateway to confirm that it has
        none in flight, and then changes the owner. Repeat the request to continue an unfinished
        move, on any gateway. Writes that are still running five seconds into the pause are ended.
        """
        app = await self._current(call)
        if app.moving_to is None and app.owner == body.to:
            return self._reply(call, app, "unchanged" if body.owner_epoch is None else "moved")
        if body.owner_epoch not in (None, app.owner_epoch):
            raise _superseded(app.app_id)
        target = body.to or self._hashed_owner(app)
        if app.moving_to not in (None, target):
            raise ApiError(
                409,
                "move_in_progress",
                f'app "{app.app_id}" is already moving to {app.moving_to}; finish that move, or '
                f"cancel it with: {shell(t'smartgw apps move {app.app_id} --abort')}",
            )
        if app.moving_to is None:
            await self._check_move(app, body)
            if not body.force:
                self._check_none_stopped(call, app)
            app = await self._step(
                call, app, "move_start", owner=app.owner, moving_to=target, unpinning=not body.to
            )
        unconfirmed = await self._wait_for_gateways(app)
        if body.force and Obstacle.DRAINING in unconfirmed.values():
            # A drain ends by itself, so `force` has no reason to skip a gateway that works.
            skipped = [name for name, why in unconfirmed.items() if why is not Obstacle.DRAINING]
            unconfirmed = await self._wait_for_gateways(app, skipped, timeout=DRAIN_SECONDS)
        ended = self._ended_writes(app, unconfirmed)
        # The move may have been aborted, or completed by another request, in the meantime.
        latest = await self._current(call)
        if latest.moving_to is None and latest.owner == body.to:
            return self._reply(call, latest, "moved")
        if latest.owner_epoch != app.owner_epoch:
            raise _superseded(app.app_id)
        if unconfirmed and not body.force:
            return self._reply(call, app, "pausing", unconfirmed, ended_writes=ended)
        if body.hold:
            return self._reply(call, app, "held", unconfirmed, ended_writes=ended)
        await self._check_move(app, body)
        if call.request.transport is None:
            # Whoever interrupted the command expects that the move can still be aborted.
            return self._reply(call, app, "pausing", unconfirmed, ended_writes=ended)
        action = "move_force" if unconfirmed else "move"
        app = await self._step(call, app, action, owner=body.to, moving_to=None)
        not_resumed = await self._wait_for_gateways(app, skipped=unconfirmed)
        return self._reply(call, app, "moved", unconfirmed, not_resumed, ended_writes=ended)

    @endpoint("DELETE", _PATH, _MOVE, ResponseSpec(409, "The app is not moving."))
    async def abort_move(self, call: ApiRequest) -> Reply:
        """Abort an app's move.

        Resumes the app's writes at its current owner.
        """
        app = await self._current(call)
        if app.moving_to is None:
            owner = self._context.view.owner(app.app_id, app.owner) or "unknown"
            raise ApiError(
                409, "not_moving", f'app "{app.app_id}" is not moving; its owner is {owner}'
            )
        app = await self._step(call, app, "move_abort", owner=app.owner, moving_to=None)
        return self._reply(call, app, "aborted", not_resumed=await self._wait_for_gateways(app))

    # ---- the record ----

    async def _current(self, call: ApiRequest) -> App:
        """Return the app in the call's path, including the latest change on any gateway."""
        app_id = call.path["app_id"]
        await store_of(self._context).sync()
        app = get_app(store_of(self._context).state, app_id)
        message = (
            f"app {app_id} is not registered; register it with: "
            f"{shell(t'smartgw apps create {app_id}')}"
        )
        missing = ApiError(404, "unknown_app", message)
        if app is None:
            raise missing
        call.allow(app.effective_tenant, missing)
        return app

    async def _step(
        self,
        call: ApiRequest,
        app: App,
        action: str,
        *,
        owner: str | None,
        moving_to: str | None,
        unpinning: bool = False,
    ) -> App:
        """Store the next step of a move, unless the placement has changed since `app` was read."""
        after = replace(
            app,
            owner=owner,
            owner_epoch=app.owner_epoch + 1,
            moving_to=moving_to,
            unpinning=unpinning,
        )

        def make(current: Record | None) -> App:
            if not isinstance(current, App) or _placement(current) != _placement(app):
                raise _superseded(app.app_id)
            return current.with_placement_of(after)

        move = replace(call, intent=replace(call.intent, moves_apps=True))
        await self._apps.change(move, app_key(app.app_id), make, {"app_id": app.app_id}, action)
        return after

    # ---- the target ----

    def _clusters(self) -> list[str]:
        """Return the clusters that can own apps."""
        view = self._context.view
        listed = () if view.clusters is None else view.clusters.clusters
        return sorted(item.id for item in listed if item.can_own_apps) or [view.own_id]

    def _hashed_owner(self, app: App) -> str:
        """Return the cluster that would own an app without its pin.

        Raises:
            ApiError: That cluster is unknown, or is not the target of the move in progress, where
                a database may already have been promoted.
        """
        view = self._context.view
        owner = view.own_id if view.mode is Mode.NONE else view.owner(app.app_id)
        if owner is None:
            raise ApiError(
                503,
                "directory_unknown",
                "the cluster directory is unavailable, so the hash cannot choose an owner; see "
                f"smartgw status{_pause_note(app)}",
            )
        if app.moving_to not in (None, owner):
            raise ApiError(
                409,
                "move_in_progress",
                f'app "{app.app_id}" is moving to {app.moving_to}, but the hash now chooses '
                f"{owner}{_pause_note(app)}. To finish the move with a pin, run: "
                f"{move_command(app.app_id, app.moving_to)}",
            )
        return owner

    async def _check_move(self, app: App, body: MoveWrite) -> None:
        """Raise ApiError unless the requested owner can serve the app."""
        if body.to is not None:
            await self._check_target(app, body.to, force=body.force)
        elif (target := self._hashed_owner(app)) != app.owner:
            await self._check_target(app, target, force=body.force)
            # The directory may have changed while the hosts were being counted.
            self._hashed_owner(app)
        if self._is_owner_unlisted(app) and not body.force:
            raise ApiError(
                409,
                "owner_unlisted",
                f'the owner "{app.owner}" is not in the cluster directory, so its gateways cannot '
                f"confirm the move; make sure that they are stopped, and add --force",
            )

    def _is_owner_unlisted(self, app: App) -> bool:
        return app.owner not in (None, ANY_CLUSTER, *self._clusters())

    async def _check_target(self, app: App, target: str, *, force: bool) -> None:
        """Raise ApiError unless the target is known and has a healthy host for the app."""
        clusters = self._clusters()
        note = _pause_note(app)
        is_known = target == ANY_CLUSTER or target in clusters
        # Without the directory, a whole cluster could be missing from the confirmations.
        if self._context.view.mode is Mode.UNKNOWN and not (force and is_known):
            raise ApiError(
                503,
                "directory_unknown",
                "the cluster directory is unavailable, so the other clusters are unknown; see "
                f"smartgw status, or move the app to {clusters[0]} with --force{note}",
            )
        if not is_known:
            message = f'unknown cluster "{target}"; choose {", ".join(clusters)} or any{note}'
            raise ApiError(400, "unknown_cluster", message, pointer="/to")
        candidates = clusters if target == ANY_CLUSTER else [target]
        if self._context.settings.cluster in candidates and await self._local_hosts(app.app_id):
            return
        answers = await self._context.api.relay.query_all(_COUNT_HOSTS, {"app": app.app_id})
        counts = [body for name, body in answers.items() if name.partition("/")[0] in candidates]
        if any(body and body.get("hosts") for body in counts):
            return
        where = "any cluster" if target == ANY_CLUSTER else f'cluster "{target}"'
        if counts or self._context.settings.cluster in candidates:
            advice = "start or undrain one first"
            message = f'app "{app.app_id}" has no healthy host in {where}; {advice}{note}'
        else:
            message = f"no gateway in {where} responded; see smartgw status{note}"
        raise ApiError(409, "no_healthy_host", message, pointer="/to")

    async def _local_hosts(self, app_id: str) -> int:
        counts = await self._context.data_plane.call_all(HOST_COUNT, app_id)
        return max(filter(None, counts), default=0)

    async def _count_hosts(self, call: ReadCall) -> Reply:
        return Reply({"hosts": await self._local_hosts(call.path["app"])})

    # ---- confirmations ----

    def _check_none_stopped(self, call: ApiRequest, app: App) -> None:
        """Raise ApiError instead of pausing writes for a confirmation that cannot arrive."""
        clusters = {item.id for item in writing_clusters(self._context.view, app.app_id, app.owner)}
        stopped = {
            item.report.name: Obstacle.STOPPED
            for item in self._context.heartbeat.presence()
            if item.report.leaving and item.report.cluster in clusters
        }
        if stopped:
            names = ", ".join(row["gateway"] for row in self._rows(call, stopped))
            raise ApiError(
                409,
                "gateway_stopped",
                f"nothing was changed, because a stopped gateway cannot confirm the move: {names}. "
                "Start it and try again, or add --force. If a skipped gateway later starts without "
                "reaching the others, it can send writes to the old owner, where they may be lost",
            )

    async def _wait_for_gateways(
        self, app: App, skipped: Collection[str] = (), timeout: float = CONFIRM_SECONDS
    ) -> Obstacles:
        """Wait for the gateways to confirm the app's record, and return those that have not."""
        state = store_of(self._context).state
        stored = state.stored(app_key(app.app_id))
        if stored is None:
            raise _superseded(app.app_id)
        generation = stored.revision + state.generation_offset
        remote = self._remote_gateways(app)
        deadline = time.monotonic() + timeout
        async with Tasks() as tasks:
            # While this task waits, gateways report the generation as soon as they have applied it.
            tasks.once(self._context.acks.wait(generation, timeout), name="move confirmations")
            while True:
                obstacles = self._obstacles(app, generation, remote)
                if obstacles.keys() <= set(skipped) or time.monotonic() >= deadline:
                    return obstacles
                await asyncio.sleep(_POLL_SECONDS)

    def _remote_gateways(self, app: App) -> dict[str, bool]:
        """Return whether each registered remote gateway serves an app."""
        return {
            name: app.effective_tenant in tenants
            for name, tenants in self._context.extensions.remote_gateways.registered().items()
        }

    def _ended_writes(self, app: App, unconfirmed: Obstacles) -> int:
        """Return how many writes were ended by the gateways that have confirmed an app's pause."""
        remote = self._remote_gateways(app)
        return sum(
            ended_writes_of(report, app.app_id)
            for report, _ in self._context.heartbeat.state_peers()
            if _serves_app(report, remote) and report.name not in unconfirmed
        )

    def _obstacles(self, app: App, generation: int, remote: Mapping[str, bool]) -> Obstacles:
        heartbeat = self._context.heartbeat
        others = heartbeat.presence()
        silent = {item.report.name for item in others if item.silent}
        reports = [report for report, _ in heartbeat.state_peers()]
        obstacles = {
            report.name: obstacle
            for report in reports
            if _serves_app(report, remote)
            and (
                obstacle := obstacle_of(
                    report, app.app_id, generation, silent=report.name in silent
                )
            )
        }
        if app.moving_to is not None:
            reports += (item.report for item in others if item.report.leaving)
            unheard = unheard_gateways(reports, self._clusters(), remote)
            obstacles |= dict.fromkeys(unheard, Obstacle.SILENT)
            for cluster in writing_clusters(self._context.view, app.app_id, app.owner):
                members = self._context.extensions.members_of(cluster.id)
                if members:
                    obstacles.pop(f"{cluster.id}/*", None)  # they are listed by name instead
                obstacles |= absent_gateways(cluster, members, reports, app.app_id, generation)
            if self._is_owner_unlisted(app):
                obstacles[f"{app.owner}/*"] = Obstacle.SILENT
            if time.time() < self._context.started_at + _LISTEN_SECONDS:
                obstacles.setdefault(heartbeat.name, Obstacle.STARTING)
        return obstacles

    def _reply(
        self,
        call: ApiRequest,
        app: App,
        phase: str,
        unconfirmed: Obstacles | None = None,
        not_resumed: Obstacles | None = None,
        ended_writes: int = 0,
    ) -> Reply:
        return Reply(
            {
                "app_id": app.app_id,
                "phase": phase,
                "owner": self._context.view.owner(app.app_id, app.owner),
                "default_owner": self._context.view.owner(app.app_id),
                "owner_epoch": app.owner_epoch,
                "moving_to": app.moving_to,
                "unconfirmed": self._rows(call, unconfirmed or {}),
                "not_resumed": self._rows(call, not_resumed or {}),
                "ended_writes": ended_writes,
            }
        )

    def _rows(self, call: ApiRequest, obstacles: Obstacles) -> list[dict[str, str]]:
        """Describe gateways. For a tenant, all but its own remote gateways are numbered."""
        visible = {
            report.name
            for report, _ in self._context.heartbeat.state_peers()
            if _is_own_remote(call, report)
        }
        visible.update(
            f"remote/{name}"
            for name, tenants in self._context.extensions.remote_gateways.registered().items()
            if all(map(call.can_access, tenants))
        )
        numbers = count(1)
        return [
            {
                "gateway": name
                if call.can_access(None) or name in visible
                else f"platform/{next(numbers)}",
                "reason": obstacle.value,
            }
            for name, obstacle in sorted(obstacles.items())
        ]


def _serves_app(report: GatewayReport, remote: Mapping[str, bool]) -> bool:
    return not report.tenants or remote.get(report.gateway, False)


def _is_own_remote(call: ApiRequest, report: GatewayReport) -> bool:
    return bool(report.tenants) and all(map(call.can_access, report.tenants))


def _placement(app: App) -> dict[str, Any]:
    return {"owner": app.owner, "owner_epoch": app.owner_epoch, "moving_to": app.moving_to}


def _pause_note(app: App) -> str:
    return "" if app.moving_to is None else ". Writes stay paused until you finish or abort"


def _superseded(app_id: str) -> ApiError:
    message = (
        f'someone else has started, finished or aborted a move of app "{app_id}" in the meantime; '
        "check its owner with: smartgw apps show APP"
    )
    return ApiError(409, "move_superseded", message)
