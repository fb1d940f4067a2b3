"""The record of a link. Revoking a link deletes it, and its sessions last only while it exists."""

from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import sha256
from operator import attrgetter
from typing import Annotated, Final

from pydantic import Field

from smartgw.base.codec import UnixSeconds
from smartgw.control.api.models import AppId, Id
from smartgw.features.apps.queries import app_tenant
from smartgw.features.apps.records import APPS, App, app_key, app_of_key
from smartgw.state.config_state import ConfigState, LinkedKind, StateChange
from smartgw.state.credentials import Digest, StoredCreator
from smartgw.state.effects import Effect
from smartgw.state.interface import for_any_intent
from smartgw.state.kinds import Credential
from smartgw.state.lookups import BY_APP, Lookup

LINKS: Final = "links"
ID_PATTERN: Final = "^[0-9a-f]{12}$"
MAX_LINKS: Final = 100
"""The links of one app, which must fit in the change that deletes it."""
_BY_DIGEST: Final = Lookup()


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """Opens `path` at `hostname` for whoever has the secret, until the Unix time `expires`."""

    app_id: AppId
    link_id: Annotated[str, Field(pattern=ID_PATTERN)]
    tenant: Id
    digest: Digest
    name: str
    hostname: str
    path: str
    expires: UnixSeconds
    creator: StoredCreator

    @property
    def key(self) -> str:
        return link_key(self.app_id, self.link_id)


def link_key(app_id: str, link_id: str) -> str:
    return f"{LINKS}.{app_id.encode().hex()}.{link_id}"


def id_of_key(key: str) -> str:
    return key.rpartition(".")[2]


def secret_digest(secret: str) -> str:
    return sha256(secret.encode(errors="replace")).hexdigest()


def find_link(state: ConfigState, secret: str, now: float) -> Link | None:
    """Return the link that a secret opens at a Unix time, if any."""
    link = next(state.find(Link, _BY_DIGEST, secret_digest(secret)), None)
    is_valid = link and now < link.expires and app_tenant(state, link.app_id) == link.tenant
    return link if is_valid else None


def _without_former_links(state: ConfigState, change: StateChange) -> StateChange:
    """Delete the links of the apps that a change deletes, transfers or creates.

    A new app can have links if a restore or an older version has deleted its namesake.
    """
    ended: dict[str, None] = {}
    for key, new in change.items():
        old = state.get(key, App)
        stays = old and isinstance(new, App) and new.effective_tenant == old.effective_tenant
        if not stays and (app_id := app_of_key(key)):
            ended |= dict.fromkeys(state.find_keys(LINKS, BY_APP, app_id))
    return ended


def _effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    link = before.get(key, Link)
    if link is not None and app_tenant(after, link.app_id) != link.tenant:
        message = f"link {link.link_id} of app {link.app_id} is revoked permanently"
        yield Effect(app_key(link.app_id), "revoked", message)


def _credential(link: Link) -> Credential:
    return Credential(
        kind="link",
        id=link.link_id,
        name=link.link_id,
        creator=link.creator,
        expires=link.expires,
        tenants=(link.tenant,),
    )


LINK_KIND: Final = LinkedKind(
    prefix=LINKS,
    model=Link,
    key=attrgetter("key"),
    describe=lambda name: f"link {id_of_key(name)}",
    parent=lambda key: f"{APPS}.{key.partition('.')[2].partition('.')[0]}",
    tenants=lambda link: (link.tenant,),
    quota="stored_bytes",
    lookups={BY_APP: lambda link: (link.app_id,), _BY_DIGEST: lambda link: (link.digest,)},
    credential=_credential,
    implied=for_any_intent(_without_former_links),
    effects=_effects,
    history="none",
    # A new link is easy to make, but nobody may remember that one in a backup was revoked.
    is_restored=lambda _: False,
)
