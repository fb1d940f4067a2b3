"""Declares the record kinds for apps and their rules.

An app stays internal after its last deployment is removed. Otherwise, editing a catalog could
expose a model server without authentication. A tenant could even expose a platform app by removing
that app's deployment from its own catalog.
"""

from collections.abc import Iterator, Set
from operator import attrgetter
from typing import Final

from smartgw.base.hostnames import wildcard_of
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.reserved_names import Reserved
from smartgw.base.secrets import find_secret_references
from smartgw.features.apps.deleted import DELETED_APP_KIND, was_deleted
from smartgw.features.apps.domain_keys import DOMAINS
from smartgw.features.apps.effects import app_effects
from smartgw.features.apps.facts import with_facts, with_later_facts
from smartgw.features.apps.going_back import (
    CLOSED_RECORDS,
    is_closed,
    keep_app_closed,
    keep_policy_closed,
)
from smartgw.features.apps.holders import disagreement_of
from smartgw.features.apps.orphaned import ORPHANED_HOSTNAME_KIND
from smartgw.features.apps.policy_history import (
    POLICY_HISTORIES,
    PolicyHistory,
    app_key_of_history,
    updated_histories,
)
from smartgw.features.apps.queries import (
    APP_IDS,
    BY_POLICY,
    BY_WILDCARD,
    DEPLOYED,
    DISAGREEMENTS,
    MOVING,
    POLICY_CHANGED,
    REASSIGNED,
    REGISTRATIONS,
    ROUTING,
    SENDERS,
    app_of_claim,
    apps_under_wildcards,
    apps_with_policies,
    deployments_of,
    get_app,
    get_rules,
    is_catalog_only,
    missing_plugin,
    name_holder,
    policy_keys_of,
    stored_deployments,
    undecryptable_secrets,
)
from smartgw.features.apps.records import (
    APPS,
    LABELED_HOSTNAMES,
    PLATFORM,
    PLATFORM_KEY,
    POLICIES,
    RULE_PARTS,
    RULES,
    RULES_CODEC,
    RULES_PART_CODEC,
    App,
    Policy,
    RulesHead,
    RulesPart,
    app_key,
    app_key_of_rules,
    app_of_key,
    app_of_rules_key,
    read_app,
    rules_key,
    rules_part_key,
    write_app,
)
from smartgw.features.apps.references import may_name_policies, missing_file_in, upstream_apps
from smartgw.features.apps.rule_effects import policy_effects, rule_effects
from smartgw.state.config_state import (
    ConfigState,
    Draft,
    Entry,
    Index,
    LinkedKind,
    Staging,
    StateChange,
    record_of,
)
from smartgw.state.interface import NameTaken, for_any_intent
from smartgw.state.kinds import HasFile, Record, claims_of
from smartgw.state.lookups import BY_APP, BY_LABEL
from smartgw.state.placements import PLACED, PLACEMENTS
from smartgw_hosts.protocol.ids import check_app_id

_TARGETS: Final = Index[frozenset[str]]()
"""The reverse of `SENDERS`. Hooks need it because the parts of old rules may be gone."""


def keep_internal(desired: ConfigState, change: StateChange) -> dict[str, App]:
    """Return the extra records that keep apps internal when a change removes their deployments.

    Apps that the change deletes are not recreated.
    """
    dropped: set[str] = set()
    for key, record in change.items():
        dropped |= stored_deployments(key, desired.records.get(key)) - deployments_of(record)
    if not dropped:
        return {}
    after, _ = desired.with_change(change)
    records = {}
    for app_id in sorted(dropped):
        key = app_key(app_id)
        app = get_app(after, app_id)
        if app_id in after.index(DEPLOYED) or not is_catalog_only(desired, app_id):
            continue
        if app is None:
            # Otherwise, a host that announces the app later would register it as public.
            if key in change or key in after.records or name_holder(after, app_id) is not None:
                continue
            if was_deleted(after, app_id):
                continue
            app = App(app_id)
        if app.internal_when_deployed and not (app.access and app.access.internal):
            records[key] = app.as_internal()
    return records


def _index_app(draft: Draft, key: str, old: Entry | None, new: Entry | None) -> None:
    before, after = record_of(old), record_of(new)
    if app_id := after.app_id if isinstance(after, App) else app_of_key(key):
        draft.mark(ROUTING, app_id)
    has_other_tenant = _tenant_of(before) != _tenant_of(after)
    if isinstance(before, App) and isinstance(after, App) and has_other_tenant:
        draft.mark_later(ROUTING, _apps_under_wildcards_of, after.app_id)
    if app_id and old is not None and (new is None or has_other_tenant):
        draft.mark(REASSIGNED, app_id)
    if isinstance(before, App) and isinstance(after, App) and before.policy != after.policy:
        draft.mark(POLICY_CHANGED, after.app_id)
    if isinstance(after, App) and not isinstance(before, App):
        draft.index(APP_IDS).put(after.app_id, None)
    elif isinstance(before, App) and not isinstance(after, App):
        draft.index(APP_IDS).drop(before.app_id)
    _count_registration(draft, before, -1)
    _count_registration(draft, after, 1)
    _index_placement(draft, before, after)
    if isinstance(after, App) and after.moving_to is not None:
        draft.index(MOVING).put(after.app_id, after.owner_epoch)
    elif isinstance(before, App) and before.moving_to is not None:
        draft.index(MOVING).drop(before.app_id)
    if isinstance(after, App) and (waiting := disagreement_of(after.app_id, after.labels)):
        draft.index(DISAGREEMENTS).put(after.app_id, waiting)
    elif isinstance(before, App) and disagreement_of(before.app_id, before.labels):
        draft.index(DISAGREEMENTS).drop(before.app_id)
    deployments = stored_deployments(key, new)
    if deployments or stored_deployments(key, old):
        _index_sender(draft, key, deployments)
    for deployed in stored_deployments(key, old) ^ deployments:
        counts = draft.index(DEPLOYED)
        old_count = counts.get(deployed) or 0
        if new_count := old_count + 1 if deployed in deployments else old_count - 1:
            counts.put(deployed, new_count)
        else:
            counts.drop(deployed)
        if not old_count or not new_count:
            draft.mark(ROUTING, deployed)


def _index_history(draft: Draft, key: str, _old: Entry | None, _new: Entry | None) -> None:
    if app_id := app_of_key(app_key_of_history(key)):
        draft.mark(ROUTING, app_id)
        draft.mark(POLICY_CHANGED, app_id)


def _index_sender(draft: Draft, key: str, targets: frozenset[str]) -> None:
    """Record the apps that the rules or the catalog under `key` now send requests to."""
    old_targets = draft.index(_TARGETS).get(key) or frozenset()
    for target in old_targets ^ targets:
        senders = draft.index(SENDERS)
        if keys := (senders.get(target) or frozenset()) ^ {key}:
            senders.put(target, keys)
        else:
            senders.drop(target)
    if targets:
        draft.index(_TARGETS).put(key, targets)
    elif old_targets:
        draft.index(_TARGETS).drop(key)


def _index_upstreams(draft: Draft, key: str, head: Record | None) -> None:
    document = b""
    if isinstance(head, RulesHead):
        parts = (record_of(draft.stored(rules_part_key(head.app_id, name))) for name in head.parts)
        document = head.content + b"".join(
            part.content for part in parts if isinstance(part, RulesPart)
        )
    _index_sender(draft, key, frozenset(upstream_apps(document).values()))
    _index_closed(draft, key, document)


def _index_policy(draft: Draft, key: str, _old: Entry | None, new: Entry | None) -> None:
    draft.mark_later(ROUTING, apps_with_policies, key)
    policy = record_of(new)
    _index_closed(draft, key, policy.content if isinstance(policy, Policy) else b"")


def _index_closed(draft: Draft, key: str, document: bytes) -> None:
    if is_closed(document):
        draft.index(CLOSED_RECORDS).put(key, None)
    else:
        draft.index(CLOSED_RECORDS).drop(key)


def _with_placement(old: App | None, new: App | None) -> App | None:
    return old if old is None or new is None else old.with_placement_of(new)


def _tenant_of(app: Record | None) -> str | None:
    return app.effective_tenant if isinstance(app, App) else None


def _count_registration(draft: Draft, app: Record | None, step: int) -> None:
    for account in app.registration_accounts if isinstance(app, App) else ():
        counts = draft.index(REGISTRATIONS)
        if count := (counts.get(account) or 0) + step:
            counts.put(account, count)
        else:
            counts.drop(account)


def _index_placement(draft: Draft, before: Record | None, after: Record | None) -> None:
    if isinstance(after, App) and after.has_placement:
        app_id, placement = after.app_id, after.routing_config.placement
        if placement is not None and draft.index(PLACEMENTS).get(app_id) != placement:
            draft.index(PLACEMENTS).put(app_id, placement)
            draft.mark(PLACED, app_id)
    elif isinstance(before, App) and before.has_placement:
        draft.index(PLACEMENTS).drop(before.app_id)
        draft.mark(PLACED, before.app_id)


def _apps_under_wildcards_of(desired: ConfigState, app_ids: Set[str]) -> Iterator[str]:
    keys = [*map(app_key, app_ids)]
    for prefix in (DOMAINS, LABELED_HOSTNAMES):
        keys += (key for app_id in app_ids for key in desired.find_keys(prefix, BY_APP, app_id))
    names = (name for key in keys for name in claims_of(desired.record(key)))
    return apps_under_wildcards(desired, names)


def _covering_wildcards(app: App) -> list[str]:
    return [] if app.effective_tenant == DEFAULT_TENANT else [*map(wildcard_of, app.hostnames)]


def _is_catalog(app: App) -> bool:
    return app.access is not None and app.access.catalog is not None


def _app_references(_: ConfigState, app: App) -> Iterator[str]:
    if app.policy_key is not None:
        yield app.policy_key
    yield from (app_key(entry.app_id) for _, entry in app.deployments if entry.app_id)


def _check_reserved(app: App, reserved: Reserved) -> None:
    if app.listener is not None:
        # A named listener has no labels, so its apps may use the base domains.
        if taken := reserved.gateway_hostnames.intersection(app.hostnames):
            raise NameTaken(min(taken), None)
        return
    label = app.served_label
    if label is not None and reserved.has_label(label):
        raise NameTaken(label, None)
    for name in filter(reserved.has_hostname, app.hostnames):
        if reserved.is_apex(name) and app.effective_tenant == DEFAULT_TENANT:
            continue  # not for tenants, because its cookies and HSTS policy can cover every app
        parent_zones = (zone[1:] for zone in reserved.zones if name.endswith(zone))
        raise NameTaken(
            name, None, base=None if name in reserved.hostnames else next(parent_zones, None)
        )


def _index_rules(draft: Draft, key: str, _old: Entry | None, new: Entry | None) -> None:
    if (app_id := app_of_rules_key(key)) is not None:
        _index_upstreams(draft, key, record_of(new))
        draft.mark(ROUTING, app_id)


def _index_part(draft: Draft, _key: str, old: Entry | None, new: Entry | None) -> None:
    # Usually there is no head record, because parts are written before it and deleted after it.
    if isinstance(part := record_of(new) or record_of(old), RulesPart):
        head = record_of(draft.stored(rules_key(part.app_id)))
        if isinstance(head, RulesHead) and part.name in head.parts:
            _index_upstreams(draft, rules_key(part.app_id), head)
            draft.mark(ROUTING, part.app_id)


def _rules_references(desired: ConfigState, head: RulesHead) -> Iterator[str]:
    yield from policy_keys_of(desired, head.app_id)
    yield from map(app_key, (head.app_id, *upstream_apps(get_rules(desired, head.app_id)).values()))


def _missing_file(desired: ConfigState, key: str, has_file: HasFile) -> str | None:
    if (policy := desired.get(key, Policy)) is not None:
        return missing_file_in(policy.content, has_file)
    app_id = app_of_rules_key(key)
    return None if app_id is None else missing_plugin(desired, app_id, has_file)


def _rules_path(key: str) -> str | None:
    app_id = app_of_rules_key(key)
    return "plugins" if app_id == PLATFORM else app_id and f"rules/{app_id}"


def _policy_path(key: str) -> str:
    """Return `policies/NAME`, or `policies/TENANT/NAME` outside the default tenant."""
    return key.replace(f".{DEFAULT_TENANT}.", ".", 1).replace(".", "/")


KINDS: Final = (
    LinkedKind(
        prefix=APPS,
        model=App,
        key=lambda app: app_key(app.app_id),
        read=read_app,
        write=write_app,
        version=3,
        version_of=lambda app: app.format_version,
        describe=lambda name: f"app {check_app_id(bytes.fromhex(name).decode())}",
        tenants=lambda app: (app.effective_tenant,),
        references=_app_references,
        lookups={
            BY_POLICY: lambda app: (app.policy_key,) if app.policy_key else (),
            BY_LABEL: lambda app: [*map("=".join, app.labels)],
            BY_WILDCARD: _covering_wildcards,
        },
        listed=_is_catalog,
        index=_index_app,
        claims=attrgetter("claims"),
        claimant=app_of_claim,
        effects=app_effects,
        check_names=_check_reserved,
        implied=for_any_intent(keep_internal),
        # Otherwise, rules written concurrently with a deletion would be inherited by the next app
        # with this ID.
        frees_quota=lambda _: False,
        # A pin is valid only as long as no host has been enrolled.
        is_exclusive=lambda old, new: new.owner != old.owner and not (old.owner or old.moving_to),
        history="kept",
        keep_closed=keep_app_closed,
        staging=Staging(
            with_facts=with_facts,
            with_placement=_with_placement,
            with_later_facts=with_later_facts,
        ),
        quota="apps",
        path=lambda key: (app_id := app_of_key(key)) and f"apps/{app_id}",
    ),
    LinkedKind(
        prefix=RULES,
        model=RulesHead,
        key=lambda head: rules_key(head.app_id),
        read=RULES_CODEC.load,
        write=RULES_CODEC.dump,
        describe=lambda name: (
            "the platform's plugins"
            if name == PLATFORM_KEY
            else f"rules of app {bytes.fromhex(name).decode()}"
        ),
        parent=app_key_of_rules,
        references=_rules_references,
        listed=lambda head: bool(
            head.parts or find_secret_references(head.content) or may_name_policies(head.content)
        ),
        index=_index_rules,
        effects=rule_effects,
        keep_closed=keep_app_closed,
        frees_quota=lambda _: False,
        parts=lambda head: (rules_part_key(head.app_id, name) for name in head.parts),
        history="kept",
        staging=Staging(missing_file=_missing_file, locked=undecryptable_secrets),
        quota="rules_bytes",
        path=_rules_path,
    ),
    LinkedKind(
        prefix=RULE_PARTS,
        model=RulesPart,
        key=lambda part: rules_part_key(part.app_id, part.name),
        read=RULES_PART_CODEC.load,
        write=RULES_PART_CODEC.dump,
        parent=app_key_of_rules,
        lookups={BY_APP: lambda part: (part.app_id,)},
        index=_index_part,
        is_part=True,
        history="kept",
        staging=Staging(),
    ),
    LinkedKind(
        prefix=POLICIES,
        model=Policy,
        key=attrgetter("key"),
        describe=lambda name: f"policy {name.removeprefix(f'{DEFAULT_TENANT}.').replace('.', '/')}",
        tenants=lambda policy: (policy.tenant,),
        listed=lambda _: True,
        index=_index_policy,
        frees_quota=lambda _: False,
        history="kept",
        staging=Staging(missing_file=_missing_file),
        effects=policy_effects,
        keep_closed=keep_policy_closed,
        quota="policies",
        ends_with_tenant=True,
        path=_policy_path,
    ),
    LinkedKind(
        prefix=POLICY_HISTORIES,
        model=PolicyHistory,
        key=attrgetter("key"),
        describe=lambda name: f"policy history of app {bytes.fromhex(name).decode()}",
        parent=app_key_of_history,
        index=_index_history,
        implied=for_any_intent(updated_histories),
        is_part=True,
    ),
    DELETED_APP_KIND,
    ORPHANED_HOSTNAME_KIND,
)
