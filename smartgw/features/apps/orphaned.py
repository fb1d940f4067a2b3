"""Keeps a deleted app's hostnames from falling through to a wildcard app.

A marker has no effect while an app has its name, so it can be written before the deletion. It ends
when an app that still exists gives the name up, which is how a name is handed to the wildcard.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from operator import attrgetter
from typing import Annotated, Final

from pydantic import Field

from smartgw.base.hostnames import (
    ANY_HOSTNAME,
    hostname_key,
    split_hostname_key,
    wildcard_of,
    wildcards_above,
)
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.api.models import Id
from smartgw.features.apps.holders import is_controller_app
from smartgw.features.apps.labeled_hostnames import of_deleted_apps
from smartgw.features.apps.queries import (
    ORPHANS,
    ROUTING,
    app_of_claim,
    app_tenant,
    name_holder,
)
from smartgw.features.apps.records import app_key
from smartgw.routing.snapshot import ORPHAN_PREFIX
from smartgw.routing.table import domain_id
from smartgw.state.config_state import ConfigState, Draft, Entry, LinkedKind, StateChange, record_of
from smartgw.state.interface import for_any_intent
from smartgw.state.kinds import claims_of
from smartgw.state.lookups import BY_TENANT

ORPHANED_HOSTNAMES: Final = "orphaned_hostnames"


@dataclass(frozen=True, slots=True)
class OrphanedHostname:
    """The marker of a deleted app's name, which is a key from `hostname_key` or a custom domain."""

    name: Annotated[str, Field(min_length=1, max_length=512)]
    tenant: Id

    @property
    def key(self) -> str:
        return f"{ORPHANED_HOSTNAMES}.{self.name.encode().hex()}"


def orphan_markers(state: ConfigState, change: StateChange) -> StateChange:
    """Return the markers to write or delete for the names that apps lose in a change."""
    markers: dict[str, OrphanedHostname | None] = {}
    for key, record in {**change, **of_deleted_apps(state, change)}.items():
        for name in {*claims_of(state.record(key))}.difference(claims_of(record)):
            app_id = app_of_claim(key)
            marker = OrphanedHostname(name, app_tenant(state, app_id) or DEFAULT_TENANT)
            is_deleted = change.get(app_key(app_id), marker) is None
            heir = _heir(state, name, app_id) if is_deleted else None
            # Among Kubernetes objects, the next best match takes over, as their APIs specify.
            is_kept = heir and not (is_controller_app(app_id) and is_controller_app(heir))
            markers[marker.key] = marker if is_kept else None
    return state.effective_change(markers)


def _heir(state: ConfigState, name: str, app_id: str) -> str | None:
    """Return the other app whose wildcard would get the requests for a name, or None."""
    pattern, listener = split_hostname_key(name)
    if "." not in name and listener is None:
        return None  # wildcards never get a label
    wider = [hostname_key(each, listener) for each in (*wildcards_above(pattern), ANY_HOSTNAME)]
    custom = [] if listener else [wildcard_of(pattern)]
    holders = (name_holder(state, key) for key in (*custom, *wider))
    return next((holder for holder in holders if holder not in (None, app_id)), None)


def _index(draft: Draft, _key: str, old: Entry | None, new: Entry | None) -> None:
    if isinstance(marker := record_of(new), OrphanedHostname):
        draft.index(ORPHANS).put(marker.name, marker.tenant)
    elif isinstance(marker := record_of(old), OrphanedHostname):
        draft.index(ORPHANS).drop(marker.name)
    else:
        return
    draft.mark(ROUTING, domain_id(ORPHAN_PREFIX.decode() + marker.name))


def _keys_of_tenants(state: ConfigState, tenants: Collection[str]) -> Iterator[str]:
    for tenant in tenants:
        yield from state.find_keys(ORPHANED_HOSTNAMES, BY_TENANT, tenant)


ORPHANED_HOSTNAME_KIND: Final = LinkedKind(
    prefix=ORPHANED_HOSTNAMES,
    model=OrphanedHostname,
    key=attrgetter("key"),
    describe=lambda name: f"orphaned hostname {bytes.fromhex(name).decode()}",
    lookups={BY_TENANT: lambda marker: (marker.tenant,)},
    listed=lambda _: True,
    index=_index,
    implied=for_any_intent(orphan_markers),
    remote_keys=_keys_of_tenants,
    is_part=True,
)
