"""The operations that create, show and control rollouts."""

import contextlib
import re
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Final, Protocol

from smartgw.base.permissions import Permission
from smartgw.base.wording import summarize_names
from smartgw.control.api.models import rfc3339
from smartgw.control.api.operations import (
    Access,
    ApiRequest,
    BoundOperation,
    Endpoints,
    Operation,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.parsing import json_pointer
from smartgw.control.api.resources import no_state
from smartgw.control.api.responses import ApiError, BadBody, require_permission, unknown
from smartgw.control.context import Context
from smartgw.control.health.changes import PLATFORM_AUTHOR
from smartgw.features.apps.deleted import rollout_markers
from smartgw.features.apps.domain_keys import claim_of_key
from smartgw.features.apps.queries import apps_of_keys, get_app
from smartgw.features.apps.records import (
    RULE_PARTS,
    app_key,
)
from smartgw.features.apps.rules_toml import with_text
from smartgw.features.hosts.former_hosts import revoke_former_grants
from smartgw.features.rollouts.api.models import (
    PromoteQuery,
    RemoveGatewayQuery,
    RolloutList,
    RolloutListQuery,
    RolloutQuery,
    RolloutView,
)
from smartgw.features.rollouts.edits import Diff, change_document, diff_of, kept_diff
from smartgw.features.rollouts.machine import ActionRejected, RolloutMachine, initial_progress
from smartgw.features.rollouts.outcomes import RollbackOffer
from smartgw.features.rollouts.records import (
    ABORTED_BY,
    EDIT_PIECE,
    FIRST_PINNED_PIECE,
    MAX_STORED_ROLLOUTS,
    Rollout,
    RolloutProgress,
    RolloutState,
    active_rollouts,
    generation_of,
    rollout_in,
    rollouts_in,
)
from smartgw.features.rollouts.reports import ReportTracker
from smartgw.features.rollouts.service import RolloutEvents, Rollouts, advance
from smartgw.features.rollouts.settings import RolloutsConfig
from smartgw.features.rollouts.strategy import ALL, Strategy, adapt_strategy, describe_wave
from smartgw.features.rollouts.writes import (
    check_nothing_opens,
    check_rollout_quota,
    initial_records,
    next_id,
    split,
)
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import (
    MAX_CHANGE,
    ChangeOwners,
    ChangePlan,
    Committed,
    Intent,
    StateStore,
    StateUnavailable,
)
from smartgw.state.kinds import kind_at, kind_of, path_of
from smartgw.state.tenant_queue import TenantExecutor
from smartgw_hosts.shell import shell

_MAX_STORED_KEYS: Final = 20
"""Maximum number of record keys stored in a rollout's head."""
_ABORTED_BY: Final = re.compile(f"(?<={ABORTED_BY}).*", re.DOTALL)
_ROLLOUT_RESPONSE = ResponseSpec(200, "The rollout.", RolloutView)
_CONFLICT_RESPONSE = ResponseSpec(409, "The action is not valid in the rollout's current state.")


_ACTION_DESCRIPTIONS: Final = {
    "approve": "Each caller counts once. The author's own approval fails with 409 `self_approval`.",
    "start": "Starts the first wave. Fails with 409 `not_approved` if approvals are missing.",
    "promote": "Starts the next wave if paused, and otherwise fails with 409 `wave_in_progress`.",
    "retry": (
        "Retries the failed gateways. Fails with 409 `not_stopped` unless the rollout is stopped."
    ),
    "abort": (
        "Reverts all gateways to the old rules. Only removed users and changed passwords stay."
    ),
}
_ACTIONS_BY_STATE: Final = {
    RolloutState.WAITING: ["start", "abort"],
    RolloutState.RUNNING: ["abort"],
    RolloutState.PAUSED: ["promote", "abort"],
    RolloutState.STOPPED: ["retry", "abort"],
}


def _operation(action: str) -> Operation:
    return Operation(
        f"{action}_rollout",
        "POST",
        f"/api/v3/rollouts/{{rollout_id}}/{action}",
        f"{action.capitalize()} a rollout",
        (
            f"{_ACTION_DESCRIPTIONS[action]} Fails with 409 `rollout_finished` if the rollout has "
            "finished."
        ),
        "changes",
        Access.SERVICE,
        (_ROLLOUT_RESPONSE, _CONFLICT_RESPONSE),
        query=PromoteQuery if action == "promote" else None,
        permission=Permission.APPROVE if action == "approve" else Permission.ROLLOUT,
        scope=OperationScope.TENANTS,
    )


class ChangeOutcomes(Protocol):
    """What became of stored changes. The changes feature, which is built on this one, has it."""

    async def load(self) -> None:
        """Bring the history up to date."""

    def undone(self) -> dict[int, int]:
        """Return the generation of the rollback that has undone each change."""

    async def offer(self, call: ApiRequest, generation: int) -> RollbackOffer | None:
        """Return whether the caller can roll back a change, or None if that is not known."""

    async def diff(self, call: ApiRequest, generation: int) -> Diff:
        """Return the records of a change before and after it, as far as they are known."""


class RolloutsApi(Endpoints, tag="changes"):
    """Staged rollouts."""

    def __init__(self, gateway: Context, service: Callable[[], Rollouts | None]) -> None:
        self._gateway = gateway
        self._service = service
        self._audit = gateway.audit
        self._executor = TenantExecutor()
        self._outcomes: ChangeOutcomes | None = None

    def use_outcomes(self, outcomes: ChangeOutcomes) -> None:
        """Report whether finished rollouts have been undone, or can be."""
        self._outcomes = outcomes

    def routes(self) -> tuple[BoundOperation, ...]:
        return super().routes() + tuple(
            (_operation(action), partial(self._handle_action, action))
            for action in _ACTION_DESCRIPTIONS
        )

    async def open(
        self, call: ApiRequest, plan: ChangePlan, strategy: Strategy, note: str, *, dry_run: bool
    ) -> tuple[Committed, dict[str, Any] | None]:
        """Store a change's immediate settings, and create a rollout for the rest.

        Returns the entire change and the rollout, which is None if nothing is left to roll out.
        Raises BadBody and the errors of `StateStore.commit`.
        """
        require_permission(call.service.permissions, Permission.ROLLOUT)
        durable, rollouts = self._store_and_service()
        self._gateway.heartbeat.report_now()  # this gateway may not have reported its drain yet
        required_approvals = max(
            strategy.approvals, self._gateway.settings.section(RolloutsConfig).approvals
        )
        strategy = strategy.model_copy(update={"approvals": required_approvals})
        limited_to = call.service.permissions.tenants
        intent = replace(call.intent, rollout="")
        created: Rollout | None = None

        def pin(desired: ConfigState) -> StateChange:
            nonlocal created
            created = None
            change = desired.effective_change(plan(desired))
            # Repeat the checks in the write that pins the change. Otherwise, concurrent rollouts
            # could together exceed a quota.
            durable.rules.check(desired, change, intent)
            facts, rest = split(desired, change)
            check_nothing_opens(desired, facts)
            if not rest:
                return facts
            _check_domains(desired, facts)
            tenants = _tenants(desired, rest)
            gateways = _choose_gateways(call, rollouts.tracker, strategy, tenants)
            rollout_id, now = next_id(desired), time.time()
            keys = [key for key in rest if kind_of(key) != RULE_PARTS]
            adapted = adapt_strategy(strategy, gateways)
            created = Rollout(
                id=rollout_id,
                created=now,
                strategy=strategy,
                progress=initial_progress(rollout_id, adapted, gateways, desired.generation, now),
                author=call.service.subject,
                author_tenants=None if limited_to is None else tuple(sorted(limited_to)),
                request_id=call.request_id,
                note=note,
                tenants=tenants,
                by_operator=call.can_access(None),
                keys=tuple(keys[:_MAX_STORED_KEYS]),
                records=len(keys),
            )
            if not call.can_access(None):
                check_rollout_quota(desired, tenants or ())
            return {**facts, **initial_records(desired, created, rest, intent)}

        # Don't start a rollout whose change could not be stored on completion.
        preview = await durable.commit(plan, intent, dry_run=True)
        if rollouts.lease is not None and not dry_run:
            await rollouts.lease.claim()  # fail early if no leader can be elected
        if not dry_run:
            await _store_markers_and_revocations(durable, preview, pin, intent)
        stored = await durable.commit(pin, intent, dry_run=dry_run)
        # Report the effects of the whole change, not only of the part that is already stored.
        intent.review(preview.before, preview.change)
        if created is not None and (author := call.intent.author) is not None:
            author.rollout = created.id
        view = None if created is None else self._view(call, created)
        return Committed(stored.generation, preview.before, preview.change), view

    def immediate_warnings(self, committed: Committed) -> list[str]:
        """Return a warning for each record with settings that bypass the rollout."""
        facts, _ = split(committed.before, committed.change)
        return [
            (
                f"{path_of(key)}: some settings take effect immediately, and aborting the rollout "
                "does not revert them"
            )
            for key in facts
            if not kind_at(key).is_part
        ]

    @endpoint(
        "GET",
        "/api/v3/rollouts",
        RolloutList,
        description=(
            f"Returns the rollouts in progress and the last {MAX_STORED_ROLLOUTS}. To create one, "
            "apply a "
            "change with `rollout`."
        ),
        scope=OperationScope.TENANTS,
    )
    async def list_rollouts(self, call: ApiRequest, query: RolloutListQuery) -> Reply:
        """List rollouts."""
        call.require_permission()
        durable, rollouts = self._store_and_service()
        undone = await self._undone(rollouts_in(durable.state))
        desired = durable.state
        summaries = [
            _summary(call, item, desired, rollouts.tracker, undone.get(item.stored_as))
            for item in rollouts_in(desired)
            if _is_visible(call, item) and query.tenant in (None, *(item.tenants or ()))
        ]
        return Reply({"rollouts": summaries})

    @endpoint(
        "GET", "/api/v3/rollouts/{rollout_id}", _ROLLOUT_RESPONSE, scope=OperationScope.TENANTS
    )
    async def get_rollout(self, call: ApiRequest, query: RolloutQuery) -> Reply:
        """Get a rollout.

        Returns the rollout's state, each gateway's response, and the traffic under the old and new
        rules.
        """
        rollout = await self._find_or_sync(call)
        view = self._view(call, rollout, (await self._undone([rollout])).get(rollout.stored_as))
        if rollout.stored_as and self._outcomes is not None:
            offer = await self._outcomes.offer(call, rollout.stored_as)
            view["rollback"] = None if offer is None else offer.model_dump()
        if query.diff:
            diff = await self._diff(call, rollout)
            shown = diff[:_MAX_STORED_KEYS]
            view["diff"] = await self._executor.run(call.tenants, with_text, shown)
            if view["has_edit"]:
                view["edit"] = change_document(diff)
        return Reply(view)

    async def _undone(self, rollouts: Iterable[Rollout]) -> dict[int, int]:
        """Return `ChangeOutcomes.undone`, if any of these rollouts has stored a change."""
        if self._outcomes is None or not any(rollout.stored_as for rollout in rollouts):
            return {}
        await self._outcomes.load()
        return self._outcomes.undone()

    async def _diff(self, call: ApiRequest, rollout: Rollout) -> Diff:
        desired = self._store_and_service()[0].state
        for active, pinned in active_rollouts(desired):
            if active.id == rollout.id and active.progress.state is not RolloutState.COMPLETE:
                return await self._executor.run(call.tenants, diff_of, desired, pinned)
        is_complete = rollout.progress.state is RolloutState.COMPLETE
        if is_complete and rollout.stored_as and self._outcomes is not None:
            return await self._outcomes.diff(call, rollout.stored_as)
        return await self._executor.run(call.tenants, kept_diff, desired, rollout.id)

    async def _find_or_sync(self, call: ApiRequest) -> Rollout:
        with contextlib.suppress(ApiError):
            return self._find(call)
        # Another gateway may have just created it.
        with contextlib.suppress(StateUnavailable):
            await self._store_and_service()[0].sync()
        return self._find(call)

    async def _handle_action(self, action: str, call: ApiRequest) -> Reply:
        def apply_action(machine: RolloutMachine, rollout: Rollout) -> None:
            machine.perform(action, call.service.subject, rollout.author)
            if action == "promote" and call.query.wave not in (0, rollout.progress.wave):
                raise ActionRejected(
                    "wave_in_progress", f"the current wave is {rollout.progress.wave}"
                )

        return await self._run_action(call, action, apply_action)

    @endpoint(
        "POST",
        "/api/v3/rollouts/{rollout_id}/remove",
        _ROLLOUT_RESPONSE,
        _CONFLICT_RESPONSE,
        permission=Permission.ROLLOUT,
    )
    async def remove_from_rollout(self, call: ApiRequest, query: RemoveGatewayQuery) -> Reply:
        """Remove an unavailable gateway from a rollout.

        Fails with 409 `gateway_still_reporting` unless the gateway has not reported for 60 seconds,
        or for `ack_timeout` if that is shorter. If the gateway returns, it joins the last wave.
        """

        def apply_action(machine: RolloutMachine, rollout: Rollout) -> None:
            self._store_and_service()[1].tracker.remove(
                machine, rollout, query.gateway, time.monotonic()
            )

        return await self._run_action(call, "remove", apply_action, removed=query.gateway)

    async def _run_action(
        self, call: ApiRequest, action: str, apply_action: RolloutEvents, **details: str
    ) -> Reply:
        durable, _ = self._store_and_service()
        try:
            await durable.sync()
            before = self._find(call)
            after = await advance(durable, before.id, apply_action, call.intent) or before
        except ActionRejected as rejection:
            raise ApiError(409, rejection.reason, str(rejection)) from None
        if after != before:
            # Approvers are only counted, because tenants can read this change.
            snapshots = (
                {"state": item.state.value, "wave": item.wave, "approvals": len(item.approved_by)}
                for item in (before.progress, after.progress)
            )
            subject = {"rollout": after.id, **details}
            # The details name a gateway, which tenants may not see.
            tenants = () if details else after.tenants or ()
            owners = ChangeOwners({*tenants}, apps_of_keys(after.keys))
            if (author := call.intent.author) is not None:
                author.rollout = after.id
            await self._audit.record(call, f"rollout.{action}", subject, *snapshots, owners=owners)
        return Reply(self._view(call, after))

    def _find(self, call: ApiRequest) -> Rollout:
        rollout_id = call.path["rollout_id"]
        rollout = rollout_in(self._store_and_service()[0].state, rollout_id)
        if rollout is not None and rollout.tenants is None:
            call.allow(None)
        if rollout is None or not _is_visible(call, rollout):
            raise unknown("rollout", rollout_id)
        call.require_permission()
        return rollout

    def _view(
        self, call: ApiRequest, rollout: Rollout, undone_by: int | None = None
    ) -> dict[str, Any]:
        """Return a rollout as `RolloutView`. A tenant sees only its own remote gateways."""
        (durable, rollouts), progress = self._store_and_service(), rollout.progress
        tracker, platform = rollouts.tracker, call.can_access(None)
        reports, counts = tracker.step_reports(rollout), tracker.counts(rollout)
        has_both_variants = progress.wave and progress.state in _ACTIONS_BY_STATE
        is_finished = not generation_of(durable.state, rollout.id, FIRST_PINNED_PIECE)
        visible_gateways = {
            name
            for name, tenants in tracker.remote_gateways().items()
            if all(map(call.can_access, tenants))
        }
        gateways = [
            {
                "gateway": name,
                "wave": member.shares.count(0),
                "callers": 0 if undone_by else progress.share(name),
                "status": member.answer,
                "error": reports[name].refusal if name in reports else "",
            }
            for name, member in sorted(progress.members.items(), key=lambda m: m[1].shares.count(0))
            if platform or name in visible_gateways
        ]
        traffic: dict[str, Any] = {
            name: {"requests": count.requests, "errors": count.wrong}
            for name, count in counts._asdict().items()
        }
        if counts.old.requests or not counts.baseline.requests:
            traffic["baseline"] = None
        summary = _summary(call, rollout, durable.state, tracker, undone_by)
        return {
            **summary,
            "plan": _plan(progress, summary["state"]),
            "strategy": rollout.strategy.model_dump(),
            "approved_by": [_shown_actor(call, name) for name in progress.approved_by],
            "leader": tracker.leader(time.monotonic()) if platform and not is_finished else None,
            "gateways": gateways,
            "hidden_gateways": len(progress.members) - len(gateways),
            "traffic": traffic if has_both_variants else None,
        }

    def _store_and_service(self) -> tuple[StateStore, Rollouts]:
        durable, rollouts = self._gateway.store, self._service()
        if durable is None or rollouts is None:
            raise no_state()
        return durable, rollouts


def _choose_gateways(
    call: ApiRequest, tracker: ReportTracker, strategy: Strategy, tenants: tuple[str, ...] | None
) -> list[str]:
    """Return the gateways that take part in a new rollout. Raises BadBody."""
    gateways = tracker.eligible_gateways(tenants, time.monotonic())
    _check_waves(strategy, gateways)
    if call.can_access(None):
        # A tenant-operated remote gateway must not be able to fail the operator's rollout.
        members = {
            *tracker.eligible_gateways(None, time.monotonic()),
            *_named_gateways(strategy),
        }
        gateways = [name for name in gateways if name in members]
    return gateways


async def _store_markers_and_revocations(
    durable: StateStore, preview: Committed, pin: ChangePlan, intent: Intent
) -> None:
    """Store what must precede the rollout that `pin` creates for the previewed change."""
    created_records = {
        key: record for key, record in preview.change.items() if key not in preview.before.records
    }

    def revoke(desired: ConfigState) -> StateChange:
        # The first wave already serves a new app, long before its record is stored.
        revoked = revoke_former_grants(desired, created_records, intent)
        return dict(islice(revoked.items(), MAX_CHANGE))

    if rollout_markers(preview.before, preview.change) or revoke(preview.before):
        # These may not fit in the rollout's batch, so check it and store them first.
        await durable.commit(pin, intent, dry_run=True)
        by_gateway = replace(intent, author=None)
        await durable.commit(lambda desired: rollout_markers(desired, preview.change), by_gateway)
        while (await durable.commit(revoke, by_gateway)).change:
            pass


def _plan(progress: RolloutProgress, state: RolloutState) -> list[dict[str, str]]:
    """Return each wave as a `RolloutWave`. `state` is the one that callers are shown."""

    def status(wave: int) -> str:
        if wave > progress.wave:
            return "pending"
        if wave == progress.wave and (progress.has_failed or state is RolloutState.STOPPED):
            return "failed"
        if state.is_reverted:
            return "undone"
        return "done" if wave < progress.wave or state is RolloutState.COMPLETE else "current"

    def reach(wave: int) -> str:
        shares = [member.shares[wave] for member in progress.members.values()]
        return describe_wave([ALL] if wave == progress.waves else shares)

    return [{"reach": reach(wave), "status": status(wave)} for wave in range(1, progress.waves + 1)]


def _summary(
    call: ApiRequest,
    rollout: Rollout,
    desired: ConfigState,
    tracker: ReportTracker,
    undone_by: int | None,
) -> dict[str, Any]:
    """Return a rollout as `RolloutSummary`."""
    progress = rollout.progress
    state, actions = progress.state, _ACTIONS_BY_STATE.get(progress.state, [])
    if state is RolloutState.WAITING and len(progress.approved_by) < rollout.strategy.approvals:
        actions = ["approve", "abort"]
    if generation_of(desired, rollout.id, FIRST_PINNED_PIECE):  # until its records are stored
        if state is RolloutState.COMPLETE:
            state = RolloutState.RUNNING
        elif state.is_reverted and progress.wave:
            state = RolloutState.ROLLING_BACK
    reason = progress.why if call.can_access(None) else progress.public_why
    reason = _ABORTED_BY.sub(lambda actor: _shown_actor(call, actor[0]), reason)
    if undone_by and state is RolloutState.COMPLETE:
        state = RolloutState.ROLLED_BACK
        reason = f"it was completed, and then undone by change {undone_by}"
    elif undone_by:
        reason += f"; change {undone_by} has undone the rest"
    elif rollout.stored_as and state.is_reverted:
        reason += shell(
            t"; to undo the rest of the change, run: smartgw rollback {rollout.stored_as}"
        )
    knows_author = all(map(call.can_access, rollout.author_tenants or (None,)))
    return {
        "id": rollout.id,
        "tenants": list(rollout.tenants or ()),
        "state": state,
        "undone_by": undone_by,
        "has_failed": progress.has_failed,
        "has_edit": bool(generation_of(desired, rollout.id, EDIT_PIECE)),
        "wave": progress.wave,
        "waves": progress.waves,
        "generation": rollout.stored_as or progress.generation,
        "reason": reason or tracker.why_not_promoted(rollout, time.time()),
        "records": [*map(path_of, rollout.keys)],
        "record_count": rollout.records,
        "author": rollout.author if knows_author else PLATFORM_AUTHOR,
        "note": rollout.note if knows_author else "",
        "created_at": rfc3339(rollout.created),
        "changed_at": rfc3339(progress.since),
        "actions": actions,
    }


def _shown_actor(call: ApiRequest, name: str) -> str:
    """Hide the name of somebody who acted on a rollout from tenants, as it may be an operator's."""
    return name if call.can_access(None) or name == call.service.subject else "another user"


def _check_domains(desired: ConfigState, facts: StateChange) -> None:
    """Raise BadBody if a domain belongs to an app that the rollout has yet to create."""
    for key, record in facts.items():
        if record is None or (claim := claim_of_key(key)) is None:
            continue
        domain, app_id = claim
        if facts.get(app_key(app_id), get_app(desired, app_id)) is None:
            message = (
                f"domains are claimed immediately, but app {app_id} is not registered until "
                "the rollout is complete; add the domain afterward, or apply without a rollout"
            )
            raise BadBody((json_pointer(("domains", domain)), message))


def _check_waves(strategy: Strategy, gateways: list[str]) -> None:
    """Raise BadBody for an unknown gateway, whose wave would otherwise be skipped silently."""
    for number, wave in enumerate(strategy.waves or ()):
        if isinstance(wave.gateways, list) and (unknown_names := {*wave.gateways} - {*gateways}):
            message = (
                f"{summarize_names(unknown_names)}: unknown gateway; use CLUSTER/GATEWAY as "
                "listed by smartgw "
                "gateways"
            )
            raise BadBody((f"/rollout/waves/{number}/gateways", message))


def _named_gateways(strategy: Strategy) -> list[str]:
    """Return the gateways that are listed by name in a strategy's waves."""
    lists = (wave.gateways for wave in strategy.waves or () if isinstance(wave.gateways, list))
    return [name for names in lists for name in names]


def _tenants(desired: ConfigState, change: StateChange) -> tuple[str, ...] | None:
    """Return the tenants whose records change, or None if any record is the platform's."""
    owners = [
        state.tenants_of(record)
        for state in (desired, desired.with_change(change)[0])
        for key in change
        if (record := state.record(key)) is not None
    ]
    return tuple(sorted({name for tenants in owners for name in tenants})) if all(owners) else None


def _is_visible(call: ApiRequest, rollout: Rollout) -> bool:
    return all(map(call.can_access, rollout.tenants or (None,)))
