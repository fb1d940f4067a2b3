"""The record that gives an app a hostname from a container label.

It is separate from the app's record, so that labels and `smartgw apply` never overwrite each other.
"""

from dataclasses import dataclass
from operator import attrgetter
from typing import Annotated, Final

from pydantic import AfterValidator, Field

from smartgw.base.hostnames import MAX_HOSTNAME, canonical_hostname
from smartgw.control.api.models import AppId, Id
from smartgw.features.apps.queries import ROUTING, app_of_claim
from smartgw.features.apps.records import APPS, LABELED_HOSTNAMES, app_of_key
from smartgw.routing.table import domain_id
from smartgw.state.config_state import ConfigState, Draft, Entry, LinkedKind, StateChange, record_of
from smartgw.state.interface import for_any_intent
from smartgw.state.kinds import claims_of
from smartgw.state.lookups import BY_APP, Lookup

BY_TOKEN: Final = Lookup()
"""Labeled hostnames by their `token_id`."""


@dataclass(frozen=True, slots=True)
class LabeledHostname:
    """A hostname that an app holds for as long as its containers request it.

    Attributes:
        token_id: The join token that first allowed the hostname, and whose limit it counts against.
        clusters: The sorted IDs of the clusters in which containers request it.
    """

    hostname: Annotated[str, Field(max_length=MAX_HOSTNAME), AfterValidator(canonical_hostname)]
    app_id: AppId
    token_id: Id
    clusters: tuple[Id, ...]

    @property
    def key(self) -> str:
        return hostname_key(self.hostname, self.app_id)


def hostname_key(hostname: str, app_id: str) -> str:
    """Return a record's key. Both parts are hex-encoded to be valid in a NATS subject."""
    return f"{LABELED_HOSTNAMES}.{hostname.encode().hex()}.{app_id.encode().hex()}"


def _index(draft: Draft, _key: str, old: Entry | None, new: Entry | None) -> None:
    for hostname in (*claims_of(record_of(old)), *claims_of(record_of(new))):
        draft.mark(ROUTING, domain_id(hostname))


def of_deleted_apps(state: ConfigState, change: StateChange) -> StateChange:
    """Delete an app's hostnames with it, so that the next app with its ID does not get them."""
    deleted = filter(None, (app_of_key(key) for key, record in change.items() if record is None))
    return {
        held.key: None for app_id in deleted for held in state.find(LabeledHostname, BY_APP, app_id)
    }


KIND: Final = LinkedKind(
    prefix=LABELED_HOSTNAMES,
    model=LabeledHostname,
    key=attrgetter("key"),
    describe=lambda name: f"labeled hostname {bytes.fromhex(name.partition('.')[0]).decode()}",
    parent=lambda key: f"{APPS}.{key.rpartition('.')[2]}",
    lookups={BY_APP: lambda held: (held.app_id,), BY_TOKEN: lambda held: (held.token_id,)},
    listed=lambda _: True,
    index=_index,
    claims=lambda record: (record.hostname,),
    claimant=app_of_claim,
    implied=for_any_intent(of_deleted_apps),
)
