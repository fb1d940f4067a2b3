"""Accounts for what each tenant stores, at the cost of what has changed (contract 16.16).

Every record has a cost that is a sum of items, so a tenant's account is maintained by subtracting
the old cost of each changed record and adding the new one.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from smartgw.base.rights import DEFAULT_TENANT
from smartgw.base.secrets import Secret, secrets_in
from smartgw.features.apps.records import App, RulesHead, RulesPart, rules_key, rules_part_key
from smartgw.features.domains.records import DomainClaim
from smartgw.features.tenants.quotas import Quota
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.routing.policy import AppState
from smartgw.state.desired import Desired, StateChange
from smartgw.state.kinds import Record, encode, kind_for

_FLAT_BYTES: Final = 1_000
"""Charged for a domain claim or a remote gateway. The gateways update these records themselves."""
_MAX_SUMMARIES: Final = 1_024
_MAX_CACHED_ITEMS: Final = 64


class _Window(NamedTuple):
    """Counts the entries of the `limit` plugin with a window of this length."""

    seconds: int


class _SecretSize(NamedTuple):
    """Counts the bytes of a secret."""

    name: str


class _Reference(NamedTuple):
    """Counts how often the rules of an app name a secret."""

    app_id: str
    name: str


_Item = Quota | _Window | _SecretSize | _Reference
Account = Counter[_Item]


class Growth(NamedTuple):
    """The usage of a quota before and after a change."""

    quota: Quota
    before: int
    after: int


@dataclass(frozen=True, slots=True)
class _View:
    """A state with a change on top. Unlike `Desired.after`, it costs nothing to create."""

    desired: Desired
    change: StateChange

    def record(self, key: str) -> Record | None:
        return self.change[key] if key in self.change else self.desired.record(key)

    def owners(self, record: Record | None) -> tuple[str, ...]:
        if record is None or (kind := kind_for(record)).quota is None:
            return ()
        parent = kind.parent(kind.key(record))
        return kind.tenants(record) if parent is None else self.owners(self.record(parent))

    def document(self, head: RulesHead) -> bytes:
        parts = (self.record(rules_part_key(head.app_id, name)) for name in head.parts)
        return head.content + b"".join(one.content for one in parts if isinstance(one, RulesPart))


def tenants_touched(desired: Desired, change: StateChange) -> set[str]:
    """Return the tenants whose usage a change can affect."""
    views = (_View(desired, {}), _View(desired, change))
    return {name for view in views for key in change for name in view.owners(view.record(key))}


class Ledger:
    """The accounts of all tenants. Each use brings them up to date with the state it is given."""

    def __init__(self) -> None:
        # The default tenant may own nearly all records and rarely has quotas, so its records are
        # only measured once somebody asks about it.
        self._default = _Accounts(of_default=True)
        self._others = _Accounts(of_default=False)

    def usage(
        self, desired: Desired, tenant: str, pending: Iterable[StateChange] = ()
    ) -> Counter[Quota]:
        """Return a tenant's usage, including what the `pending` changes of rollouts reserve."""
        accounts = self._accounts(desired, tenant)
        account = accounts.of(tenant) + accounts.reserved(tenant, pending)
        usage = Counter({item: n for item, n in account.items() if isinstance(item, Quota)})
        expanded = _expanded(account)
        usage[Quota.RULES_BYTES] += expanded.total()
        usage[Quota.APP_SECRET_BYTES] = max(expanded.values(), default=0)
        usage[Quota.LIMIT_WINDOWS] = _windows(account)
        return usage

    def growth(
        self,
        desired: Desired,
        tenant: str,
        change: StateChange,
        pending: Iterable[StateChange] = (),
    ) -> list[Growth]:
        """Return the quotas of which a tenant uses more after a change. `pending`: see `usage`."""
        accounts = self._accounts(desired, tenant)
        delta = accounts.delta(tenant, change)
        if not +delta:
            return []
        # A change that completes a rollout must not be counted twice.
        others = ({key: one[key] for key in one.keys() - change.keys()} for one in pending)
        before = accounts.of(tenant) + accounts.reserved(tenant, others)
        after = before + delta
        found = [
            Growth(quota, before[quota], after[quota])
            for quota in Quota
            if quota is not Quota.RULES_BYTES
        ]
        old = _expanded(before)
        new = _expanded(after)
        found += (Growth(Quota.APP_SECRET_BYTES, old[app_id], new[app_id]) for app_id in new)
        found.append(
            Growth(
                Quota.RULES_BYTES,
                before=before[Quota.RULES_BYTES] + old.total(),
                after=after[Quota.RULES_BYTES] + new.total(),
            )
        )
        found.append(Growth(Quota.LIMIT_WINDOWS, _windows(before), _windows(after)))
        return [one for one in found if one.after > one.before]

    def _accounts(self, desired: Desired, tenant: str) -> "_Accounts":
        accounts = self._default if tenant == DEFAULT_TENANT else self._others
        accounts.follow(desired)
        return accounts


class _Accounts:
    """The accounts of either the default tenant or all other tenants."""

    def __init__(self, *, of_default: bool) -> None:
        self._of_default = of_default
        self._desired = Desired()
        self._accounts: defaultdict[str, Account] = defaultdict(Counter)
        self._domains: defaultdict[str, set[str]] = defaultdict(set)
        """The keys of each app's domain claims, which move to another tenant with the app."""
        self._summaries: dict[bytes, Account] = {}

    def of(self, tenant: str) -> Account:
        return self._accounts.get(tenant) or Counter()

    def follow(self, desired: Desired) -> None:
        """Move on to another state. Only the first call reads all records."""
        if desired is self._desired:
            return
        old = _View(self._desired, {})
        new = _View(desired, {})
        changed = list(desired.records.differing(self._desired.records))
        for key in self._affected(old, new, changed):
            for view, sign in ((old, -1), (new, 1)):
                record = view.record(key)
                for tenant in view.owners(record):
                    if (tenant == DEFAULT_TENANT) == self._of_default:
                        self._book(tenant, self._cost(view, record), sign)
        for key in changed:
            if isinstance(claim := new.record(key), DomainClaim):
                self._domains[claim.app_id].add(key)
            elif isinstance(claim := old.record(key), DomainClaim):
                self._domains[claim.app_id].discard(key)
                if not self._domains[claim.app_id]:
                    del self._domains[claim.app_id]
        self._desired = desired

    def delta(self, tenant: str, change: StateChange) -> Account:
        """Return what a change would add to a tenant's account. Items may be negative."""
        old = _View(self._desired, {})
        new = _View(self._desired, change)
        delta: Account = Counter()
        for key in self._affected(old, new, change):
            for view, apply in ((old, delta.subtract), (new, delta.update)):
                record = view.record(key)
                if tenant in view.owners(record):
                    apply(self._cost(view, record))
        return delta

    def reserved(self, tenant: str, pending: Iterable[StateChange]) -> Account:
        """Return what rollouts add. What they free does not count, as they may be aborted."""
        return sum((+self.delta(tenant, change) for change in pending), Counter())

    def _book(self, tenant: str, cost: Account, sign: int) -> None:
        account = self._accounts[tenant]
        for item, amount in cost.items():
            account[item] += sign * amount
            if not account[item]:
                del account[item]
        if not account:
            del self._accounts[tenant]

    def _affected(self, old: _View, new: _View, changed: Iterable[str]) -> set[str]:
        """Return the keys of the records whose cost or owner may differ between two states."""
        keys = set(changed)
        for key in tuple(keys):
            before = old.record(key)
            after = new.record(key)
            record = after or before
            if isinstance(record, RulesPart):
                keys.add(rules_key(record.app_id))
            elif isinstance(record, App) and old.owners(before) != new.owners(after):
                keys.add(rules_key(record.app_id))
                keys.update(self._domains.get(record.app_id, ()))
        return keys

    def _cost(self, view: _View, record: Record | None) -> Account:
        """Suspending an app and revoking or rotating a key are free, so no quota blocks them."""
        cost: Account = Counter()
        if isinstance(record, RulesHead):
            return self._cached_rules_cost(record.app_id, view.document(record))
        if record is not None and (quota := kind_for(record).quota) is not None:
            cost[Quota(quota)] = 1
            cost[Quota.STORED_BYTES] = _FLAT_BYTES
        match record:
            case App():
                cost[Quota.STORED_BYTES] = len(encode(replace(record, state=AppState.ACTIVE)))
            case ApiKey():
                cost[Quota.STORED_BYTES] = len(encode(replace(record, before=None, revoked=None)))
            case Secret():
                cost[Quota.STORED_BYTES] = len(encode(record))
                cost[_SecretSize(record.name)] = record.size
        return cost

    def _cached_rules_cost(self, app_id: str, document: bytes) -> Account:
        """A document is measured when it is checked, stored and replaced, but parsed only once."""
        digest = blake2b(b"%b\0%b" % (app_id.encode(), document), digest_size=16).digest()
        cost = self._summaries.get(digest)
        if cost is None:
            cost = _rules_cost(app_id, document)
            if len(cost) <= _MAX_CACHED_ITEMS:
                if len(self._summaries) >= _MAX_SUMMARIES:
                    del self._summaries[next(iter(self._summaries))]
                self._summaries[digest] = cost
        return cost


def _rules_cost(app_id: str, document: bytes) -> Account:
    cost: Account = Counter(_Reference(app_id, name) for name in secrets_in(document))
    cost[Quota.STORED_BYTES] = len(document)
    cost[Quota.RULES_BYTES] = len(document)
    if b'"check"' not in document and b'"limit"' not in document:
        return cost
    try:
        rules = json.loads(document)
        upstreams = (rules.get("upstreams") or {}).values()
        checked = sum(len(one.get("urls") or ()) for one in upstreams if one.get("check"))
        limits = {json.dumps(entry): entry["limit"] for entry in _limit_entries(rules)}
        windows = [_Window(int(settings["window"])) for settings in limits.values()]
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError):
        return cost  # no gateway loads rules that cannot be read
    cost[Quota.CHECKED_URLS] = checked
    cost[Quota.LIMIT_ENTRIES] = len(limits)
    cost.update(windows)
    return cost


def _limit_entries(rules: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for owner in (rules, *(rules.get("routes") or ())):
        yield from (entry for entry in owner.get("plugins") or () if "limit" in entry)


def _expanded(account: Account) -> Counter[str]:
    """Return the bytes that secrets expand to in the rules of each app."""
    expanded: Counter[str] = Counter()
    for item, count in account.items():
        if isinstance(item, _Reference):
            expanded[item.app_id] += count * account[_SecretSize(item.name)]
    return expanded


def _windows(account: Account) -> int:
    return sum(isinstance(item, _Window) for item in account)
