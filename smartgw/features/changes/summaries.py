"""Says in words what a change did, or what a rollback would do.

Summaries name people, hosts and apps. They never quote plugin settings, which may hold secrets.
"""

import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from smartgw.base.wording import pluralize
from smartgw.control.health.changes import ReportedChange
from smartgw.control.tenants.records import TENANTS, Tenant
from smartgw.features.apps.domain_keys import DOMAINS
from smartgw.features.apps.records import (
    APPS,
    POLICIES,
    RULES,
    App,
    Policy,
    RulesHead,
    app_fields,
)
from smartgw.features.changes.managers import is_live
from smartgw.features.domains.records import DomainClaim
from smartgw.features.hosts.records import ENROLLMENTS
from smartgw.routing.access_config import OPEN_ACCESS
from smartgw.routing.app_config import AppState
from smartgw.state.effects import name_some
from smartgw.state.interface import RecordVersions
from smartgw.state.kinds import Record, describe_key, kind_of
from smartgw.state.parts import MAX_PART_BYTES
from smartgw.state.settings import SETTINGS, SharedSettings

DESCRIBED_KINDS: Final = (TENANTS, APPS, RULES, POLICIES, DOMAINS, ENROLLMENTS, SETTINGS)
"""The kinds of records that users declare, most significant first."""
MAX_SUMMARY: Final = 1000
_MAX_RECORDS: Final = 3
_MAX_VALUE_LENGTH: Final = 60

_PAST_TENSE: Final = {"reset": "reset", "put": "saved", "replace": "updated", "retry": "retried"}
_STATE_VERBS: Final = {
    AppState.ACTIVE: "resume",
    AppState.SUSPENDED: "suspend",
    AppState.RETIRED: "retire",
}
_RECORD_NOUNS: Final = frozenset(
    ("app", "rules", "plugins", "policy", "domain", "tenant", "enrollment", "change")
)
"""The actions on these nouns are best described by the records that they change."""
_NOUNS: Final = {"key": "API key", "token": "API token", "rrset": "DNS record", "zone": "DNS zone"}
_PHRASES: Final = {
    "app.expire": "App {subject} expired",
    "app.move": "Moved app {subject} to cluster {owner}",
    "app.move_abort": "Aborted the move of app {subject}",
    "app.move_force": "Moved app {subject} to cluster {owner} by force",
    "app.move_start": "Started moving app {subject} to cluster {moving_to}",
    "app.pin": "Pinned app {subject} to cluster {owner}",
    "certificate.dns_provider": "Changed the DNS provider for {subject}",
    "change.manager": "Changed the manager of {subject}",
    "domain.target": "Changed the CNAME target of app {subject}",
    "keys.rotate": "Started a key rotation",
    "machine.leave": "Let machine {subject} leave",
    "rollout.promote": "Promoted rollout {subject} to wave {wave}",
    "rollout.remove": "Excluded a gateway from rollout {subject}",
    "settings.change": "Changed the settings {subject}",
    "zone.wildcard": "Saved the wildcard DNS record of {subject}",
}


class Clause(NamedTuple):
    """One thing that a change does, such as ("suspend", "app shop")."""

    verb: str
    rest: str


def summarize(change: ReportedChange, records: RecordVersions) -> str:
    """Return a sentence about a change, given the records that it wrote if they are known."""
    if change.action == "tenant.delete":
        # A suspended tenant leaves a record behind, which keeps others from acting for it.
        records = {
            key: (before, None if kind_of(key) == TENANTS else after)
            for key, (before, after) in records.items()
        }
    done = _join(records, change.tenants or None, is_past=True)
    rollout = f"rollout {change.rollout}"
    match change.action:
        case "change.rollback":
            heading = f"Rolled back change {change.undoes or ''}".strip()
        case "rollout.create":
            planned = _join(records, change.tenants or None, is_past=False)
            return _sentence(f"Created {rollout}" + (planned and f" to {planned}"))
        case "rollout.complete":
            heading = f"Completed {rollout}"
        case "rollout.rolled_back":
            failure = _values(change).get("failure")
            heading = f"Rolled back {rollout}" + (f" automatically ({failure})" if failure else "")
            heading += ", but kept a part of it" if change.generation else ""
        case "join_token.create" if done:
            # An invitation registers its apps, and a rollback of it deletes them.
            return _sentence(f"{done}; {_describe_action(change)}")
        case action if done and action not in _PHRASES and _noun(action) in _RECORD_NOUNS:
            return _sentence(done)
        case _:
            return _sentence(_describe_action(change))
    return _sentence(f"{heading}: {done}" if done else heading)


def describe_effect(records: RecordVersions, tenants: Collection[str] | None) -> str:
    """Return what writing these records would do, such as "Delete app shop"."""
    return _sentence(_join(records, tenants, is_past=False))


def _sentence(text: str) -> str:
    return (text[:1].upper() + text[1:])[:MAX_SUMMARY]


def _noun(action: str) -> str:
    return action.partition(".")[0]


def _past(verb: str) -> str:
    return _PAST_TENSE.get(verb) or f"{verb.removesuffix('e')}ed"


def _values(change: ReportedChange) -> dict[str, Any]:
    """Return the fields of the changed resource, with their newest values."""
    versions = (values for values in (change.before, change.after) if isinstance(values, dict))
    return {name: value for values in versions for name, value in values.items()}


def _describe_action(change: ReportedChange) -> str:
    action, subject, values = change.action, change.subject, _values(change)
    noun, _, verb = action.partition(".")
    if noun == "drain":
        target = f"host {subject}" if "host" in values else f"gateway {subject}"
        return f"Undrained {target}" if verb else f"Drained {target}"
    if action == "change.apply":
        return f"Changed {subject}"
    if action == "host.revoke":
        apps = f" of app {name_some(change.apps)}" if change.apps else ""
        return f"Revoked host {values.get('host_id', subject)}{apps}"
    if action == "domain.move" and isinstance(change.before, dict):
        domain, source = values.get("domain", subject), change.before.get("app_id")
        return f"Moved domain {domain} from app {source} to app {values.get('app_id')}"
    if action in _PHRASES:
        fields = dict.fromkeys(("owner", "moving_to", "wave"), "unknown") | values
        if action == "app.move" and values.get("owner") is None:
            return f"Unpinned app {subject}"
        return _PHRASES[action].format_map(fields | {"subject": subject})
    if noun in ("key", "join_token", "link"):
        # An ID alone does not say whose credential it is.
        subject = subject.partition(" ")[0]
        name = values.get("name") or (values.get("labels") or {}).get("name")
        subject = f"{name} ({subject})" if name else subject
        if change.apps:
            subject += f" for {'apps' if len(change.apps) > 1 else 'app'} {name_some(change.apps)}"
    noun = _NOUNS.get(noun, noun.replace("_", " "))
    return f"{_past(verb)} {noun} {subject}" if verb else f"{noun} {subject}"


def _join(records: RecordVersions, tenants: Collection[str] | None, *, is_past: bool) -> str:
    keys = [
        key
        for key, versions in records.items()
        if kind_of(key) in DESCRIBED_KINDS
        and any(map(is_live, versions))
        and (tenants is None or _is_owned(key, versions, tenants))
    ]
    keys.sort(key=lambda key: DESCRIBED_KINDS.index(kind_of(key)))
    clauses = [clause for key in keys[:_MAX_RECORDS] for clause in _clauses(key, *records[key])]
    if more := keys[_MAX_RECORDS:]:
        verbs = {_record_verb(*records[key]) for key in more}
        verb = verbs.pop() if len(verbs) == 1 else "change"
        clauses.append(Clause(verb, pluralize(len(more), "more record")))
    return "; ".join(f"{_past(verb) if is_past else verb} {rest}" for verb, rest in clauses)


def _record_verb(before: Record | None, after: Record | None) -> str:
    if not is_live(after):
        return "delete"
    return "change" if is_live(before) else "create"


def _is_owned(key: str, versions: Collection[Record | None], tenants: Collection[str]) -> bool:
    """Return whether tenants may learn of a record. A change can imply writes to others'."""
    apps = (app for app in versions if isinstance(app, App))
    return kind_of(key) != ENROLLMENTS and all(app.effective_tenant in tenants for app in apps)


def _clauses(key: str, before: Record | None, after: Record | None) -> list[Clause]:
    name = describe_key(key)
    if isinstance(claim := after or before, DomainClaim):
        name = f"domain {claim.domain} of app {claim.app_id}"
    elif kind_of(key) == ENROLLMENTS:
        cluster, _, host = key.partition(".")[2].partition(".")
        name = f"the enrollment of host {host} in cluster {cluster}"
    elif kind_of(key) == RULES and not name.startswith("the "):
        name = f"the {name}"
    if not is_live(after):
        return [Clause("delete", name)]
    if isinstance(after, SharedSettings):
        old = before.values if isinstance(before, SharedSettings) else {}
        return [Clause("change", f"the settings {name_some(_differing(old, after.values))}")]
    if not is_live(before):
        people = _people(after.plugins) if isinstance(after, Policy) else {}
        return [Clause("create", name + (f" for {name_some(people)}" if people else ""))]
    return [*_edits(name, before, after)] or [Clause("change", name)]


def _edits(name: str, before: Record, after: Record) -> Iterator[Clause]:
    match before, after:
        case App() as old_app, App() as new_app:
            yield from _app_edits(name, old_app, new_app)
        case Policy() as old_policy, Policy() as new_policy:
            yield from _policy_edits(name, old_policy.plugins, new_policy.plugins)
        case Tenant() as old_tenant, Tenant() as new_tenant:
            if old_tenant.suspended != new_tenant.suspended:
                yield Clause("suspend" if new_tenant.suspended else "resume", name)
        case DomainClaim() as old_claim, DomainClaim() as new_claim:
            if old_claim.paused != new_claim.paused:
                yield Clause("pause" if new_claim.paused else "resume", name)
        case _:
            old, new = _small_rules(before), _small_rules(after)
            if old is not None and new is not None and (parts := _rule_parts(old, new)):
                yield Clause("change", f"{name} ({name_some(parts)})")


def _differing(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    return [name for name in {**old, **new} if old.get(name) != new.get(name)]


def _with_defaults(app: App) -> dict[str, Any]:
    """Return an app's fields. Its record has either all of the access fields or none."""
    return app_fields(replace(app, access=app.access or OPEN_ACCESS))


def _app_edits(name: str, old: App, new: App) -> Iterator[Clause]:
    if old.state is not new.state:
        yield Clause(_STATE_VERBS[new.state], name)
    if old.policy != new.policy and new.policy is None:
        yield Clause("remove", f"policy {old.policy} from {name}")
    elif old.policy != new.policy:
        yield Clause("protect", f"{name} with policy {new.policy}")
    values = _with_defaults(new)
    fields = sorted({*_differing(_with_defaults(old), values)} - {"state", "policy", "owner_epoch"})
    if not fields:
        return
    value = values.get(fields[0])
    is_short = isinstance(value, str | int) and len(str(value)) <= _MAX_VALUE_LENGTH
    shown = str(value).lower() if isinstance(value, bool) else value
    suffix = f" to {shown}" if len(fields) == 1 and is_short else ""
    yield Clause("change", f"the {name_some(fields)} of {name}{suffix}")


def _people(plugins: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the password hash of each person that these plugins admit."""
    settings = (entry.get(name) for entry in plugins for name in ("sign_in", "basic_auth"))
    users = (item.get("users") for item in settings if isinstance(item, dict))
    return {name: table[name] for table in users if isinstance(table, dict) for name in table}


def without_people(plugins: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return plugins that compare equal if only their users differ."""
    return [
        {
            name: {**item, "users": None} if isinstance(item, dict) else item
            for name, item in entry.items()
        }
        for entry in plugins
    ]


def _policy_edits(
    name: str, old_plugins: list[dict[str, Any]], new_plugins: list[dict[str, Any]]
) -> Iterator[Clause]:
    old, new = _people(old_plugins), _people(new_plugins)
    if added := new.keys() - old.keys():
        yield Clause("add", f"{name_some(added)} to {name}")
    if removed := old.keys() - new.keys():
        yield Clause("remove", f"{name_some(removed)} from {name}")
    if reset := [person for person in new.keys() & old.keys() if old[person] != new[person]]:
        yield Clause("reset", f"the password of {name_some(reset)} in {name}")
    if without_people(old_plugins) != without_people(new_plugins):
        yield Clause("change", f"the plugins of {name}")


def _small_rules(record: Record) -> dict[str, Any] | None:
    """Return a rules document, unless parsing it would hold up the event loop."""
    if isinstance(record, RulesHead) and not record.parts:
        record = record.content
    if not isinstance(record, bytes) or len(record) > MAX_PART_BYTES:
        return None
    try:
        return dict(json.loads(record))
    except TypeError, ValueError:
        return None


def _rule_parts(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """Return the names of the routes and other parts in which two rules documents differ."""
    old_routes, new_routes = (
        {route.get("name"): route for route in rules.get("routes", ())} for rules in (old, new)
    )
    routes = [f"route {name}" for name in _differing(old_routes, new_routes)]
    return routes + [name for name in _differing(old, new) if name != "routes" or not routes]
