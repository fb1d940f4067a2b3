"""Tracks each tenant's resource usage.

The cost of a record is the amount that it counts toward each quota. When a record changes, its old
cost is subtracted from the tenant's account and its new cost is added.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from smartgw.base.creator import OPERATOR
from smartgw.base.secrets import Secret, find_secret_references
from smartgw.control.tenants.quotas import Quota
from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.domain_keys import DOMAINS
from smartgw.features.apps.expansion import UnusablePolicy
from smartgw.features.apps.facts import with_facts
from smartgw.features.apps.parsed import DocumentCache
from smartgw.features.apps.queries import (
    apps_with_policies,
    expand_policies,
    is_tenant_suspended,
)
from smartgw.features.apps.records import (
    App,
    Policy,
    RulesHead,
    RulesPart,
    app_key,
    rules_key,
    rules_part_key,
)
from smartgw.features.apps.rules_memory import rules_memory
from smartgw.features.dns.records import ZoneHead, zone_memory
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.kinds import Record, encode, kind_for
from smartgw.state.lookups import BY_APP

_FLAT_BYTES: Final = 1_000
"""Fixed size charged for a domain claim or remote gateway, since gateways update these records."""
_ITEM_MEMORY: Final = 100
_DONE: Final = object()
NO_TENANT: Final = ""
"""The account for the memory of the records that count toward no quota."""
_RECORD_MEMORY: Final = 1_000
_APP_MEMORY: Final = 2_000
"""An app's entries in the routing table and in this ledger."""
_APP_MEMORY_FACTOR: Final = 12
"""Apps and keys consist of short names, which take many times their size as objects."""
_SECRET_COPIES: Final = 3

type PendingChanges = Callable[[ConfigState, str], Iterable[tuple[str, StateChange]]]
"""Returns the ID and the uncommitted change of each of a tenant's rollouts."""


class _Window(NamedTuple):
    """Account key for the number of `rate_limit` entries with this window length."""

    seconds: int


class _SecretSize(NamedTuple):
    """Account key for the size of a secret in bytes."""

    name: str


class _Reference(NamedTuple):
    """Account key for the number of references to a secret in an app's rules."""

    app_id: str
    name: str


class _RulesMemory(NamedTuple):
    """Account key for the part of the memory that loaded rules take."""


_Item = Quota | _Window | _SecretSize | _Reference | _RulesMemory
Account = Counter[_Item]
type Deltas = Mapping[str, Account]
"""The effect of a change on each account that it touches. Amounts may be negative."""


class _RulesCost(NamedTuple):
    """What a rules document costs any app that uses it, and its references to each secret."""

    account: Account
    references: Counter[str]


class Growth(NamedTuple):
    """The usage of a quota before and after a change."""

    quota: Quota
    before: int
    after: int


class Memory(NamedTuple):
    """The bytes that a tenant's records take in a gateway, and the part of them for rules."""

    total: int
    rules: int

    def in_use(self, is_suspended: bool) -> int:
        """Return the bytes in use. Gateways do not load a suspended tenant's rules."""
        return self.total - self.rules if is_suspended else self.total


@dataclass(frozen=True, slots=True)
class _View:
    """A view of the state with a change applied, which is cheaper than `with_change`."""

    desired: ConfigState
    change: StateChange

    def record(self, key: str) -> Record | None:
        return self.change[key] if key in self.change else self.desired.record(key)

    def owners(self, record: Record | None) -> tuple[str, ...]:
        if record is None or (kind := kind_for(record)).quota is None:
            return ()
        parent = kind.parent(kind.key(record))
        return kind.tenants(record) if parent is None else self.owners(self.record(parent))

    def accounts(self, record: Record | None) -> tuple[str, ...]:
        """Return the accounts that are charged for a record."""
        return () if record is None else self.owners(record) or (NO_TENANT,)

    def app_charged_for_rules(self, record: Record) -> str | None:
        """Return the app whose `document` counts toward a record: its rules, or else the app."""
        if isinstance(record, App) and record.policy is not None:
            return record.app_id if self.record(rules_key(record.app_id)) is None else None
        return record.app_id if isinstance(record, RulesHead) else None

    def document(self, app_id: str) -> bytes:
        """Return an app's rules as workers load them, so that each use of a policy counts."""
        head, app = self.record(rules_key(app_id)), self.record(app_key(app_id))
        document = b"{}"
        if isinstance(head, RulesHead):
            parts = (self.record(rules_part_key(app_id, name)) for name in head.parts)
            document = head.content + b"".join(
                part.content for part in parts if isinstance(part, RulesPart)
            )
        if isinstance(app, App):
            with suppress(UnusablePolicy):
                return expand_policies(app, document, self.record) or b""
        return document


def tenants_touched(desired: ConfigState, change: StateChange) -> set[str]:
    """Return the tenants whose usage a change can affect."""
    views = (_View(desired, {}), _View(desired, change))
    return {name for view in views for key in change for name in view.owners(view.record(key))}


class Ledger:
    """The usage accounts of all tenants.

    A query first brings the accounts up to the state that it is given, at a cost proportional to
    the difference. A gateway keeps that difference small by running `catch_up` in slices.

    Attributes:
        memory: The bytes that each account's records take in a gateway.
        total_memory: Their sum.
    """

    def __init__(self) -> None:
        self._desired = ConfigState()
        self._unfinished: Iterator[None] = iter(())
        self._accounts: defaultdict[str, Account] = defaultdict(Counter)
        self._rules_costs = DocumentCache[_RulesCost](1 << 19)
        self._counted: tuple[ConfigState, StateChange, Deltas] = (self._desired, {}, {})
        self.memory: dict[str, int] = {}
        self.total_memory = 0

    def catch_up(self, desired: ConfigState) -> Iterator[None]:
        """Bring the accounts up to a state, one record in each step.

        A query between two steps finishes the work, and may leave the accounts at its own state.
        """
        started = False
        while True:
            if next(self._unfinished, _DONE) is not _DONE:
                yield
            elif started or desired is self._desired:
                return
            else:
                started, self._unfinished = True, self._steps(desired)

    def usage(
        self, desired: ConfigState, tenant: str, reserved: Account | None = None
    ) -> Counter[Quota]:
        """Return a tenant's usage, including what `Reservations` has `reserved` for it."""
        self._update(desired)
        account = self._account_of(tenant) + (reserved or Counter())
        usage = Counter({item: n for item, n in account.items() if isinstance(item, Quota)})
        expanded = _expanded(account)
        usage[Quota.RULES_BYTES] += expanded.total()
        usage[Quota.APP_SECRET_BYTES] = max(expanded.values(), default=0)
        usage[Quota.LIMIT_WINDOWS] = _windows(account)
        usage[Quota.MEMORY_BYTES] = _memory(account).total
        return usage

    def count(self, desired: ConfigState, change: StateChange) -> Iterator[None]:
        """Work out `deltas` in small steps. The result is kept for all checks of the change."""
        if self._counted[0] is not desired or self._counted[1] != change:
            deltas: defaultdict[str, Account] = defaultdict(Counter)
            for tenant, cost in self.differences(desired, change):
                deltas[tenant].update(cost)
                yield
            self._counted = desired, dict(change), dict(deltas)

    def deltas(self, desired: ConfigState, change: StateChange) -> Deltas:
        """Return the effect of a change on the accounts."""
        for _ in self.count(desired, change):
            pass
        return self._counted[2]

    def differences(
        self, desired: ConfigState, change: StateChange
    ) -> Iterator[tuple[str, Account]]:
        """Yield the amounts that a change adds to accounts, for one record at a time."""
        old, new = _View(desired, {}), _View(desired, change)
        for key in self._affected(old, new, change):
            yield from self._differences_at(old, new, key)

    def growth(
        self, desired: ConfigState, tenant: str, delta: Account, reserved: Account
    ) -> list[Growth]:
        """Return the quotas for which a tenant's entry in `deltas` increases usage.

        Memory is left out, because `MemoryBudget` checks it.
        """
        self._update(desired)
        if not +delta:
            return []
        before = self._account_of(tenant) + reserved
        after = before + delta
        increases = [
            Growth(quota, before[quota], after[quota])
            for quota in Quota
            if quota not in (Quota.RULES_BYTES, Quota.MEMORY_BYTES)
        ]
        old = _expanded(before)
        new = _expanded(after)
        increases += (Growth(Quota.APP_SECRET_BYTES, old[app_id], new[app_id]) for app_id in new)
        increases.append(
            Growth(
                Quota.RULES_BYTES,
                before=before[Quota.RULES_BYTES] + old.total(),
                after=after[Quota.RULES_BYTES] + new.total(),
            )
        )
        increases.append(Growth(Quota.LIMIT_WINDOWS, _windows(before), _windows(after)))
        return [item for item in increases if item.after > item.before]

    def memory_with(
        self, desired: ConfigState, tenant: str, delta: Account
    ) -> tuple[Memory, Memory]:
        """Return an account's memory use before and after a change, given its entry in `deltas`."""
        self._update(desired)
        account = self._account_of(tenant)
        return _memory(account), _memory(account + delta)

    def _account_of(self, tenant: str) -> Account:
        return self._accounts.get(tenant) or Counter()

    def _update(self, desired: ConfigState) -> None:
        for _ in self.catch_up(desired):
            pass

    def _steps(self, desired: ConfigState) -> Iterator[None]:
        old = _View(self._desired, {})
        new = _View(desired, {})
        changed = desired.records.changed_keys(self._desired.records)
        touched: set[str] = set()
        for key in self._affected(old, new, changed):
            for record in (old.record(key), new.record(key)):
                if isinstance(record, Tenant):
                    touched.add(record.tenant)  # it may have been suspended or resumed
            for tenant, cost in self._differences_at(old, new, key):
                self._apply_cost(tenant, cost)
                touched.add(tenant)
            yield
        for tenant in touched:
            size = _memory(self._account_of(tenant)).in_use(is_tenant_suspended(desired, tenant))
            self.total_memory += size - self.memory.pop(tenant, 0)
            if size:
                self.memory[tenant] = size
            yield
        self._desired = desired
        if self._counted[0] is not desired:
            self._counted = desired, {}, {}  # so that the earlier state can be freed

    def _apply_cost(self, tenant: str, cost: Account) -> None:
        account = self._accounts[tenant]
        for item, amount in cost.items():
            account[item] += amount
            if not account[item]:
                del account[item]
        if not account:
            del self._accounts[tenant]

    def _affected(self, old: _View, new: _View, changed: Iterable[str]) -> Iterator[str]:
        """Yield each key once whose record may have another cost or owner in the new state."""
        if not old.desired.records:
            yield from changed
            return
        seen: set[str] = set()
        for cause in changed:
            for key in (cause, *_dependents(old, new, cause)):
                if key not in seen:
                    seen.add(key)
                    yield key

    def _differences_at(self, old: _View, new: _View, key: str) -> Iterator[tuple[str, Account]]:
        """Yield the old cost of a key, negated, and its new cost, with their accounts."""
        before, after = old.record(key), new.record(key)
        # An app whose policy changes is affected, but its own record costs the same.
        is_same = before is after and old.accounts(before) == new.accounts(after)
        for view, record, apply in ((old, before, Counter.subtract), (new, after, Counter.update)):
            if record is None:
                continue
            cost: Account = Counter()
            if not is_same:
                apply(cost, self._cost(record))
            if (app_id := view.app_charged_for_rules(record)) is not None:
                apply(cost, self._cost_of_rules(app_id, view.document(app_id)))
            yield from ((tenant, cost) for tenant in view.accounts(record))

    def _cost(self, record: Record) -> Account:
        """Return a record's cost without rules. Suspending, revoking and rotating are free."""
        cost: Account = Counter()
        if isinstance(record, RulesHead):
            return cost
        cost[Quota.MEMORY_BYTES] = _RECORD_MEMORY
        if (quota := kind_for(record).quota) is not None:
            cost[Quota(quota)] = 1
            cost[Quota.STORED_BYTES] = _FLAT_BYTES
        match record:
            case App():
                is_active = record.state is AppState.ACTIVE
                active = record if is_active else replace(record, state=AppState.ACTIVE)
                cost[Quota.STORED_BYTES] = len(encode(active))
                cost[Quota.MEMORY_BYTES] += (
                    _APP_MEMORY + _APP_MEMORY_FACTOR * cost[Quota.STORED_BYTES]
                )
            case Policy():
                cost[Quota.STORED_BYTES] = len(record.content)
                cost[Quota.MEMORY_BYTES] += len(record.content)
            case ApiKey():
                settings = replace(record, before=None, revoked=None, creator=OPERATOR)
                cost[Quota.STORED_BYTES] = len(encode(settings))
                cost[Quota.MEMORY_BYTES] = _APP_MEMORY_FACTOR * cost[Quota.STORED_BYTES]
            case Secret():
                cost[Quota.STORED_BYTES] = len(encode(record))
                cost[_SecretSize(record.name)] = record.size
                cost[Quota.MEMORY_BYTES] += cost[Quota.STORED_BYTES]
            case ZoneHead():
                cost[Quota.MEMORY_BYTES] += zone_memory(record)
        return cost

    def _cost_of_rules(self, app_id: str, document: bytes) -> Mapping[_Item, int]:
        """Return the cost of an app's rules. All apps with the same document share the work."""
        account, references = self._rules_costs.get(
            [document],
            lambda: _RulesCost(_rules_cost(document), Counter(find_secret_references(document))),
            lambda cost: _ITEM_MEMORY * (len(cost.account) + len(cost.references)),
        )
        return {**account, **{_Reference(app_id, name): n for name, n in references.items()}}


class Reservations:
    """The usage that the rollouts in progress reserve, for the duration of one request.

    What `change` replaces is left out, so that one that completes a rollout is not counted twice.
    """

    def __init__(
        self, ledger: Ledger, pending: PendingChanges, desired: ConfigState, change: StateChange
    ) -> None:
        self._ledger = ledger
        self._pending = pending
        self._desired = desired
        self._change = change
        self._deltas: dict[str, defaultdict[str, Account]] = {}

    def of(self, tenant: str) -> Account:
        """Return a tenant's share. Reductions are ignored, as a rollout may still be aborted."""
        reserved: Account = Counter()
        for rollout_id, staged in self._pending(self._desired, tenant):
            if rollout_id not in self._deltas:  # one rollout can concern a thousand tenants
                rest = {key: staged[key] for key in staged if not self._is_replaced(key)}
                deltas = self._deltas[rollout_id] = defaultdict(Counter)
                for name, cost in self._ledger.differences(self._desired, rest):
                    deltas[name].update(cost)
            reserved += +self._deltas[rollout_id][tenant]
        return reserved

    def _is_replaced(self, key: str) -> bool:
        if key not in self._change:
            return False
        # A write that only suspends a staged app, for example, leaves its rollout in progress.
        record = self._change[key]
        return with_facts(self._desired.record(key), record) != record


def _dependents(old: _View, new: _View, key: str) -> Iterator[str]:
    """Yield the keys of the other records whose cost or owner a changed record can affect."""
    before = old.record(key)
    after = new.record(key)
    record = after or before
    if isinstance(record, RulesPart):
        yield rules_key(record.app_id)
    elif isinstance(record, App) and old.owners(before) != new.owners(after):
        yield rules_key(record.app_id)
        yield from old.desired.find_keys(DOMAINS, BY_APP, record.app_id)
    elif isinstance(before, App) and isinstance(after, App):
        if (before.policy, before.labeled_policy) != (after.policy, after.labeled_policy):
            yield rules_key(after.app_id)
    elif isinstance(record, RulesHead):
        yield app_key(record.app_id)  # an app without rules is charged for its policy
    elif isinstance(record, Policy):
        for app_id in apps_with_policies(old.desired, (key,)):
            yield from (app_key(app_id), rules_key(app_id))


def _rules_cost(document: bytes) -> Account:
    cost: Account = Counter()
    cost[Quota.STORED_BYTES] = len(document)
    cost[Quota.RULES_BYTES] = len(document)
    cost[_RulesMemory()] = rules_memory(document) - len(document)
    cost[Quota.MEMORY_BYTES] = _RECORD_MEMORY + len(document) + cost[_RulesMemory()]
    if not any(name in document for name in (b'"check"', b'"rate_limit"', b'"regex"')):
        return cost
    try:
        rules = json.loads(document)
        upstreams = (rules.get("upstreams") or {}).values()
        checked = sum(
            len(upstream.get("urls") or ()) for upstream in upstreams if upstream.get("check")
        )
        limits = {json.dumps(entry): entry["rate_limit"] for entry in _limit_entries(rules)}
        windows = [_Window(int(settings["window"])) for settings in limits.values()]
        regexes = set(_regexes(rules))
    except AttributeError, KeyError, RecursionError, TypeError, ValueError:
        return cost  # gateways never load unreadable rules
    cost[Quota.CHECKED_URLS] = checked
    cost[Quota.LIMIT_ENTRIES] = len(limits)
    cost[Quota.REGEXES] = len(regexes)
    cost.update(windows)
    return cost


def _regexes(rules: dict[str, Any]) -> Iterator[str]:
    for route in rules.get("routes") or ():
        for match in route.get("match") or ():
            tables = [match.get(name) or {} for name in ("headers", "cookies", "query")]
            for owner in (match, *(value for table in tables for value in table.values())):
                if isinstance(owner, dict) and "regex" in owner:
                    yield owner["regex"]


def _limit_entries(rules: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for owner in (rules, *(rules.get("routes") or ())):
        yield from (entry for entry in owner.get("plugins") or () if "rate_limit" in entry)


def _expanded(account: Account) -> Counter[str]:
    """Return the total size in bytes of the secrets referenced by each app's rules."""
    expanded: Counter[str] = Counter()
    for item, count in account.items():
        if isinstance(item, _Reference):
            expanded[item.app_id] += count * account[_SecretSize(item.name)]
    return expanded


def _memory(account: Account) -> Memory:
    secrets = _SECRET_COPIES * _expanded(account).total()
    return Memory(account[Quota.MEMORY_BYTES] + secrets, account[_RulesMemory()] + secrets)


def _windows(account: Account) -> int:
    return sum(isinstance(item, _Window) for item in account)
