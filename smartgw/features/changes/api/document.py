"""Parses a change document and plans its writes against the shared state.

Records are named by section and ID: `apps/shop`, `rules/shop`, `enrollments/eu-1/shop-1`,
`domains/shop/www.example.com`, `zones/example.com`, `tenants/acme`, `plugins` for the global
plugins, `policies/staff` or `policies/acme/staff`, and `settings` for the shared settings.
"""

import json
import math
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final, Literal

from pydantic import Field, SkipValidation

from smartgw.base.hostnames import WILDCARD, is_hostname
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.reserved_names import Reserved
from smartgw.control.api.models import Model, WriteWarning, checked_by
from smartgw.control.api.parsing import json_pointer, validated
from smartgw.control.api.responses import BadBody, BodyError
from smartgw.control.settings import updated_settings
from smartgw.control.tenants.records import Tenant, tenant_key
from smartgw.features.apps.api.apps import AppWrite, app_of
from smartgw.features.apps.api.policies import policy_of
from smartgw.features.apps.api.rules import canonical_json
from smartgw.features.apps.catalog_callers import with_catalog_callers
from smartgw.features.apps.deleted import active_marker, with_former_placement
from smartgw.features.apps.domain_keys import claim_of_key, domain_key
from smartgw.features.apps.effects import warn_about_omissions
from smartgw.features.apps.facts import with_facts, with_later_facts
from smartgw.features.apps.mistakes import stored_document
from smartgw.features.apps.placement import (
    check_same_owner,
    keep_placement,
    needs_move,
    owner_notice,
    same_placement,
)
from smartgw.features.apps.queries import get_app, get_rules, name_holder
from smartgw.features.apps.records import (
    PLATFORM,
    App,
    app_key,
    app_of_key,
    app_of_rules_key,
    policy_key,
    rules_key,
)
from smartgw.features.apps.references import upstream_apps
from smartgw.features.apps.rule_parts import rules_records
from smartgw.features.apps.rules_memory import rules_memory
from smartgw.features.apps.rules_toml import RecordText
from smartgw.features.changes.history import Content
from smartgw.features.changes.managers import is_live
from smartgw.features.dns.records import head_key, origin_of_key
from smartgw.features.domains.api.claims import (
    moved_claims,
    relabeling,
    released_claim,
    requested_claim,
    restored_claim,
)
from smartgw.features.domains.api.models import DomainWrite
from smartgw.features.domains.names import canonical_domain
from smartgw.features.domains.records import DomainClaim, get_claim
from smartgw.features.domains.serving import going_offline, with_mapping
from smartgw.features.domains.shared_target import SharedTarget
from smartgw.features.hosts.api.enrollments import enrollment_of, with_creator
from smartgw.features.hosts.api.models import EnrollmentWrite
from smartgw.features.hosts.former_hosts import LostGrant
from smartgw.features.hosts.going_back import enrollment_to_store
from smartgw.features.hosts.records import enrollment_key
from smartgw.features.rollouts.api.models import RolloutView, RolloutWrite
from smartgw.features.tenants.api import TenantWrite, tenant_of
from smartgw.proxy import app_rules
from smartgw.routing.rules.document import Rules, RulesRefused
from smartgw.routing.rules.mistakes import Mistake, find_mistakes, new_mistakes
from smartgw.routing.rules.plugin_entry import check_policy_name
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.effects import Effect, name_some
from smartgw.state.interface import MAX_CHANGE, Intent
from smartgw.state.kinds import MAX_BYTES, Record, encode, key_of, path_of
from smartgw.state.settings import SETTINGS, SETTINGS_KEY, SharedSettings, stored_settings
from smartgw_dns.public_suffixes import is_public_suffix
from smartgw_dns.zones.records import absolute, read_name
from smartgw_dns.zones.zone import text_of
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.ids import check_app_id, check_id
from smartgw_hosts.shell import shell

Note = Annotated[
    str,
    Field(
        max_length=256,
        examples=["ticket 4711"],
        description="The reason for the change, recorded in the audit log.",
    ),
]
DryRun = Annotated[
    bool, Field(examples=[False], description="Validate the change without storing it.")
]


def _check_manager(name: str) -> None:
    if not name.isprintable():
        raise ValueError("must contain only printable characters")


class ChangeWrite(Model):
    """Records to write and delete. Each value has the same format as that record's PUT body."""

    apps: dict[str, Any] = Field(default={}, examples=[{"shop": {"limit": 600}}])
    rules: dict[str, Any] = Field(default={}, description="Rules, keyed by app ID.")
    policies: dict[str, Any] = Field(
        default={},
        description="Policies, keyed by `tenant/name`, or by name for the caller's default tenant.",
    )
    plugins: list[SkipValidation[dict[str, Any]]] | None = Field(
        default=None, description="Plugins that run for all apps."
    )
    enrollments: dict[str, Any] = Field(
        default={}, description="Enrollments, keyed by `cluster/host`."
    )
    domains: dict[str, Any] = Field(
        default={},
        examples=[{"www.example.com": {"app": "shop"}}],
        description="Domains, keyed by name. Each has `app`, and optionally the fields of a PUT.",
    )
    zones: dict[str, Any] = Field(
        default={}, description="Zones, keyed by name. Each has `text`, the zone file."
    )
    tenants: dict[str, Any] = Field(default={}, description="Tenants, keyed by ID.")
    settings: dict[str, Any] = Field(
        default={},
        description="Shared settings to set, or with null to unset. All others keep their values.",
    )
    manager: (
        Annotated[str, Field(min_length=1, max_length=255), checked_by(_check_manager)] | None
    ) = Field(
        default=None,
        examples=["platform"],
        description="The name of the manager that tracks these records for `prune`.",
    )
    prune: bool = Field(
        default=False,
        description="Delete the records that the manager created and this change omits.",
    )
    force: bool = Field(
        default=False,
        description="Confirm a change such as removing a guard, or pruning most records.",
    )
    delete: list[str] = Field(default=[], examples=[["rules/blog", "apps/blog"]])
    if_match: dict[str, str | None] = Field(
        default={},
        examples=[{"apps/shop": "5-18f0a1b2c3d"}],
        description=(
            "The `etag` that each named record must have, or null if it must not exist. "
            "Otherwise the change fails with 412."
        ),
    )
    note: Note = ""
    dry_run: DryRun = False
    rollout: RolloutWrite = None


class RollbackWrite(Model):
    """A request to roll back a change."""

    generation: int = Field(
        ge=1, lt=1 << 53, examples=[42], description="The generation of the change to undo."
    )
    force: bool = Field(
        default=False,
        description="Roll back even if records have changed since, or guards or domains are lost.",
    )
    note: Note = ""
    dry_run: DryRun = False
    rollout: RolloutWrite = None


class ChangedRecord(Model):
    """A record that a change modifies. Only dry runs and `settings` have `before` and `after`."""

    record: str = Field(examples=["apps/shop"])
    action: Literal["create", "replace", "delete"] = Field(examples=["replace"])
    before: Any = Field(default=None, examples=[{"limit": 600}])
    after: Any = Field(default=None, examples=[{"limit": 60}])
    text: RecordText | None = Field(default=None, description="Only in the dry run of a rollback.")


class AppliedChange(Model):
    """The result of applying a change, or of a dry run."""

    generation: int = Field(
        examples=[42], description="The new generation, or the current one if nothing was stored."
    )
    changed: list[ChangedRecord]
    unchanged: int = Field(
        examples=[0], description="The number of records that were already up to date."
    )
    orphaned: list[str] = Field(
        examples=[[]], description="The manager's records that `prune` would delete."
    )
    advice: list[str] = Field(
        examples=[[]], description="Warnings about valid settings that may be unintended."
    )
    warnings: list[WriteWarning] = Field(description="What the change destroys or exposes.")
    effect: str | None = Field(
        default=None,
        examples=["Resume app shop"],
        description="What a rollback would do, in words. Only its dry run has this field.",
    )
    waves: list[str] | None = Field(
        default=None,
        examples=[["10% of the callers at 1 of 2 gateways", "all callers"]],
        description="Who would get the change in each wave. Only in the dry run of a rollout.",
    )
    etags: dict[str, str] | None = Field(
        default=None,
        examples=[{"apps/shop": "6-18f0a1b2c4e"}],
        description=(
            "The new `etag` of each record listed in `if_match`. A record is omitted "
            "if it was deleted or has already been modified again."
        ),
    )
    dry_run: DryRun
    rollout: RolloutView | None = Field(
        default=None,
        description=(
            "The rollout, if requested. It covers everything in `changed` except settings that "
            "take effect immediately."
        ),
    )


PLUGINS: Final = "plugins"
_INVALID_NAME_MESSAGE: Final = (
    "must be apps/APP, rules/APP, enrollments/CLUSTER/HOST, domains/APP/DOMAIN, zones/ZONE, "
    "tenants/TENANT, policies/[TENANT/]NAME, plugins or settings"
)


class _DomainEntry(DomainWrite):
    """A domain in a change. Its state cannot be set, because only verification changes it."""

    app: str


class _ZoneEntry(Model):
    """A zone in a change."""

    text: str = Field(min_length=1)


@dataclass(frozen=True, slots=True)
class ZoneFile:
    """A zone file (None to delete the zone) and its location in the document."""

    text: str | None
    pointer: str | None = None


@dataclass(slots=True)
class ChangeDocument:
    """A parsed change document.

    Attributes:
        contents: The requested content by record key. Rules are complete documents.
        rules: The parsed rules by app ID.
        mistakes: The pointer and the mistakes of rules and policies that have some, by key. A
            rollback has none, because it returns to rules that were stored.
        errors: Validation errors that do not depend on the shared state.
        invalid: The keys of the records that have such errors.
        stateless: The keys of the apps, domains and tenants that omit their state, and of the
            enrollments that omit their expiry. What is closed then stays closed.
        app_fields: The fields that each app specifies, by key. A rollback has none.
        app_tenants: The tenant that each app names, by key. An `App` does not show whether it
            named `default` or left the choice to the caller's token.
        sources: Maps the key of each new domain claim to the app that the domain is moving from.
        expected: The ETag that each record must have, by key, or None if it must not exist.
        zones: The zones by origin. They are stored separately from `contents`.
        settings: The shared settings to change. `plan` merges them into the stored ones.
        undone: For a rollback, the content that the original change wrote. It is used to preserve
            later changes to state and access.
        undone_at: For a rollback, the Unix time of the original change.
        lost_grants: For the rollback of a move, the grants that the move took its apps from.
    """

    contents: dict[str, Content] = field(default_factory=dict)
    rules: dict[str, Rules] = field(default_factory=dict)
    mistakes: dict[str, tuple[str, list[Mistake]]] = field(default_factory=dict)
    errors: list[BodyError] = field(default_factory=list)
    invalid: set[str] = field(default_factory=set)
    stateless: set[str] = field(default_factory=set)
    app_fields: dict[str, set[str]] = field(default_factory=dict)
    app_tenants: dict[str, str | None] = field(default_factory=dict)
    undone: dict[str, Content] = field(default_factory=dict)
    undone_at: float = 0.0
    lost_grants: list[LostGrant] = field(default_factory=list)
    sources: dict[str, str] = field(default_factory=dict)
    expected: dict[str, str | None] = field(default_factory=dict)
    zones: dict[bytes, ZoneFile] = field(default_factory=dict)
    settings: dict[str, Any] = field(default_factory=dict)

    def keys(self) -> set[str]:
        """Return the keys of all records that the document writes or deletes."""
        return {*self.contents, *self.invalid, *map(head_key, self.zones)}

    def written_keys(self) -> set[str]:
        """Return the keys of the records that the document writes."""
        zones = (head_key(origin) for origin, zone in self.zones.items() if zone.text is not None)
        return {*zones, *(key for key, content in self.contents.items() if content is not None)}

    def without(self, keys: Iterable[str]) -> ChangeDocument:
        """Return a copy that also deletes the given records."""
        copy = replace(self, contents=dict(self.contents), zones=dict(self.zones))
        for key in keys:
            if (origin := origin_of_key(key)) is None:
                copy.contents[key] = None
            else:
                copy.zones[origin] = ZoneFile(None)
        return copy

    def plan(self, desired: ConfigState, intent: Intent) -> StateChange:
        """Return the records to write. Raises BadBody with all validation errors."""
        if errors := [
            *self.errors,
            *self._dangling_references(desired),
            *self._new_mistakes(desired),
        ]:
            raise BadBody(*errors, limit=MAX_CHANGE)
        change: dict[str, Record | None] = {}
        for grant in self.lost_grants:
            change |= grant.restored(desired)
        # Order deletions first, so that the generation equals the revision of a live record.
        for key, content in sorted(self.contents.items(), key=lambda pair: pair[1] is not None):
            if claim_of_key(key) is not None:
                change |= self._claims(desired, key, content, intent)
            elif isinstance(content, SharedTarget):
                # An existing app may be another app with the same ID, which must not inherit it.
                if app_key(content.app_id) not in desired.records or self._moves_back(
                    desired, content.app_id
                ):
                    change[key] = content
            elif key == SETTINGS_KEY and self.settings:
                change[key] = updated_settings(desired, self.settings)
            elif isinstance(content, SharedSettings) and key in self.undone:
                _warn_about_restored_trust(desired, content, intent)
                change[key] = content
            elif isinstance(content, Enrollment) and key in self.undone:
                change |= _restored_enrollment(desired, content, time.time(), intent)
            elif isinstance(content, Enrollment):
                change[key] = enrollment_to_store(
                    desired,
                    with_creator(content, intent),
                    intent,
                    sets_expiry=key not in self.stateless,
                    now=time.time(),
                )
            elif (app_id := app_of_key(key)) and self._keeps_app(desired, app_id):
                message = (
                    f"app {app_id} and its rules are not deleted, because a rollback keeps later "
                    "edits to its state, callers, exposure or owner; to delete it, run: "
                    f"{shell(t'smartgw apps delete {app_id}')}"
                )
                intent.warn(desired, Effect(key, "ineffective", message))
            elif (app_id := app_of_rules_key(key)) is None:
                assert not isinstance(content, bytes)
                change[key] = self._preserve_current_state(key, content, desired.record(key))
            elif content is None and self._keeps_app(desired, app_id):
                continue  # the app would otherwise be served without its guards
            elif content != get_rules(desired, app_id):
                assert isinstance(content, bytes | None)
                change |= rules_records(desired, app_id, content)
        for key, fields in self.app_fields.items():
            if isinstance(app := change[key], App):
                if "callers" not in fields:
                    app = with_catalog_callers(app, get_app(desired, app.app_id))
                warn_about_omissions(desired, app, fields, intent)
                change[key] = with_former_placement(desired, app, sets_owner="owner" in fields)
        for key in self.undone:
            if isinstance(app := change.get(key), App):
                change[key] = self._place_rolled_back(desired, app, intent)
        return change

    def _moves_back(self, desired: ConfigState, app_id: str) -> bool:
        app, current = self.contents.get(app_key(app_id)), get_app(desired, app_id)
        return (
            isinstance(app, App)
            and current is not None
            and app.effective_tenant != current.effective_tenant
        )

    def _place_rolled_back(self, desired: ConfigState, app: App, intent: Intent) -> App:
        """Place an app, and name its owner if it returns to an ID that has been moved since."""
        key = app_key(app.app_id)
        if marker := active_marker(desired, app.app_id):
            app = marker.place(app)
        former = self.contents.get(key)
        current = get_app(desired, app.app_id)
        has_same_tenant = current is not None and current.effective_tenant == app.effective_tenant
        is_plain_edit = has_same_tenant and self.undone[key] is not None
        if isinstance(former, App) and not is_plain_edit and not same_placement(former, app):
            # A tenant sees only the warnings about apps that it has in the given state.
            intent.warn(desired.with_change({key: app})[0], owner_notice(app))
        return app

    def _keeps_app(self, desired: ConfigState, app_id: str) -> bool:
        """Return whether a rollback spares an app, because deleting it would undo later edits."""
        key = app_key(app_id)
        created, current = self.undone.get(key), get_app(desired, app_id)
        if not isinstance(created, App) or self.contents.get(key) is not None:
            return False
        return with_facts(created, current) != created

    def _claims(
        self, desired: ConfigState, key: str, requested: Content, intent: Intent
    ) -> StateChange:
        """Return the claims to write. Only a rollback takes a token or a state from `requested`."""
        before = desired.get(key, DomainClaim)
        if not isinstance(requested, DomainClaim):
            return {key: None if before is None else released_claim(before)}
        domain = requested.domain
        source = self.sources.get(key)
        mapped = None if key in self.stateless else requested.admits_visitors
        if self.expected.get(key) is None and key not in self.undone:
            for claim in (before, get_claim(desired, domain, source) if source else None):
                for effect in (relabeling(claim, requested), going_offline(claim, mapped)):
                    if effect is not None:
                        intent.warn(desired, effect)
        if source is not None and name_holder(desired, domain) == source != requested.app_id:
            claim, released = moved_claims(desired, domain, source, requested.app_id, self.contents)
            claim = replace(claim, labels=requested.labels, redirect_to=requested.redirect_to)
            return {key_of(released): released, key: with_mapping(claim, mapped)}
        if key in self.undone and self.undone[key] is None and not (before and before.served):
            now = time.time()
            return {key: restored_claim(desired, requested, age=now - self.undone_at, now=now)}
        # A verified claim is not activated here. Its next check determines whether the domain is
        # free.
        claim = requested_claim(
            before,
            domain,
            requested.app_id,
            mapped=mapped,
            labels=dict(requested.labels),
            held=True,
        )
        delegated = claim.delegated or requested.delegated
        claim = replace(claim, redirect_to=requested.redirect_to, delegated=delegated)
        if requested.paused:  # a rollback brings back a domain that was deleted while paused
            claim = replace(claim, mapped=True, paused=True)
        return {key: claim if claim == before else replace(claim, requested_at=time.time())}

    def _preserve_current_state(
        self, key: str, requested: Record | None, current: Record | None
    ) -> Record | None:
        """Merge in the current state, so that a write does not lift a suspension or move an app."""
        undone = self.undone.get(key)
        if isinstance(current, Tenant) and isinstance(requested, Tenant):
            changed_since = isinstance(undone, Tenant) and undone.suspended != current.suspended
            if changed_since or key in self.stateless:
                return replace(requested, suspended=current.suspended)
        if not isinstance(current, App):
            return requested
        if isinstance(requested, App):
            if isinstance(undone, App) and not same_placement(requested, undone):
                raise needs_move(current, requested.owner)
            was_recreated = key in self.undone and undone is None
            has_same_tenant = requested.effective_tenant == current.effective_tenant
            if was_recreated and not has_same_tenant:
                check_same_owner(requested, current)
            sets_owner = "owner" in self.app_fields.get(key, ())
            requested = keep_placement(requested, current, sets_owner=sets_owner)
            if was_recreated and has_same_tenant:
                # Whatever the new app sets beyond the defaults is a later edit.
                undone = App(current.app_id)
            if isinstance(undone, App) and with_facts(undone, current) != undone:
                return with_later_facts(requested, undone, current)
        if isinstance(requested, App) and key in self.stateless:
            return replace(requested, state=current.state)
        return requested

    def _new_mistakes(self, desired: ConfigState) -> Iterator[BodyError]:
        """Yield the mistakes that the stored rules and policies don't have already."""
        for key, (pointer, mistakes) in self.mistakes.items():
            if key in self.contents:
                for mistake in new_mistakes(mistakes, stored_document(desired, key)):
                    yield pointer + mistake.pointer, mistake.message

    def _dangling_references(self, desired: ConfigState) -> Iterator[BodyError]:
        """Yield an error for each rule or domain that would refer to a missing app."""

        def app(app_id: str) -> App | None:
            record = self.contents.get(app_key(app_id), get_app(desired, app_id))
            return record if isinstance(record, App) else None

        for key, content in self.contents.items():
            if isinstance(content, DomainClaim) and app_key(content.app_id) not in self.invalid:
                claim = get_claim(desired, content.domain, content.app_id)
                if (owner := app(content.app_id)) is None:
                    yield (
                        pointer_to(key),
                        f"app {content.app_id} is not registered; add it under apps",
                    )
                elif content.domain in owner.hostname_keys and not (claim and claim.served):
                    yield (
                        pointer_to(key),
                        "is already one of the app's hostnames, which need no verification",
                    )
            app_id = app_of_rules_key(key)
            if not app_id or not isinstance(content, bytes) or app_key(app_id) in self.invalid:
                continue
            if (owner := app(app_id)) is None:
                yield pointer_to(key), f"app {app_id} is not registered; add it under apps"
                continue
            for name, other_id in upstream_apps(content).items():
                other = app(other_id)
                is_valid = other is not None and other.effective_tenant == owner.effective_tenant
                if not is_valid and app_key(other_id) not in self.invalid:
                    message = f"app {other_id} is not registered in the same tenant"
                    yield f"{pointer_to(key)}/upstreams/{name}/app", message


def _warn_about_restored_trust(
    desired: ConfigState, earlier: SharedSettings, intent: Intent
) -> None:
    """Require confirmation for a rollback that restores an issuer, its keys or a sign-in grant."""
    current = stored_settings(desired).values
    for setting in ("oidc.issuer", "oidc.tls_ca"):
        if earlier.values.get(setting) not in (None, current.get(setting)):
            message = f"the earlier value of {setting} is trusted again"
            intent.warn(desired, Effect(SETTINGS_KEY, "exposed", message, needs_force=True))
    for setting, name in (("auth.issuer", "issuer"), ("oidc.grants", "value")):
        for entry in earlier.values.get(setting, ()):
            if entry not in current.get(setting, ()):
                message = f"the earlier entry for {entry.get(name)} in {setting} is trusted again"
                intent.warn(desired, Effect(SETTINGS_KEY, "exposed", message, needs_force=True))


def _restored_enrollment(
    desired: ConfigState, earlier: Enrollment, now: float, intent: Intent
) -> StateChange:
    """Return the rollback of an enrollment, which never trusts a revoked or expired key again."""
    key = key_of(earlier)
    current = desired.get(key, Enrollment)
    has_expired = current is not None and current.expires is not None and current.expires <= now
    if current is None or current.key != earlier.key or has_expired:
        message = (
            f"the enrollment of host {earlier.host_id} is not rolled back, because its earlier key "
            "is revoked or expired; to trust that key again, use smartgw hosts enroll"
        )
        intent.warn(desired, Effect(key, "ineffective", message))
        return {}
    # These apps may have another owner by now.
    if regained := {*earlier.apps} - {*current.apps}:
        message = f"host {earlier.host_id} may serve {name_some(regained)} again"
        intent.warn(desired, Effect(key, "exposed", message, needs_force=True))
    return {key: with_creator(earlier, intent)}


def read_document(
    body: ChangeWrite,
    reserved: Reserved,
    tenant: str = DEFAULT_TENANT,
    max_memory: float = math.inf,
) -> ChangeDocument:
    """Parse all records in a change. Raises BadBody only if they are too many or too large.

    `tenant` owns the policies whose names have no tenant. `max_memory` limits the bytes that
    the parsed rules take together.
    """
    sections = {
        "apps": body.apps,
        "rules": body.rules,
        "policies": body.policies,
        "enrollments": body.enrollments,
        "tenants": body.tenants,
    }
    count = sum(map(len, (*sections.values(), body.domains, body.zones, body.delete)))
    count += body.plugins is not None
    if count > MAX_CHANGE:
        raise BadBody(("", f"has {count:,} records, but the maximum is {MAX_CHANGE:,}"))
    memory = sum(rules_memory(json.dumps(rules).encode()) for rules in body.rules.values())
    if memory > max_memory:
        message = (
            f"would take {memory >> 20:,} MiB of memory, but this gateway can check "
            f"{int(max_memory) >> 20:,} MiB at once; split the change, or shorten the rules"
        )
        raise BadBody(("/rules", message))
    document = ChangeDocument()
    for section, records in sections.items():
        for name, value in records.items():
            with _collect_errors(json_pointer((section, name)), document):
                key = key_for_name(f"{section}/{name}", tenant)
                if key in document.contents:
                    raise ValueError(f"is a duplicate of {path_of(key)}; list it only once")
                document.invalid.add(key)
                document.contents[key] = _content(document, section, name, value, tenant)
                document.invalid.remove(key)
                if section in ("rules", "policies") and (mistakes := list(find_mistakes(value))):
                    document.mistakes[key] = json_pointer((section, name)), mistakes
    domains: set[str] = set()
    for name, value in body.domains.items():
        with _collect_errors(json_pointer(("domains", name)), document):
            domain = canonical_domain(name, reserved, is_public_suffix)
            if domain in domains:
                raise ValueError(f"is a duplicate of {domain}; list the domain only once")
            domains.add(domain)
            _add_domain(document, domain, validated(_DomainEntry, json.dumps(value).encode()))
    for name, value in body.zones.items():
        with _collect_errors(pointer := json_pointer(("zones", name)), document):
            origin = read_name(absolute(name)).lower()
            if origin in document.zones:
                raise ValueError(f"is a duplicate of {text_of(origin)}; list the zone only once")
            text = validated(_ZoneEntry, json.dumps(value).encode()).text
            document.zones[origin] = ZoneFile(text.removeprefix("\ufeff"), pointer)
    if body.plugins is not None:
        with _collect_errors("", document):
            value = {PLUGINS: body.plugins}
            document.rules[PLATFORM] = Rules(plugins=app_rules.read_platform(value))
            document.contents[rules_key(PLATFORM)] = canonical_json(value)
            document.mistakes[rules_key(PLATFORM)] = "", list(find_mistakes(value))
    if body.settings:
        document.settings = body.settings
        document.contents[SETTINGS_KEY] = SharedSettings.of(body.settings)
    for number, name in enumerate(body.delete):
        with _collect_errors(f"/delete/{number}", document):
            key = key_for_name(name, tenant)
            if (deleted := origin_of_key(key)) is None:
                is_written = document.contents.setdefault(key, None) is not None
            else:
                is_written = document.zones.setdefault(deleted, ZoneFile(None)).text is not None
            if is_written:
                raise ValueError(f"{name} is both written and deleted by this change; choose one")
    if len(body.if_match) > MAX_CHANGE:
        raise BadBody(("/if_match", f"has more than {MAX_CHANGE:,} entries"))
    for name, etag in body.if_match.items():
        with _collect_errors(json_pointer(("if_match", name)), document):
            key = key_for_name(name, tenant)
            # The store compares revisions only for the records that it writes.
            if key not in document.contents and key not in document.invalid:
                raise ValueError(
                    "must name a record, other than a zone, that this change writes or deletes"
                )
            document.expected[key] = etag
    return document


def _add_domain(document: ChangeDocument, domain: str, entry: _DomainEntry) -> None:
    claim = requested_claim(
        before=None,
        domain=domain,
        app_id=check_app_id(entry.app),
        mapped=entry.mapped,
        labels=entry.labels,
    )
    document.contents[key_of(claim)] = replace(claim, redirect_to=entry.redirect_to or "")
    if entry.mapped is None:
        document.stateless.add(key_of(claim))
    if entry.source is not None:
        document.sources[key_of(claim)] = entry.source


def _content(
    document: ChangeDocument, section: str, name: str, value: Any, default_tenant: str
) -> Content:
    if value is None:
        raise ValueError(f'must be an object; to delete it, list "{section}/{name}" under delete')
    if section == "policies":
        return policy_of(*_policy_id(name, default_tenant), value)
    if section == "rules":
        content = canonical_json(value)
        document.rules[name] = app_rules.read(value)
        return content
    data = json.dumps(value).encode()
    record: Record
    if section == "apps":
        app = validated(AppWrite, data)
        record = app_of(name, app)
        document.app_tenants[app_key(name)] = app.tenant
        if "state" not in value:
            document.stateless.add(app_key(name))
        document.app_fields[app_key(name)] = set(value)
    elif section == "tenants":
        tenant = validated(TenantWrite, data)
        record = tenant_of(name, tenant)
        if tenant.suspended is None:
            document.stateless.add(record.key)
    else:
        cluster, _, host_id = name.partition("/")
        record = enrollment_of(cluster, host_id, validated(EnrollmentWrite, data))
        if "expires" not in value:
            document.stateless.add(key_of(record))
    if len(encode(record)) > MAX_BYTES:
        raise ValueError(f"is larger than {MAX_BYTES} bytes; shorten its lists")
    return record


@contextmanager
def _collect_errors(pointer: str, document: ChangeDocument) -> Iterator[None]:
    """Collect validation errors for the field at `pointer`."""
    try:
        yield
    except BadBody as error:
        document.errors += ((pointer + location, message) for location, message in error.faults)
    except RulesRefused as error:
        document.errors += (
            (pointer + violation.pointer, violation.message) for violation in error.faults
        )
    except ValueError as error:
        document.errors.append((pointer, str(error)))
    del document.errors[MAX_CHANGE:]  # no more are reported


# ---- record names ----


def _policy_id(text: str, default_tenant: str) -> tuple[str, str]:
    """Return the tenant and the name in `TENANT/NAME` or `NAME`. Raises ValueError."""
    tenant, slash, name = text.rpartition("/")
    return check_id("tenant", tenant) if slash else default_tenant, check_policy_name(name)


def key_for_name(name: str, default_tenant: str = DEFAULT_TENANT) -> str:
    """Return the key for a record name such as `apps/shop`. Raises ValueError."""
    section, _, rest = name.partition("/")
    if name == SETTINGS:
        return SETTINGS_KEY
    if name == PLUGINS:
        return rules_key(PLATFORM)
    if section in ("apps", "rules"):
        return (app_key if section == "apps" else rules_key)(check_app_id(rest))
    if section == "policies":
        return policy_key(*_policy_id(rest, default_tenant))
    if section == "tenants":
        return tenant_key(check_id("tenant", rest))
    if section == "zones" and rest:
        return head_key(read_name(absolute(rest)).lower())
    if section == "domains":
        app_id, _, domain = rest.rpartition("/")
        if not app_id or not is_hostname(domain.removeprefix(WILDCARD)):
            raise ValueError("must be domains/APP/DOMAIN, with the domain in lowercase ASCII")
        return domain_key(domain, check_app_id(app_id))
    cluster, slash, host_id = rest.partition("/")
    if section != "enrollments" or not slash:
        raise ValueError(_INVALID_NAME_MESSAGE)
    return enrollment_key(check_id("cluster id", cluster), check_id("host id", host_id))


def pointer_to(key: str) -> str:
    """Return the JSON pointer of a record in a document."""
    if (claim := claim_of_key(key)) is not None:
        return json_pointer(("domains", claim[0]))
    return json_pointer(path_of(key).split("/", 1))


def content_in(desired: ConfigState, key: str) -> Content:
    """Return the current content of a record, or None if it does not exist."""
    app_id = app_of_rules_key(key)
    content = desired.record(key) if app_id is None else get_rules(desired, app_id)
    return content if is_live(content) else None
