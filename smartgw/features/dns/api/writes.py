"""The steps shared by all zone changes.

A change is stored atomically, and the response lists its effects on DNS answers. A change that
cannot be stored is rejected with 400, 409, 412 or 503.
"""

import asyncio
import contextlib
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Iterator,
    Mapping,
    Sequence,
)
from dataclasses import dataclass, field
from typing import Any, Final
from weakref import WeakValueDictionary

from smartgw.control.api.audit import Audit
from smartgw.control.api.conditions import Conditions
from smartgw.control.api.operations import ApiRequest, Reply
from smartgw.control.api.resources import etag_of, no_state
from smartgw.control.api.responses import (
    ApiError,
    newer_version,
    not_stored,
    state_conflict,
    unavailable,
)
from smartgw.features.dns.catalog import Version
from smartgw.features.dns.failover import DnsFailover
from smartgw.features.dns.records import ZoneHead, head_key, part_key
from smartgw.features.dns.service import Nameserver
from smartgw.features.dns.store import ZoneStore
from smartgw.state.config_state import Skipped, Stored, is_newer
from smartgw.state.interface import Conflict, Intent, StateUnavailable
from smartgw_dns.doh_json import difference_size, differences_json
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.changes import Differences, compare, compare_zone_presence
from smartgw_dns.zones.declarations import implied_changes, with_addresses
from smartgw_dns.zones.edits import Change, EditRefused, apply, difference, edit
from smartgw_dns.zones.lint import Finding
from smartgw_dns.zones.zone import Zone, text_of

LARGE_ZONE_RECORDS: Final = 2_000
"""Zones with more records are processed in a thread."""
_MAX_INLINE_ANSWERS: Final = 50
"""Responses with more changed answers than this are built in a thread. Each answer takes about 100
us.
"""
_MAX_INLINE_BYTES: Final = 20_000
"""Responses with more bytes of rdata than this are built in a thread. Each 1,000 bytes take about 1
ms.
"""
_MAX_AUDITED_ANSWERS: Final = 10
"""Maximum number of changed answers in an audit log entry. Direct and indirect changes are limited
separately.
"""
_MAX_ATTEMPTS: Final = 6
_CATCH_UP_TIMEOUT: Final = 2.0
"""Seconds to wait for a concurrent change before the next attempt."""
_LOCK_TIMEOUT: Final = 5.0
"""Maximum time that a write waits for earlier writes to the same zone."""
_NO_CHANGES: Final = Differences((), (), complete=True)
_CONTENDED: Final = "the zone kept changing concurrently, so nothing was stored; try again"
_NOT_LOADED: Final = "DNS zones are not loaded yet because NATS has not been reachable"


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
    """

    origin: bytes
    make: Callable[[Version | None], Plan]
    action: str
    dry_run: bool
    subject: Mapping[str, str] = field(default_factory=dict)
    exists: Callable[[Version | None], bool] = lambda before: before is not None
    large: bool = False
    whole: bool = False


@dataclass(slots=True)
class _Attempt:
    """A change, planned against one version of its zone.

    Attributes:
        over: The stored head, if it differs from the head of `before`.
        large: Whether work on the zone runs in a thread.
        effects: The answers that change. Set by `_find_effects`.
    """

    change: ZoneChange
    dns: Nameserver
    before: Version | None
    over: Stored | Skipped | None
    plan: Plan
    large: bool
    effects: Differences = _NO_CHANGES


class ZoneWrites:
    """Applies zone changes. `dns` returns the current DNS server."""

    def __init__(self, dns: Callable[[], Nameserver], audit: Audit, failover: DnsFailover) -> None:
        self._failover = failover
        self._dns = dns
        self._audit = audit
        self._locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    def loaded(self) -> Nameserver:
        """Return the DNS server once its zones are loaded. Raises ApiError before that."""
        dns = self._dns()
        if dns.store is None:
            raise no_state()
        if not dns.known:
            raise unavailable(f"{_NOT_LOADED}; try again")
        return dns

    def _writable(self) -> Nameserver:
        dns = self._dns()
        if dns.store is not None and not dns.known:
            raise not_stored(StateUnavailable(_NOT_LOADED))
        return self.loaded()

    async def change(self, call: ApiRequest, change: ZoneChange) -> Reply:
        """Plan and commit a change if the request's conditions hold. Raises ApiError."""
        async with contextlib.nullcontext() if change.dry_run else self._zone_lock(change.origin):
            for _ in range(_MAX_ATTEMPTS):
                attempt = await self._plan(change, call.conditions)
                before = attempt.before
                if before is not None and attempt.plan.zone is before.zone and attempt.over is None:
                    return _reply(attempt, before)
                await self._find_effects(attempt)
                if change.dry_run:
                    return await self._work(attempt.large, _reply, attempt, before)
                with contextlib.suppress(Conflict):
                    return await self._commit(call, attempt)
            raise state_conflict(_CONTENDED)

    async def _plan(self, change: ZoneChange, conditions: Conditions) -> _Attempt:
        """Plan a change against the newest version of its zone."""
        dns = self._writable()
        before = await self._newest(dns, change.origin, dry_run=change.dry_run)
        over = _unapplied_head(dns, change.origin, whole=change.whole)
        etag = None if before is None else etag_of(before.head)
        conditions.check("zone or record set", etag, exists=change.exists(before))
        try:
            plan = await self._work(change.large or _is_large(before, None), change.make, before)
        except ApiError as error:
            raise self.with_hint(error, change.origin) from None
        large = change.large or _is_large(before, plan.zone)
        plan = await self._work(large, self.apply_declarations, before, plan)
        return _Attempt(change=change, dns=dns, before=before, over=over, plan=plan, large=large)

    def apply_declarations(self, before: Version | None, plan: Plan) -> Plan:
        """Check the plan's GATEWAYS records, and delete fixed addresses at their names.

        Raises EditRefused.
        """
        if plan.zone is None or not plan.zone.declared:
            return plan
        old = None if before is None else before.zone
        has_gateways = any(self._failover.known_addresses().values())
        implied = implied_changes(old, plan.zone, plan.changes, has_gateways=has_gateways)
        if not implied:
            return plan
        changes = None if plan.changes is None else [*plan.changes, *implied]
        return Plan(apply(plan.zone, implied), changes, plan.advice)

    async def _find_effects(self, attempt: _Attempt) -> None:
        attempt.effects = await self._work(
            attempt.large, _changed_answers, attempt.dns.catalog, attempt
        )
        attempt.large = attempt.large or _has_large_effects(attempt.effects)

    async def _commit(self, call: ApiRequest, attempt: _Attempt) -> Reply:
        """Store a plan and write the audit log. Raises Conflict."""
        change = attempt.change
        with _as_api_errors():
            after = await _store(attempt, call.intent)
        subject = {"zone": text_of(change.origin), **change.subject}
        states = await self._work(
            attempt.large, _audit_states, attempt.before, after, attempt.effects
        )
        await self._audit.record(call, change.action, subject, *states)
        status = 200 if after is None or change.exists(attempt.before) else 201
        return await self._work(attempt.large, _reply, attempt, after, status)

    def is_stored(self, origin: bytes) -> bool:
        """Return whether the store has a record of this zone, even an unreadable one."""
        store = self._dns().store
        return store is not None and head_key(origin) in store.state_store.state.records

    def stored_head(self, origin: bytes) -> ZoneHead | None:
        """Return the readable record of a zone, or None."""
        store = self._dns().store
        return None if store is None else store.head(origin)

    def with_hint(self, error: ApiError, origin: bytes) -> ApiError:
        """Return the error, adding a suggested fix if the zone's stored record is unreadable."""
        dns = self._dns()
        load_error = dns.zones.errors.get(origin)
        if load_error is None or dns.store is None or error.reason != "unknown_zone":
            return error
        newer = is_newer(dns.store.state_store.state.records.get(head_key(origin)))
        hint = "upgrade this gateway" if newer else "import the zone again, or delete it"
        return error.with_message(f"{error.message}: {load_error}; {hint}")

    @contextlib.asynccontextmanager
    async def _zone_lock(self, origin: bytes) -> AsyncIterator[None]:
        """Serialize writes to a zone, waiting at most `_LOCK_TIMEOUT` for the lock.

        Concurrent writes would conflict in the store, and all but one would have to be retried.
        """
        lock = self._locks.setdefault(origin, asyncio.Lock())
        try:
            async with asyncio.timeout(_LOCK_TIMEOUT):
                await lock.acquire()
        except TimeoutError:
            yield
            return
        try:
            yield
        finally:
            lock.release()

    async def newest(self, *, dry_run: bool) -> ZoneCatalog:
        """Return all zones, including recent changes of other gateways. Raises ApiError."""
        dns = self._writable()
        assert dns.store is not None
        await _sync(dns.store, dry_run=dry_run)
        return dns.zones.catalog

    async def _newest(self, dns: Nameserver, origin: bytes, *, dry_run: bool) -> Version | None:
        """Return a zone, including recent changes of other gateways."""
        store = dns.store
        assert store is not None
        await _sync(store, dry_run=dry_run)
        try:
            async with asyncio.timeout(_CATCH_UP_TIMEOUT):
                await dns.zones.wait_for_revision(origin, store.state_store.state.revision)
        except TimeoutError:
            raise not_stored(
                StateUnavailable("the latest version of the zone is still being built")
            ) from None
        return dns.zones.version(origin)

    async def _work[**P, T](
        self, large: bool, work: Callable[P, T], *args: P.args, **kw: P.kwargs
    ) -> T:
        """Run `work`, in a thread if it is `large`, and convert zone errors to ApiError."""
        with _as_api_errors():
            return await self._dns().executor.run(work, *args, **kw) if large else work(*args, **kw)


async def _sync(store: ZoneStore, *, dry_run: bool) -> None:
    """Catch up with other gateways' writes. A dry run proceeds even if NATS is unavailable."""
    try:
        await store.state_store.sync()
    except StateUnavailable as error:
        if not dry_run:
            raise not_stored(error) from None


@contextlib.contextmanager
def _as_api_errors() -> Iterator[None]:
    """Convert exceptions that reject a change into ApiError."""
    try:
        yield
    except EditRefused as error:
        details = {"rule": error.rule.value, "name": text_of(error.owner)}
        raise ApiError(409, "zone_rule_violation", str(error), extra_fields=details) from None
    except StateUnavailable as error:
        raise not_stored(error) from None


def plan_edit(before: Version, changes: Sequence[Change]) -> Plan:
    """Return the plan for these changes. Raises EditRefused."""
    return Plan(edit(before.zone, changes), changes)


def _is_large(before: Version | None, after: Zone | None) -> bool:
    # A zone that is split into parts is large in bytes, even if it has few records.
    was_large = before is not None and (
        bool(before.contents) or before.zone.records > LARGE_ZONE_RECORDS
    )
    return was_large or (after is not None and after.records > LARGE_ZONE_RECORDS)


def _has_large_effects(effects: Differences) -> bool:
    answers = (*effects.own, *effects.others)
    return (
        len(answers) > _MAX_INLINE_ANSWERS or sum(map(difference_size, answers)) > _MAX_INLINE_BYTES
    )


def _unapplied_head(dns: Nameserver, origin: bytes, *, whole: bool) -> Stored | Skipped | None:
    """Return the stored head of a zone whose latest version failed to apply, or None.

    Raises:
        ApiError: A newer gateway version wrote part of the zone, or the change does not replace
            the entire zone.
    """
    if origin not in dns.zones.errors or dns.store is None:
        return None
    records = dns.store.state_store.state.records
    stored = records.get(head_key(origin))
    head = stored.record if isinstance(stored, Stored) else None
    parts = head.parts if isinstance(head, ZoneHead) else ()
    if any(map(is_newer, (stored, *(records.get(part_key(origin, name)) for name in parts)))):
        raise newer_version("the zone")
    if isinstance(stored, Stored) and not whole:
        load_error = dns.zones.errors[origin]
        raise unavailable(
            f"the latest version of the zone could not be applied ({load_error}), so nothing was "
            "stored; import the whole zone again, or delete it"
        )
    return stored


async def _store(attempt: _Attempt, intent: Intent) -> Version | None:
    """Store a plan, and return the new version of its zone."""
    store, before, plan = attempt.dns.store, attempt.before, attempt.plan
    assert store is not None
    if plan.zone is None:
        stored = attempt.over or (None if before is None else before.head)
        assert stored is not None, "the zone to delete must exist"
        await store.delete(attempt.change.origin, stored, intent=intent)
        return None
    touched: Collection[bytes] | None = None
    if plan.changes is not None:
        touched = {change.owner.lower() for change in plan.changes} | {plan.zone.origin}
    head = await store.put(before, plan.zone, touched, over=attempt.over, intent=intent)
    return Version(plan.zone, head, ())


def _changed_answers(catalog: ZoneCatalog, attempt: _Attempt) -> Differences:
    before, plan = attempt.before, attempt.plan
    if before is None and plan.zone is None:
        # The deleted zone was unreadable, so its previous answers are unknown.
        return Differences((), (), complete=False)
    source = attempt.dns.address_source
    old = None if before is None else with_addresses(before.zone, source)
    new = None if plan.zone is None else with_addresses(plan.zone, source)
    if old is None or new is None:
        return compare_zone_presence(catalog, old, new)
    changes = difference(old, new) if plan.changes is None else plan.changes
    return compare(old, new, changes, catalog)


def _reply(attempt: _Attempt, current: Version | None, status: int = 200) -> Reply:
    """Build the response. `current` is the active version after the change or dry run."""
    etag = None if current is None else etag_of(current.head)
    zone, effects = attempt.plan.zone, attempt.effects
    own, others = differences_json(effects.own), differences_json(effects.others)
    body = {
        "zone": text_of(attempt.change.origin),
        "serial": None if zone is None else zone.serial,
        "records": 0 if zone is None else zone.records,
        "etag": etag,
        "dry_run": attempt.change.dry_run,
        "changed": effects is not _NO_CHANGES,
        "direct": own,
        "indirect": others,
        "complete": effects.complete
        and (len(own), len(others)) == (len(effects.own), len(effects.others)),
        "advice": [
            {"advice": item.advice.value, "name": text_of(item.name), "message": item.message}
            for item in attempt.plan.advice
        ],
    }
    return Reply(body, status, etag)


def _audit_states(
    before: Version | None, after: Version | None, effects: Differences
) -> tuple[dict[str, Any] | None, dict[str, Any] | None]:
    """Summarize the old and new zone for the audit log, including the first changed answers."""
    changed = differences_json(
        (*effects.own[:_MAX_AUDITED_ANSWERS], *effects.others[:_MAX_AUDITED_ANSWERS])
    )
    answers = {
        when: {f"{item['name']} {item['type']}": item[when]["records"] for item in changed}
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
