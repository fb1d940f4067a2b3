"""The API that applies and rolls back multi-record changes."""

import json
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from smartgw.base.change_fields import RECORD_SECTIONS
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.wording import summarize_names
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.parsing import validated
from smartgw.control.api.resources import etag_of, name_taken, store_of
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    newer_version,
    not_stored,
    refusal,
)
from smartgw.control.context import Context
from smartgw.features.apps.api.rules import advice_for, read_body
from smartgw.features.apps.records import (
    App,
    Policy,
    rules_key,
)
from smartgw.features.apps.rules_toml import with_text
from smartgw.features.apps.splits import HealthyHosts
from smartgw.features.changes.api.authorization import (
    authorize,
    authorize_names,
    can_access_past_change,
    can_access_record,
)
from smartgw.features.changes.api.changed_records import changed_records, past_records
from smartgw.features.changes.api.deletions import Deletions
from smartgw.features.changes.api.document import (
    AppliedChange,
    ChangeDocument,
    ChangeWrite,
    RollbackWrite,
    content_in,
    key_for_name,
    pointer_to,
    read_document,
)
from smartgw.features.changes.api.later_guards import with_later_guards
from smartgw.features.changes.api.people import rebased
from smartgw.features.changes.api.pruning import (
    adoption_advice,
    assignments_for_apply,
    assignments_for_rollback,
    check_prune_size,
    find_orphans,
    may_have_changed_zones,
    prune_effects,
    release_advice,
    stale_keys,
)
from smartgw.features.changes.api.zones import ZoneResults, apply_zones
from smartgw.features.changes.history import (
    PastRecord,
    declared,
    moved_apps,
    past_change,
    past_size,
)
from smartgw.features.changes.managers import (
    Assignments,
    Inventories,
    Manager,
    is_inventory,
    is_live,
)
from smartgw.features.changes.summaries import describe_effect
from smartgw.features.dns.api.zones import ZonesApi
from smartgw.features.dns.records import head_key
from smartgw.features.domains.feature import DomainsFeature
from smartgw.features.domains.records import DomainClaim
from smartgw.features.hosts.former_hosts import LostGrant, has_grants, lost_grant
from smartgw.features.rollouts.api.endpoints import RolloutsApi
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.effects import Effect
from smartgw.state.interface import (
    MAX_CHANGE,
    ChangeRefused,
    Committed,
    Conflict,
    NameTaken,
    StateUnavailable,
)
from smartgw.state.kinds import path_of
from smartgw.state.service import reserved_names
from smartgw.state.settings import SETTINGS
from smartgw.state.tenant_queue import TenantExecutor
from smartgw.transport.memory_limit import memory_limit
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.shell import shell

MAX_BYTES: Final = 8 << 20
_MAX_DIFFED_RECORDS: Final = 100
"""Each record of a past change takes several reads from NATS."""
_SESSIONS_NOT_ENDED: Final = (
    "the earlier sessions of the restored passwords could not be ended; to end them, set new "
    "passwords"
)
_ZONES_NOT_RESTORED: Final = (
    "a rollback does not restore zones; to undo a zone, apply its earlier file"
)
_STORED_RESPONSE = ResponseSpec(
    200, "The change was stored, had no effect, or passed a dry run.", AppliedChange
)


@dataclass(slots=True)
class _ChangePlan:
    """A change that has been resolved against the current state.

    Attributes:
        document: The records to write and delete, including pruned records.
        assignments: The manager of each record after the change.
        orphans: The keys of managed records that the change omits but does not prune.
        advice: Warnings for the caller.
    """

    document: ChangeDocument
    assignments: Assignments
    orphans: Sequence[str] = ()
    advice: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class _Outcome:
    """A change that was stored or, in a dry run, validated."""

    planned: _ChangePlan
    committed: Committed
    rollout: dict[str, Any] | None


type EndRevivedSessions = Callable[[Committed, float], Awaitable[bool]]
"""See `SignInFeature.end_revived_sessions`."""


class ApplyApi(Endpoints, tag="changes"):
    """Applies and rolls back multi-record changes."""

    def __init__(
        self,
        gateway: Context,
        deletions: Deletions,
        zones: ZonesApi,
        domains: DomainsFeature,
        rollouts: RolloutsApi,
        end_revived_sessions: EndRevivedSessions,
    ) -> None:
        self._gateway = gateway
        self._end_revived_sessions = end_revived_sessions
        self._audit = gateway.audit
        self._deletions = deletions
        self._zones = zones
        self._domains = domains
        self._executor = TenantExecutor()
        self._rollouts = rollouts
        self._inventories = Inventories()
        self._max_memory = memory_limit(gateway.settings).check_bytes

    @endpoint(
        "POST",
        "/api/v3/changes",
        _STORED_RESPONSE,
        ResponseSpec(412, "A record does not match `if_match`. Nothing was stored."),
        takes=("application/json", "application/toml"),
        takes_model=ChangeWrite,
        most=MAX_BYTES,
        scope=OperationScope.TENANTS,
        dry_runs=True,
    )
    async def apply_change(self, call: ApiRequest) -> Reply:
        """Apply a multi-record change atomically.

        Accepts JSON or TOML with these optional fields: `apps` and `rules` (keyed by app ID),
        `enrollments` (keyed by `cluster/host`), `domains`, `zones` and `tenants` (keyed by name),
        `policies`, `plugins` (for all apps), `settings` (which needs the `admin` permission),
        `delete` (names such as `apps/shop`), `if_match`, `manager`,
        `prune`, `force`, `note`, `dry_run` and `rollout`. A change can contain up to 1,000 records,
        and either all or none of them are stored. Zones are the exception: they are stored first,
        one at a time, after the whole change has been validated.
        """
        _, body = await self._executor.run(
            call.tenants, read_body, call, _change_write, self._max_memory
        )
        durable = store_of(self._gateway)
        await authorize_names(call, body, durable)
        document = await self._executor.run(
            call.tenants,
            read_document,
            body,
            reserved_names(self._gateway.settings),
            call.service.permissions.only_tenant or DEFAULT_TENANT,
            self._max_memory,
        )
        resolve = partial(self._resolve, call, body, document)
        zones = ZoneResults()
        if document.zones or (body.prune and call.can_access(None)):
            # Zones cannot be part of the atomic write, so validate everything before storing them.
            preview = await self._commit(call, body, resolve, dry_run=True)
            files = preview.planned.document.zones
            zones = await apply_zones(self._zones, call, files, dry_run=True)
            if body.dry_run:
                return await self._respond(call, "change.apply", preview, zones, dry_run=True)
            before = preview.committed.before
            new_zones = {key for key in map(head_key, files) if key not in before.records}
            resolve = partial(resolve, new_zones=new_zones)
            zones = await apply_zones(self._zones, call, files, dry_run=False)
        try:
            outcome = await self._commit(call, body, resolve, dry_run=body.dry_run)
        except ChangeRefused as rejection:
            if not zones.changed:
                raise
            raise zones.explain(refusal(rejection)) from None
        except ApiError as error:
            raise zones.explain(error) from None
        return await self._respond(call, "change.apply", outcome, zones, dry_run=body.dry_run)

    def _resolve(
        self,
        call: ApiRequest,
        body: ChangeWrite,
        document: ChangeDocument,
        desired: ConfigState,
        new_zones: Collection[str] = (),
    ) -> _ChangePlan:
        """Authorize a document, then add the records to prune and the manager assignments."""
        authorize(call, document, desired, dry_run=body.dry_run)
        _check_preconditions(document, desired)
        inventories = self._inventories.at(desired)
        assign = partial(
            assignments_for_apply, rollout=body.rollout is not None, new_zones=new_zones
        )
        if body.manager is None or document.errors:
            return _ChangePlan(document, assign(document, desired, inventories, manager=None))
        tenants = None if call.tenants is None else tuple(sorted(call.tenants))
        manager = Manager(body.manager, tenants)
        managed = {
            key
            for key in inventories.keys_of(manager)
            if is_live(desired.record(key)) and can_access_record(call, desired, key)
        }
        orphans = find_orphans(document, desired, inventories, managed)
        if body.prune:
            if not body.force:
                check_prune_size(document, managed, orphans.deleted, manager)
            for effect in prune_effects(inventories, orphans.deleted):
                call.intent.warn(desired, effect)
            document = document.without(orphans.deleted)
        assignments = assign(document, desired, inventories, manager)
        advice = adoption_advice(desired, inventories, assignments, manager)
        if body.prune:
            assignments |= dict.fromkeys(orphans.released)
            advice += release_advice(orphans.released, manager)
        if body.prune and not managed:
            advice.append(f'manager "{manager.name}" had no records, so there is nothing to prune')
        # Remove stale keys only if something else is being written, so that reapplying an unchanged
        # document remains a no-op.
        if any(inventories.assignment_of(key) != new for key, new in assignments.items()):
            assignments = dict.fromkeys(stale_keys(desired, inventories, manager)) | assignments
        return _ChangePlan(document, assignments, () if body.prune else orphans.deleted, advice)

    @endpoint(
        "POST",
        "/api/v3/rollbacks",
        _STORED_RESPONSE,
        ResponseSpec(404, "The change is not in the history."),
        scope=OperationScope.TENANTS,
        dry_runs=True,
    )
    async def roll_back(self, call: ApiRequest, body: RollbackWrite) -> Reply:
        """Roll back a change.

        Creates a new change that restores the previous value of each record. If any record has been
        modified since, the request fails with 409 `changed_since` unless `force` is set.
        """
        started = time.time()
        outcome = await self._roll_back(call, body)
        has_ended = body.dry_run or await self._end_revived_sessions(outcome.committed, started)
        reply = await self._respond(
            call, "change.rollback", outcome, ZoneResults(), dry_run=body.dry_run
        )
        if not has_ended:
            reply.body["advice"].append(_SESSIONS_NOT_ENDED)
        if body.dry_run and (author := call.intent.author) is not None:
            reply.body["effect"] = describe_effect(author.records, call.tenants)
            changed = reply.body["changed"]
            reply.body["changed"] = await self._executor.run(call.tenants, with_text, changed)
        return reply

    async def diff(self, call: ApiRequest, generation: int) -> list[dict[str, Any]]:
        """Return the `past_records` of a change, or none if the caller cannot read them now."""
        store = store_of(self._gateway)
        with suppress(ChangeRefused, StateUnavailable):
            if store.age == 0 and await past_size(store, generation) <= _MAX_DIFFED_RECORDS:
                past = await past_change(store, generation) or ()
                if await can_access_past_change(call, past, store, generation):
                    return await self._executor.run(call.tenants, past_records, past)
        return []

    async def rehearse_rollback(self, call: ApiRequest, generation: int, *, force: bool) -> None:
        """Check a rollback, and leave its records and effects with the author of `call`.

        Raises ApiError, ChangeRefused or StateUnavailable.
        """
        body = RollbackWrite(generation=generation, force=force, dry_run=True)
        await self._roll_back(call, body, is_rehearsal=True)

    async def _roll_back(
        self, call: ApiRequest, body: RollbackWrite, *, is_rehearsal: bool = False
    ) -> _Outcome:
        try:
            past = await past_change(store_of(self._gateway), body.generation)
            if past and not await can_access_past_change(
                call, past, store_of(self._gateway), body.generation
            ):
                past = None
        except ChangeRefused:
            if call.can_access(None):
                raise
            past = None  # ownership cannot be verified
        if past is None:
            message = f"generation {body.generation} is not in the change history"
            raise ApiError(404, "unknown_change", message, pointer="/generation")
        moved = moved_apps(past)
        lost = {
            item.key: grant
            for item in past
            if (grant := lost_grant(item.before, item.after, moved))
        }
        records = [item for item in past if not is_inventory(item.key) and item.key not in lost]
        document = ChangeDocument(
            contents={item.key: item.before if is_live(item.before) else None for item in records},
            undone={item.key: item.after for item in records},
            undone_at=past[-1].time,
            sources=_sources_for_rollback(records),
            lost_grants=await self._restorable_grants(lost, body.generation),
        )
        await self._warn_about_reused_ids(call, document, body.generation)
        body = body.model_copy(update={"note": body.note or f"undoes {body.generation}"})

        def resolve(desired: ConfigState) -> _ChangePlan:
            authorize(call, document, desired, dry_run=body.dry_run)
            latest = [rebased(desired, item) for item in records]
            _check_not_modified(desired, () if body.force else latest)
            for item in latest:
                if isinstance(item.before, Policy) and item.key in document.contents:
                    document.contents[item.key], document.undone[item.key] = item.before, item.after
            inventories = self._inventories.at(desired)
            assignments = assignments_for_rollback(
                past, inventories, partial(can_access_record, call, desired)
            )
            if body.rollout is not None:  # the records stay until the rollout is complete
                deleted = {key for key, content in document.contents.items() if content is None}
                assignments = {key: item for key, item in assignments.items() if key not in deleted}
            warn = call.can_access(None) and may_have_changed_zones(past, inventories)
            return _ChangePlan(document, assignments, advice=[_ZONES_NOT_RESTORED] if warn else [])

        if (author := call.intent.author) is not None:
            author.undoes = body.generation
        return await self._commit(
            call,
            body,
            resolve,
            dry_run=body.dry_run,
            undone_at=document.undone_at,
            is_rehearsal=is_rehearsal,
        )

    async def _restorable_grants(
        self, lost: Mapping[str, LostGrant], generation: int
    ) -> list[LostGrant]:
        """Leave out a deleted grant that has been written since, as it may have been revoked."""
        durable = store_of(self._gateway)
        next_revision = generation - durable.state.generation_offset + 1
        return [
            replace(grant, was_deleted=False)
            if grant.was_deleted and await durable.past_write(next_revision, key)
            else grant
            for key, grant in lost.items()
        ]

    async def _warn_about_reused_ids(
        self, call: ApiRequest, document: ChangeDocument, generation: int
    ) -> None:
        """Require `force` if a rollback gives an app the hosts and keys of a later, deleted app."""
        durable = store_of(self._gateway)
        await durable.sync()
        state = durable.state
        next_revision = generation - state.generation_offset + 1
        for key, app in document.contents.items():
            if not isinstance(app, App) or key in state.records:
                continue
            if await durable.past_write(next_revision, key) and has_grants(state, app):
                message = (
                    f"the ID {app.app_id} has been used since, and the restored app gets the hosts "
                    "and API keys that name it now"
                )
                # A tenant sees only warnings about records that exist.
                restored, _ = state.with_change({key: app})
                call.intent.warn(restored, Effect(key, "exposed", message, needs_force=True))

    async def _commit(
        self,
        call: ApiRequest,
        body: ChangeWrite | RollbackWrite,
        resolve: Callable[[ConfigState], _ChangePlan],
        *,
        dry_run: bool,
        undone_at: float = 0.0,
        is_rehearsal: bool = False,
    ) -> _Outcome:
        """Store the change that `resolve` returns for the current state. Raises ApiError."""
        durable = store_of(self._gateway)
        planned = _ChangePlan(ChangeDocument(), {})

        is_full = False

        def inventories(desired: ConfigState) -> StateChange:
            return self._inventories.at(desired).assign(planned.assignments)

        def keeps_access(key: str) -> bool:
            # A restored app is not new, and a document's enrollments are meant for its apps.
            document = planned.document
            return key in document.undone or isinstance(document.contents.get(key), Enrollment)

        def plan(desired: ConfigState) -> StateChange:
            nonlocal planned, is_full
            planned = resolve(desired)
            change = planned.document.plan(desired, call.intent)
            change = with_later_guards(desired, change, planned.document.undone, call.intent)
            change = {**change, **self._deletions.released_claims(desired, change)}
            self._deletions.check(desired, change)
            # Put the inventories first, because the history names a change after its last record.
            full_change = desired.effective_change({**inventories(desired), **change})
            is_full = len(full_change) > MAX_CHANGE
            return change if is_full else full_change

        if (author := call.intent.author) is not None:
            author.note = body.note
            author.dry_run = body.dry_run
            author.review.forced = body.force
        intent = replace(
            call.intent, assigns_managers=True, keeps_access=keeps_access, undone_at=undone_at
        )
        rollout = None
        try:
            if is_rehearsal:
                committed = await durable.rehearse(plan, intent)
            elif body.rollout is None:
                committed = await durable.commit(plan, intent, dry_run=dry_run)
            else:
                committed, rollout = await self._rollouts.open(
                    replace(call, intent=intent), plan, body.rollout, body.note, dry_run=dry_run
                )
            if is_full and not dry_run:
                # The inventories did not fit in the batch. The new records are unmanaged until this
                # write completes.
                await durable.commit(inventories, intent)
                if author is not None:
                    author.generation = committed.generation
        except NameTaken as error:
            pointer = _conflict_pointer(planned.document, error)
            raise name_taken(call, durable.state, error, pointer) from None
        except Conflict:
            raise newer_version("a record of the change") from None
        except StateUnavailable as error:
            raise not_stored(error) from None
        return _Outcome(planned, committed, rollout)

    async def _respond(
        self, call: ApiRequest, action: str, outcome: _Outcome, zones: ZoneResults, *, dry_run: bool
    ) -> Reply:
        """Write a change to the audit log and build the API response."""
        document = outcome.planned.document
        committed = outcome.committed
        rollout = outcome.rollout
        changed = await self._executor.run(
            call.tenants, changed_records, document, committed, dry_run
        )
        call.intent.note_unchanged(
            committed.before, document.contents.keys() - committed.change.keys()
        )
        advice = [*outcome.planned.advice, *zones.advice]
        if not dry_run:
            advice += self._verify_domains(committed)
        if changed and not dry_run:
            action = action if rollout is None else "rollout.create"
            await self._audit.record_all(call, action, changed)
            changed = [
                item
                if item["record"] == SETTINGS
                else {"record": item["record"], "action": item["action"]}
                for item in changed
            ]
        elif committed.change and not dry_run:
            await self._audit_managers(call, outcome)
        if zones.changed and not dry_run:
            advice.append(_ZONES_NOT_RESTORED)
        healthy_hosts = self._gateway.extensions.healthy_hosts
        hosts = {app_id: healthy_hosts(app_id) for app_id in document.rules}
        advice += await self._executor.run(call.tenants, self._advice, document, hosts)
        if rollout is not None:
            advice += self._rollouts.immediate_warnings(committed)
            if rollout["waves"] == 1 and rollout["strategy"]["strategy"] != "immediate":
                advice.append(
                    "this rollout has a single wave, so the change is not tested on any traffic "
                    "before it completes; add a wave with fewer gateways or callers"
                )
        changed += zones.changed
        rollout_fields: dict[str, Any] = {}
        if rollout is not None and dry_run:
            rollout_fields["waves"] = [wave["reach"] for wave in rollout["plan"]]
        elif rollout is not None:
            rollout_fields["rollout"] = rollout
        etags = _etags(document, committed, store_of(self._gateway).state)
        return Reply(
            {
                "generation": committed.generation,
                "changed": changed,
                "unchanged": len(
                    document.keys()
                    - committed.change.keys()
                    - {key_for_name(item["record"]) for item in zones.changed}
                ),
                "orphaned": [*map(path_of, outcome.planned.orphans)],
                "advice": advice,
                "warnings": [],  # filled in as for every other write
                **({"etags": etags} if document.expected and not dry_run else {}),
                "dry_run": dry_run,
                **rollout_fields,
            }
        )

    async def _audit_managers(self, call: ApiRequest, outcome: _Outcome) -> None:
        """Write an audit log entry for a change that only moved records between managers."""
        inventories = self._inventories.at(outcome.committed.before)
        records = [
            {
                "record": path_of(key),
                "before": old and old.manager.name,
                "after": new and new.manager.name,
            }
            for key, new in outcome.planned.assignments.items()
            if (old := inventories.assignment_of(key)) != new
        ]
        await self._audit.record_all(call, "change.manager", records)

    def _verify_domains(self, committed: Committed) -> list[str]:
        """Schedule verification of newly claimed domains, and return the user's next steps."""
        advice = []
        for key, claim in committed.change.items():
            if isinstance(claim, DomainClaim) and is_live(claim) and not claim.served:
                if (watcher := self._domains.watcher()) is not None:
                    watcher.check_soon(key)
                advice.append(
                    f"{path_of(key)} is not served until it is verified; for the DNS records to "
                    f"add, run: {shell(t'smartgw domains show {claim.domain}')}"
                )
        return advice

    def _advice(self, document: ChangeDocument, hosts: Mapping[str, HealthyHosts]) -> list[str]:
        return [
            f"{path_of(rules_key(app_id))}: {advice['message']}"
            for app_id, rules in document.rules.items()
            for advice in advice_for(
                app_id, rules, self._gateway.settings.plugins.dir, hosts[app_id]
            )
        ]


def _change_write(value: object) -> ChangeWrite:
    assert isinstance(value, dict)
    # `read_document` validates the records one at a time, so they need not be copied here.
    records = {name: value[name] for name in RECORD_SECTIONS if isinstance(value.get(name), dict)}
    if isinstance(value.get("plugins"), list):
        records["plugins"] = value["plugins"]
    options = {name: value[name] for name in value if name not in records}
    body = validated(ChangeWrite, json.dumps(options).encode()).model_copy(update=records)
    if body.prune and body.manager is None:
        raise BadBody(("/prune", "requires a manager, which determines the records to prune"))
    return body


def _check_preconditions(document: ChangeDocument, desired: ConfigState) -> None:
    """Raise ApiError unless every record named in `if_match` is at the expected version."""

    def matches(key: str, etag: str | None) -> bool:
        if key not in document.contents:
            # The record is invalid, which is reported later, or belongs to another tenant.
            return etag is None or key in document.invalid
        if etag is None:
            return key not in desired.records
        stored = desired.stored(key)
        return stored is not None and etag_of(stored) == etag

    modified = [path_of(key) for key, etag in document.expected.items() if not matches(key, etag)]
    if modified:
        message = f"precondition failed for {summarize_names(modified)}; read the records again"
        raise ApiError(412, "precondition_failed", message, extra_fields={"records": modified})


def _etags(document: ChangeDocument, committed: Committed, current: ConfigState) -> dict[str, str]:
    """Return the ETags of the records in `if_match` that are still as the change left them."""
    return {
        path_of(key): etag_of(stored)
        for key in document.expected
        if document.contents.get(key) is not None
        and (stored := current.stored(key)) is not None
        and stored.record == committed.change.get(key, committed.before.record(key))
    }


def _sources_for_rollback(past: Sequence[PastRecord]) -> dict[str, str]:
    """Map each domain claim to restore to the app that the change moved the domain to."""
    holders = {
        item.after.domain: item.after.app_id
        for item in past
        if isinstance(item.after, DomainClaim) and item.after.served
    }
    return {
        item.key: holders[item.before.domain]
        for item in past
        if isinstance(item.before, DomainClaim) and item.before.domain in holders
    }


def _is_modified(desired: ConfigState, item: PastRecord) -> bool:
    current = content_in(desired, item.key)
    versions = [item.after, item.before]
    apps = [version for version in versions if isinstance(version, App)]
    if isinstance(current, App) and len(apps) == len(versions):
        # A later move is no obstacle, because a rollback keeps the current placement.
        return all(app.with_placement_of(current) != current for app in apps)
    return declared(current) not in map(declared, versions)


def _check_not_modified(desired: ConfigState, past: Sequence[PastRecord]) -> None:
    """Raise ApiError if a rollback would also undo later changes."""
    modified = [path_of(item.key) for item in past if _is_modified(desired, item)]
    if modified:
        raise ApiError(
            409,
            "changed_since",
            f"records changed since then: {summarize_names(modified)}; a forced rollback also "
            "undoes those "
            "changes",
            extra_fields={"records": modified},
        )


def _conflict_pointer(document: ChangeDocument, error: NameTaken) -> str:
    """Return the JSON pointer to the app name that caused a conflict."""
    for key, app in document.contents.items():
        if isinstance(app, App) and app.app_id != error.holder and error.name in app.claims:
            return pointer_to(key) + ("/label" if error.name == app.served_label else "/hostnames")
    return ""
