"""Tenant and secret records."""

from collections.abc import Iterator, Set
from dataclasses import replace
from operator import attrgetter
from typing import Annotated, Final

from pydantic import Field

from smartgw.base.codec import Codec
from smartgw.base.encryption import sealed_by
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.secrets import SECRETS, Secret, check_secret_name
from smartgw.control.api.models import Id, checked_by
from smartgw.control.tenants.quotas import Quota
from smartgw.control.tenants.records import (
    DELETED_TENANTS,
    TENANTS,
    DeletedTenant,
    Tenant,
    tenant_key,
)
from smartgw.features.apps.effects import STOPPED_TRAFFIC
from smartgw.features.apps.queries import (
    BY_ENCRYPTION_KEY,
    ROUTING,
    TENANT_CONFIGS,
    TenantConfig,
    apps_using,
)
from smartgw.features.apps.records import App
from smartgw.features.hosts.former_hosts import revoke_tenant_grants
from smartgw.features.tenants.going_back import keep_deletion, keep_guard_secret, keep_suspension
from smartgw.state.config_state import (
    ConfigState,
    Draft,
    Entry,
    LinkedKind,
    Skipped,
    StateChange,
    record_of,
)
from smartgw.state.effects import Effect, name_some
from smartgw.state.interface import for_any_intent
from smartgw.state.lookups import BY_TENANT

TENANT_CODEC: Final = Codec(Tenant)
_SECRET: Final = Codec(
    Secret,
    types={
        "tenant": Id | None,
        "name": Annotated[str, checked_by(check_secret_name)],
        "sealed": Annotated[str, Field(pattern="^[A-Za-z0-9_-]+$")],
    },
)


def _index_tenant(draft: Draft, key: str, _old: Entry | None, new: Entry | None) -> None:
    name, tenant = key.partition(".")[2], record_of(new)
    config = None
    if isinstance(tenant, Tenant) and (tenant.suspended or tenant.networks):
        config = TenantConfig(tenant.suspended, tenant.networks)
    elif isinstance(new, Skipped) and b'"suspended":true' in new.value:
        config = TenantConfig(suspended=True)  # a field that is unknown here must not resume it
    configs = draft.index(TENANT_CONFIGS)
    if config != configs.get(name):
        draft.mark_later(ROUTING, _apps_of, name)
        if config is None:
            configs.drop(name)
        else:
            configs.put(name, config)


def _apps_of(desired: ConfigState, tenants: Set[str]) -> Iterator[str]:
    return (app.app_id for tenant in tenants for app in desired.find(App, BY_TENANT, tenant))


def _implied_by_tenants(state: ConfigState, change: StateChange) -> StateChange:
    deleted: set[str] = set()
    markers: dict[str, DeletedTenant | None] = {}
    for key, record in change.items():
        if isinstance(record, DeletedTenant):
            deleted.add(record.tenant)
        elif isinstance(record, Tenant) and not record.suspended:
            markers[DeletedTenant(record.tenant).key] = None
        elif record is None and (old := state.get(key, Tenant)) and old.tenant != DEFAULT_TENANT:
            deleted.add(old.tenant)
            marker = DeletedTenant(old.tenant)
            markers[marker.key] = marker
    return {**state.effective_change(markers), **revoke_tenant_grants(state, change, deleted)}


def _tenant_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    old, new = before.get(key, Tenant), after.get(key, Tenant)
    if new is not None and new.suspended and not (old and old.suspended):
        yield Effect(
            key, "notice", f"requests to the apps of tenant {new.tenant} {STOPPED_TRAFFIC}"
        )
    if old is None or new is None:
        return
    subject = f"tenant {new.tenant}"
    if networks := {*old.networks} - {*new.networks}:
        yield Effect(key, "removed", f"{subject} can no longer reach {name_some(networks)}")
    limits = [*dict(old.quotas).keys() - dict(new.quotas).keys()]
    fields = [
        name
        for name in ("apps", "routes", "plugins", "hostnames")
        if getattr(old, name) is not None and getattr(new, name) is None
    ]
    if names := name_some((*limits, *fields)):
        yield Effect(key, "removed", f"{subject} returns to the default limits for {names}")


def _marker_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    if (marker := before.get(key, DeletedTenant)) is not None and key not in after.records:
        message = (
            f"tenant {marker.tenant} inherits the JWTs and sign-in grants of the deleted "
            "tenant with that name; give a new customer a new name"
        )
        yield Effect(tenant_key(marker.tenant), "exposed", message, needs_force=True)


KINDS: Final = (
    LinkedKind(
        prefix=TENANTS,
        model=Tenant,
        version=2,
        version_of=lambda tenant: 1 if tenant.override(Quota.MEMORY_BYTES) is None else 2,
        implied=for_any_intent(_implied_by_tenants),
        key=attrgetter("key"),
        describe="tenant {}".format,
        tenants=lambda tenant: (tenant.tenant,),
        index=_index_tenant,
        effects=_tenant_effects,
        keep_closed=keep_suspension,
    ),
    LinkedKind(
        prefix=DELETED_TENANTS,
        model=DeletedTenant,
        key=attrgetter("key"),
        describe="deleted tenant {}".format,
        effects=_marker_effects,
        keep_closed=keep_deletion,
        prunes_deletions=False,  # see `was_deleted_after`
        is_part=True,
    ),
    LinkedKind(
        prefix=SECRETS,
        model=Secret,
        key=attrgetter("key"),
        read=_SECRET.load,
        write=_SECRET.dump,
        describe="secret {}".format,
        tenants=lambda secret: () if secret.tenant is None else (secret.tenant,),
        lookups={BY_ENCRYPTION_KEY: lambda secret: (sealed_by(secret.sealed),)},
        index=lambda draft, key, _old, _new: draft.mark_later(ROUTING, apps_using, key),
        keep_closed=keep_guard_secret,
        history="none",
        quota="secrets",
        ends_with_tenant=True,
        map_secrets=lambda record, mapper: replace(
            record, sealed=mapper(record.key, record.sealed)
        ),
    ),
)
