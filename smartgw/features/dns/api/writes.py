"""The steps shared by all zone changes (contract 8.6, 10.3).

A change is stored atomically, and the response lists its effects on DNS answers. A change that
cannot be stored is rejected with 400, 409, 412 or 503.
"""

import asyncio
import contextlib
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterator,
    Mapping,
    Sequence,
)
from dataclasses import dataclass, field
from typing import Any, Final, ParamSpec, TypeVar
from weakref import WeakValueDictionary

from smartgw.control.api.audit import Audit
from smartgw.control.api.operations import Call, Reply
from smartgw.control.api.resources import (
    etag_of,
    newer_version,
    no_state,
    not_stored,
    tags_of,
    unavailable,
)
from smartgw.control.api.responses import ApiError, Tags, holds
from smartgw.features.dns.catalog import Version
from smartgw.features.dns.records import ZoneHead, head_key, part_key
from smartgw.features.dns.service import Nameserver
from smartgw.features.dns.store import ZoneStore
from smartgw.state.desired import Skipped, Stored, is_newer
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_dns.dnssec.signed_zone import (
    SignedZone,
    check_children,
    check_delegation,
    check_signable,
    own_parent,
)
from smartgw_dns.dnssec.signing import UnsafeStep
from smartgw_dns.doh_json import differences_json, octets_of
from smartgw_dns.zones.catalog import DS, Catalog
from smartgw_dns.zones.changes import Differences, compare, compare_whole
from smartgw_dns.zones.edits import Change, EditRefused, difference, edit
from smartgw_dns.zones.lint import Finding
from smartgw_dns.zones.zone import DNAME, NS, Zone, text_of

P = ParamSpec("P")
T = TypeVar("T")

LARGE: Final = 2_000
"""Zones with more records are processed in a thread."""
_MANY: Final = 50
"""Above this many changed answers (100 us each), the response is built in a thread."""
_LONG: Final = 20_000
"""The same threshold in bytes of rdata, which take about 1 ms per 1,000 bytes."""
_NOTED: Final = 10
"""The maximum number of direct and of indirect answer changes in an audit log entry."""
_ATTEMPTS: Final = 6
_CATCH_UP: Final = 2.0
"""Seconds to wait for a concurrent change before the next attempt."""
_TURN: Final = 5.0
"""Maximum time that a write waits for earlier writes to the same zone."""
_NOTHING: Final = Differences((), (), complete=True)
_CONTENDED: Final = "the zone kept changing concurrently, so nothing was stored; try again"
_UNKNOWN: Final = "DNS zones are not loaded yet because NATS has not been reachable"


@dataclass(frozen=True, slots=True)
class Plan:
    """A planned change of a zone.

    Attributes:
        zone: the new zone, None to delete it.
        changes: the record sets to write, None for all.
        advice: warnings for the user.
    """

    zone: Zone | None
    changes: Sequence[Change] | None
    advice: Sequence[Finding] = ()


@dataclass(frozen=True, slots=True)
class ZoneChange:
    """A requested change of one zone.

    Attributes:
        origin: The name of the zone.
        make: Plans the change, given the current zone. Raises EditRefused or ApiError. It is called
            again after a conflict, possibly in a thread.
        action: The action in the audit log.
        dry_run: Report the effects without storing anything.
        subject: Further fields of the subject in the audit log.
        exists: Returns whether the changed object exists. By default that is the zone.
        large: The request is large, so it is processed in a thread.
        whole: The new zone replaces all of the old one.
        force: Delete a signed zone even if its parent still has a DS record.
    """

    origin: bytes
    make: Callable[[Version | None], Plan]
    action: str
    dry_run: bool
    subject: Mapping[str, str] = field(default_factory=dict)
    exists: Callable[[Version | None], bool] = lambda before: before is not None
    large: bool = False
    whole: bool = False
    force: bool = False


@dataclass(slots=True)
class _Attempt:
    """A change, planned against one version of its zone.

    Attributes:
        over: The stored head, if it differs from the head of `before`.
        large: Whether work on the zone runs in a thread.
        ends_signing: Whether the plan deletes a signed zone. Set by `_check`.
        effects: The answers that change. Set by `_check`.
    """

    change: ZoneChange
    dns: Nameserver
    before: Version | None
    over: Stored | Skipped | None
    plan: Plan
    large: bool
    ends_signing: bool = False
    effects: Differences = _NOTHING


class ZoneWrites:
    """Applies zone changes. `dns` returns the current DNS server."""

    def __init__(self, dns: Callable[[], Nameserver], audit: Audit) -> None:
        self._dns = dns
        self._audit = audit
        self._turns: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    def known(self) -> Nameserver:
        """Return the DNS server once its zones are loaded. Raises ApiError before that."""
        dns = self._dns()
        if dns.store is None:
            raise no_state()
        if not dns.known:
            raise unavailable(f"{_UNKNOWN}; try again")
        return dns

    def _writable(self) -> Nameserver:
        dns = self._dns()
        if dns.store is not None and not dns.known:
            raise not_stored(StateUnavailable(_UNKNOWN))
        return self.known()

    async def change(self, call: Call, change: ZoneChange) -> Reply:
        """Plan, check and commit a change if the request's conditions hold. Raises ApiError."""
        async with contextlib.nullcontext() if change.dry_run else self._turn(change.origin):
            match, none_match = tags_of(call, "If-Match"), tags_of(call, "If-None-Match")
            for _ in range(_ATTEMPTS):
                attempt = await self._plan(change, match, none_match)
                before = attempt.before
                if before is not None and attempt.plan.zone is before.zone and attempt.over is None:
                    return _reply(attempt, before)
                await self._check(attempt)
                if change.dry_run:
                    return await self._work(attempt.large, _reply, attempt, before)
                with contextlib.suppress(Conflict):
                    return await self._commit(call, attempt)
                if match is not None or none_match is not None:
                    message = "the zone was changed concurrently; read it again and retry"
                    raise ApiError(412, "precondition_failed", message)
            raise ApiError(409, "conflict", _CONTENDED)

    async def _plan(
        self, change: ZoneChange, match: Tags | None, none_match: Tags | None
    ) -> _Attempt:
        """Plan a change against the newest version of its zone."""
        dns = self._writable()
        before = await self._newest(dns, change.origin, dry_run=change.dry_run)
        over = _replaced(dns, change.origin, whole=change.whole)
        _check_conditions(match, none_match, before, there=change.exists(before))
        try:
            plan = await self._work(change.large or _is_large(before, None), change.make, before)
        except ApiError as error:
            raise self.explained(error, change.origin) from None
        large = change.large or _is_large(before, plan.zone)
        return _Attempt(change=change, dns=dns, before=before, over=over, plan=plan, large=large)

    async def _check(self, attempt: _Attempt) -> None:
        """Refuse a plan that would break DNSSEC, and find the answers that it changes."""
        dns, origin = attempt.dns, attempt.change.origin
        await self._work(attempt.large, _check_signed, dns.zones.catalog, attempt)
        attempt.ends_signing = attempt.plan.zone is None and dns.keys.signing(origin) is not None
        if attempt.ends_signing and not attempt.change.force:
            dns.hasten(origin)
            with _refusals():
                await dns.keys.check_end(origin, store=False)
        attempt.effects = await self._work(attempt.large, _compared, dns.zones.catalog, attempt)
        attempt.large = attempt.large or _is_long(attempt.effects)

    async def _commit(self, call: Call, attempt: _Attempt) -> Reply:
        """Store a checked plan and write the audit log. Raises Conflict."""
        change = attempt.change
        with _refusals():
            after = await _store(attempt)
        subject = {"zone": text_of(change.origin), **change.subject}
        states = await self._work(attempt.large, _states, attempt.before, after, attempt.effects)
        await self._audit.note(call.service, call.request_id, change.action, subject, *states)
        status = 200 if after is None or change.exists(attempt.before) else 201
        return await self._work(attempt.large, _reply, attempt, after, status)

    async def take_step(self, origin: bytes, step: Callable[[Nameserver], Awaitable[None]]) -> None:
        """Run a DNSSEC key operation, retrying after conflicts. Raises ApiError."""
        async with self._turn(origin):
            for _ in range(_ATTEMPTS):
                dns = self._writable()
                await self._newest(dns, origin, dry_run=False)
                with contextlib.suppress(Conflict), _refusals():
                    return await step(dns)
            raise ApiError(409, "conflict", _CONTENDED)

    def is_stored(self, origin: bytes) -> bool:
        """Return whether the store has a record of this zone, even an unreadable one."""
        store = self._dns().store
        return store is not None and head_key(origin) in store.durable.desired.records

    def explained(self, error: ApiError, origin: bytes) -> ApiError:
        """Return the error, adding a suggested fix if the zone's stored record is unreadable."""
        dns = self._dns()
        fault = dns.zones.faults.get(origin)
        if fault is None or dns.store is None or error.reason != "unknown_zone":
            return error
        newer = is_newer(dns.store.durable.desired.records.get(head_key(origin)))
        remedy = "upgrade this gateway" if newer else "import the zone again, or delete it"
        return error.saying(f"{error.message}: {fault}; {remedy}")

    @contextlib.asynccontextmanager
    async def _turn(self, origin: bytes) -> AsyncIterator[None]:
        """Serialize the changes of a zone, for a limited time.

        Concurrent changes would conflict in the store, and all but one would have to be repeated.
        """
        turn = self._turns.get(origin)
        if turn is None:
            turn = self._turns[origin] = asyncio.Lock()
        try:
            async with asyncio.timeout(_TURN):
                await turn.acquire()
        except TimeoutError:
            yield
            return
        try:
            yield
        finally:
            turn.release()

    async def newest(self, *, dry_run: bool) -> Catalog:
        """Return all zones, including recent changes of other gateways. Raises ApiError."""
        dns = self._writable()
        assert dns.store is not None
        await _look(dns.store, dry_run=dry_run)
        return dns.zones.catalog

    async def _newest(self, dns: Nameserver, origin: bytes, *, dry_run: bool) -> Version | None:
        """Return a zone, including recent changes of other gateways."""
        store = dns.store
        assert store is not None
        await _look(store, dry_run=dry_run)
        try:
            async with asyncio.timeout(_CATCH_UP):
                await dns.zones.reach(origin, store.durable.desired.revision)
        except TimeoutError:
            raise not_stored(
                StateUnavailable("the latest version of the zone is still being built")
            ) from None
        return dns.zones.version(origin)

    async def _work(self, large: bool, work: Callable[P, T], *args: P.args, **kw: P.kwargs) -> T:
        """Run `work`, in a thread if it is `large`, and convert zone errors to ApiError."""
        with _refusals():
            if large:
                return await self._dns().aside.run(work, *args, **kw)
            return work(*args, **kw)


async def _look(store: ZoneStore, *, dry_run: bool) -> None:
    """Catch up with other gateways' writes. A dry run proceeds even if NATS is unavailable."""
    try:
        await store.durable.look()
    except StateUnavailable as error:
        if not dry_run:
            raise not_stored(error) from None


@contextlib.contextmanager
def _refusals() -> Iterator[None]:
    """Convert exceptions that reject a change into ApiError."""
    try:
        yield
    except EditRefused as error:
        more = {"rule": error.why.value, "name": text_of(error.owner)}
        raise ApiError(409, "zone_rule_violation", str(error), more=more) from None
    except UnsafeStep as error:
        raise ApiError(409, error.reason, str(error)) from None
    except StateUnavailable as error:
        raise not_stored(error) from None


def _check_signed(catalog: Catalog, attempt: _Attempt) -> None:
    """Check that a plan leaves signed zones valid (8.11). Raises EditRefused, UnsafeStep."""
    before, zone, changes = attempt.before, attempt.plan.zone, attempt.plan.changes
    if zone is None:
        return
    if before is None and catalog.zones.get(zone.origin) is None:
        if isinstance(above := own_parent(catalog, zone.origin), SignedZone):
            check_delegation(above, zone)
    elif before is not None and before.signed is not None:
        if changes is None or any(change.rdtype in (NS, DS, DNAME) for change in changes):
            check_children(catalog, zone)
        check_signable(zone, None if changes is None else [one.owner.lower() for one in changes])


def edited(before: Version | None, changes: Sequence[Change]) -> Plan:
    """Return the plan for these changes. Raises EditRefused."""
    assert before is not None, "only an existing zone can be edited"
    return Plan(edit(before.zone, changes), changes)


def _is_large(before: Version | None, after: Zone | None) -> bool:
    # A zone that is split into parts is large in bytes, even if it has few records.
    if before is not None and (before.contents or before.zone.records > LARGE):
        return True
    return after is not None and after.records > LARGE


def _is_long(told: Differences) -> bool:
    shown = (*told.own, *told.others)
    return len(shown) > _MANY or sum(map(octets_of, shown)) > _LONG


def _replaced(dns: Nameserver, origin: bytes, *, whole: bool) -> Stored | Skipped | None:
    """Return the stored head of a zone whose latest version failed to apply, or None.

    Raises:
        ApiError: A newer gateway version wrote part of the zone, or the change does not replace
            the entire zone.
    """
    if origin not in dns.zones.faults or dns.store is None:
        return None
    records = dns.store.durable.desired.records
    found = records.get(head_key(origin))
    head = found.record if isinstance(found, Stored) else None
    parts = head.parts if isinstance(head, ZoneHead) else ()
    if any(map(is_newer, (found, *(records.get(part_key(origin, name)) for name in parts)))):
        raise newer_version("the zone")
    if isinstance(found, Stored) and not whole:
        fault = dns.zones.faults[origin]
        raise unavailable(
            f"the latest version of the zone could not be applied ({fault}), so nothing was "
            "stored; import the whole zone again, or delete it"
        )
    return found


async def _store(attempt: _Attempt) -> Version | None:
    """Store a plan, and return the new version of its zone."""
    store, before, plan = attempt.dns.store, attempt.before, attempt.plan
    assert store is not None
    if attempt.ends_signing:
        await attempt.dns.keys.set_ds(attempt.change.origin, None)
    if plan.zone is None:
        found = attempt.over or (None if before is None else before.head)
        assert found is not None, "the zone to delete must exist"
        await store.delete(attempt.change.origin, found)
        return None
    touched: Collection[bytes] | None = None
    if plan.changes is not None:
        touched = {change.owner.lower() for change in plan.changes} | {plan.zone.origin}
    head = await store.put(before, plan.zone, touched, over=attempt.over)
    return Version(plan.zone, head, ())


def _compared(catalog: Catalog, attempt: _Attempt) -> Differences:
    """Return the answers that a plan changes."""
    before, plan = attempt.before, attempt.plan
    if before is None and plan.zone is None:
        # The deleted zone was unreadable, so its previous answers are unknown.
        return Differences((), (), complete=False)
    if before is None or plan.zone is None:
        return compare_whole(catalog, None if before is None else before.zone, plan.zone)
    changes = plan.changes
    if changes is None:
        changes = difference(before.zone, plan.zone)
    return compare(before.zone, plan.zone, changes, catalog)


def _reply(attempt: _Attempt, now: Version | None, status: int = 200) -> Reply:
    """Build the response. `current` is the active version after the change or dry run."""
    etag = None if now is None else etag_of(now.head)
    zone, told = attempt.plan.zone, attempt.effects
    own, others = differences_json(told.own), differences_json(told.others)
    body = {
        "zone": text_of(attempt.change.origin),
        "serial": None if zone is None else zone.serial,
        "records": 0 if zone is None else zone.records,
        "etag": etag,
        "dry_run": attempt.change.dry_run,
        "changed": told is not _NOTHING,
        "direct": own,
        "indirect": others,
        "complete": told.complete and (len(own), len(others)) == (len(told.own), len(told.others)),
        "advice": [
            {"advice": one.advice.value, "name": text_of(one.name), "message": one.message}
            for one in attempt.plan.advice
        ],
    }
    return Reply(body, status, etag)


def _states(
    before: Version | None, after: Version | None, told: Differences
) -> tuple[dict[str, Any] | None, dict[str, Any] | None]:
    """Summarize both versions for the audit log, with the first answers that differ."""
    changed = differences_json((*told.own[:_NOTED], *told.others[:_NOTED]))
    answers = {
        when: {f"{one['name']} {one['type']}": one[when]["records"] for one in changed}
        for when in ("before", "after")
    }
    old, new = (
        None
        if version is None
        else {
            "serial": version.zone.serial,
            "records": version.zone.records,
            "etag": etag_of(version.head),
            "answers": answers[when],
        }
        for version, when in ((before, "before"), (after, "after"))
    )
    return old, new


def _check_conditions(
    match: Tags | None, none_match: Tags | None, now: Version | None, *, there: bool
) -> None:
    etag = None if now is None else etag_of(now.head)
    if not holds(match, if_none_match=None, current=etag):
        shown = "does not exist" if etag is None else f"has the ETag {etag}"
        raise ApiError(412, "precondition_failed", f"the zone {shown}; read it again")
    if not holds(if_match=None, if_none_match=none_match, current=etag if there else None):
        raise ApiError(
            412, "precondition_failed", "the zone or record set already exists; read it again"
        )
