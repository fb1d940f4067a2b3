"""The API's operations that store many records as one, and undo that (contract 16.2, 16.14)."""

import json
from collections.abc import Callable, Iterator, Sequence
from hashlib import sha256
from typing import Any, Final

from smartgw.api import models
from smartgw.api.answers import ApiError
from smartgw.api.audit import Audit
from smartgw.api.changes.deletions import Deletions
from smartgw.api.changes.document import (
    ChangeDocument,
    content_in,
    name_of,
    pointer_to,
    read_document,
)
from smartgw.api.changes.names import authorize_names
from smartgw.api.changes.rights import authorise, sees_past
from smartgw.api.changes.rollouts import RolloutsApi
from smartgw.api.forms.changes import AppliedChange, ChangeWrite, RollbackWrite
from smartgw.api.gateway import GatewayView
from smartgw.api.operations import (
    About,
    Access,
    Bound,
    Call,
    Operation,
    Reply,
    ResponseSpec,
    validated,
)
from smartgw.api.records import name_taken, newer_version, no_state, not_stored
from smartgw.api.rules import advice_for, read_body
from smartgw.api.tenant_admission import TenantExecutor
from smartgw.callers.terms import OPEN
from smartgw.changes.history import Content, PastRecord, past_change
from smartgw.problems.events import named
from smartgw.state.desired import Desired, StateChange
from smartgw.state.durable import (
    ChangeRefused,
    Committed,
    Conflict,
    DurableState,
    NameTaken,
    StateUnavailable,
    authorship,
    note_standing,
)
from smartgw.state.records import App, encode
from smartgw.state.rule_records import rules_key

MAX_BYTES: Final = 8 << 20
_STORED = ResponseSpec(200, "Stored, or the same as before, or a dry run.", AppliedChange)
_REFUSED = ResponseSpec(409, "It does not fit the state. Nothing of it is stored.", models.Error)
_AWAY = ResponseSpec(503, "The change cannot be stored now.", models.Error)

APPLY = Operation(
    "apply_change",
    "POST",
    "/api/v3/changes",
    "Write and delete many records as one",
    "JSON or TOML with `apps` and `rules` by app id, `enrolments` by `cluster/host`, `plugins` for "
    "all apps, `delete` with names such as `apps/shop`, `note`, `dry_run` and `rollout`, each "
    "optional. Up to 1,000 records come into force together, or none of them is stored.",
    "changes",
    Access.SERVICE,
    (_STORED, _REFUSED, _AWAY),
    takes=("application/json", "application/toml"),
    most=MAX_BYTES,
    about=About.TENANTS,
    dry_runs=True,
)
ROLL_BACK = Operation(
    "roll_back",
    "POST",
    "/api/v3/rollbacks",
    "Undo a change",
    "Its records become what they were before it, in a new change. If one of them was changed "
    "since, this is 409 `changed_since`, unless `force` is set.",
    "changes",
    Access.SERVICE,
    (_STORED, ResponseSpec(404, "No such change is kept.", models.Error), _REFUSED, _AWAY),
    body=RollbackWrite,
    about=About.TENANTS,
    dry_runs=True,
)


class ApplyApi:
    """The operations are in `bounds`."""

    def __init__(self, gateway: GatewayView, audit: Audit, deletions: Deletions) -> None:
        self._gateway, self._audit, self._deletions = gateway, audit, deletions
        self._aside = TenantExecutor()
        self._rollouts = RolloutsApi(gateway, audit)
        self.bounds: tuple[Bound, ...] = ((APPLY, self._apply), (ROLL_BACK, self._roll_back))

    async def _apply(self, call: Call) -> Reply:
        _, body = await self._aside.run(call.tenants, read_body, call, _change_write)
        await authorize_names(call, body, self._durable())
        document = await self._aside.run(call.tenants, read_document, body)
        stored = await self._commit(call, document, body)
        return await self._answer(call, "change.apply", document, *stored, body.dry_run)

    async def _roll_back(self, call: Call) -> Reply:
        body: RollbackWrite = call.body
        try:
            past = await past_change(self._durable(), body.generation)
            if past and not await sees_past(call, past, self._durable(), body.generation):
                past = None
        except StateUnavailable as error:
            raise not_stored(error) from None
        except ChangeRefused:
            if call.sees(None):
                raise
            past = None  # nobody can tell whose it was
        if past is None:
            message = f"no change with the generation {body.generation} is kept"
            raise ApiError(404, "unknown_change", message, pointer="/generation")
        document = ChangeDocument(
            {one.key: one.before for one in past}, undone={one.key: one.after for one in past}
        )
        body = body.model_copy(update={"note": body.note or f"undoes {body.generation}"})
        guarded = () if body.force else past
        stored = await self._commit(
            call, document, body, lambda desired: _check_since(desired, guarded)
        )
        return await self._answer(call, "change.rollback", document, *stored, body.dry_run)

    async def _commit(
        self,
        call: Call,
        document: ChangeDocument,
        body: ChangeWrite | RollbackWrite,
        check: Callable[[Desired], None] = lambda _: None,
    ) -> tuple[Committed, dict[str, Any] | None]:
        """Store a document if `check` raises nothing for the state. Raises ApiError.

        Return the change, and its rollout if it has one.
        """
        durable = self._durable()
        if (by := authorship()) is not None:
            by.note = body.note
        if None in document.wanted.values():
            await self._deletions.prepare(durable.desired)

        def plan(desired: Desired) -> StateChange:
            authorise(call, document, desired, dry_run=body.dry_run)
            check(desired)
            change = document.plan(desired)
            self._deletions.check(desired, change)
            return change

        try:
            if body.rollout is None:
                return await durable.commit(plan, dry_run=body.dry_run), None
            return await self._rollouts.open(
                call, plan, body.rollout, body.note, dry_run=body.dry_run
            )
        except NameTaken as error:
            raise name_taken(call, durable.desired, error, _claimant(document, error)) from None
        except Conflict:
            raise newer_version("a record of the change") from None
        except StateUnavailable as error:
            raise not_stored(error) from None

    async def _answer(
        self,
        call: Call,
        action: str,
        document: ChangeDocument,
        committed: Committed,
        rollout: dict[str, Any] | None,
        dry_run: bool,
    ) -> Reply:
        """Write a change to the audit log, and return what it has done."""
        changed = await self._aside.run(call.tenants, _changed, document, committed, dry_run)
        note_standing(committed.before, document.wanted.keys() - committed.change.keys())
        if changed and not dry_run:
            action = action if rollout is None else "rollout.create"
            await self._audit.note_all(call.service, call.request_id, action, changed)
            changed = [{"record": one["record"], "action": one["action"]} for one in changed]
        advice = [*_opened(committed), *await self._aside.run(call.tenants, self._advice, document)]
        if rollout and rollout["waves"] == 1 and rollout["strategy"]["strategy"] == "staged":
            advice.append(
                "with one gateway, a staged rollout has a single wave, so no request tries the "
                "change before it is complete; use the canary strategy instead"
            )
        return Reply(
            {
                "generation": committed.generation,
                "changed": changed,
                "unchanged": len(document.wanted) - len(changed),
                "advice": advice if rollout is None else advice + self._rollouts.at_once(committed),
                "dry_run": dry_run,
                **({} if rollout is None else {"rollout": rollout}),
            }
        )

    def _advice(self, document: ChangeDocument) -> list[str]:
        return [
            f"{name_of(rules_key(app_id))}: {advice['message']}"
            for app_id, rules in document.rules.items()
            for advice in advice_for(app_id, rules, self._gateway.settings.plugins.dir)
        ]

    def _durable(self) -> DurableState:
        if (durable := self._gateway.durable) is None:
            raise no_state()
        return durable


def _change_write(value: object) -> ChangeWrite:
    return validated(ChangeWrite, json.dumps(value).encode())


def _check_since(desired: Desired, past: Sequence[PastRecord]) -> None:
    """Raise ApiError if a rollback would undo later changes too."""
    since = [
        name_of(one.key)
        for one in past
        if content_in(desired, one.key) not in (one.after, one.before)
    ]
    if since:
        message = f"changed since: {named(since)}; a rollback by force undoes that too"
        raise ApiError(409, "changed_since", message, more={"records": since})


def _claimant(document: ChangeDocument, error: NameTaken) -> str:
    """Return the pointer to the name that an app of a document cannot have."""
    for key, app in document.wanted.items():
        if isinstance(app, App) and app.app_id != error.holder and error.name in app.claims:
            return pointer_to(key) + ("/hostnames" if error.name in app.hostnames else "/label")
    return ""


def _changed(document: ChangeDocument, committed: Committed, whole: bool) -> list[dict[str, Any]]:
    """Return each changed record as `ChangedRecord`. Rules are a digest unless `whole`."""
    before = committed.before
    return [
        {
            "record": name_of(key),
            "action": _action(key in before.records, content is not None),
            "before": _shown(content_in(before, key), whole),
            "after": _shown(
                content if isinstance(content, bytes) else committed.change[key], whole
            ),
        }
        for key, content in document.wanted.items()
        if key in committed.change
    ]


def _opened(committed: Committed) -> Iterator[str]:
    """Yield advice on each closed app that a change opens. Its file may just lack a member."""
    for key, app in committed.change.items():
        before = committed.before.record(key)
        was_closed = isinstance(before, App) and (before.terms or OPEN).closed
        if was_closed and isinstance(app, App) and not (app.terms or OPEN).closed:
            yield f"{name_of(key)}: this opens the app to everybody; see callers and exposure"


def _action(was: bool, stays: bool) -> str:
    if not stays:
        return "delete"
    return "replace" if was else "create"


def _shown(content: Content, whole: bool) -> Any:
    if not content:
        return None
    if isinstance(content, bytes):
        # Plugins may have secrets.
        return json.loads(content) if whole else {"digest": sha256(content).hexdigest()[:16]}
    members = json.loads(encode(content))
    del members["v"]
    return members
