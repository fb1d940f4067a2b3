"""The records that end sessions before their cookies expire.

A session is identified by its realm, its person and `Ticket.signed_in`. A realm is an app, or the
apps that share a password (`SignInPlugin.realm`). Times are Unix milliseconds.
"""

import json
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, replace
from hashlib import sha256
from operator import attrgetter
from typing import Final

from smartgw.proxy.plugins.sign_in import MAX_SESSION_SECONDS

SIGN_OUTS: Final = "sign_outs"
SESSION_SECONDS: Final = 12 * 3600
"""How long a session from the identity provider lasts."""
MAX_SESSIONS: Final = 20
"""The sessions that one record lists individually."""
MAX_PEOPLE: Final = 10_000
"""The records of a tenant's visitors, each of which is for one person in one realm."""
MAX_REALMS: Final = 1_000
"""The records of a tenant that are for all visitors of a realm."""
ACCOUNT: Final = "account:"
"""The prefix of a password user in `SignOut.user`."""
PAUSE_MS: Final = 60_000
"""How long a person cannot sign in after exceeding `MAX_SESSIONS`. It limits their writes."""
_MAX_EXPIRED_PER_CHANGE: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class SignOut:
    """The ended sessions of a person in a realm or in all apps, or of a realm's visitors.

    Attributes:
        tenant: Empty for all tenants.
        realm: Empty for all apps.
        user: As in `Remote-User`, or `account:ID` for a password user. Empty for all visitors.
        until: Every session that began up to this time has ended.
        sessions: The start times of later sessions that have ended.
        lifetime: The most seconds that one of these sessions would have lasted.
    """

    tenant: str = ""
    realm: str = ""
    user: str = ""
    until: int = 0
    sessions: tuple[int, ...] = ()
    lifetime: int = SESSION_SECONDS

    @property
    def key(self) -> str:
        scope = json.dumps([self.tenant, self.realm, self.user])
        return f"{SIGN_OUTS}.{sha256(scope.encode()).hexdigest()[:32]}"

    @property
    def latest(self) -> int:
        """The start time of the newest session that has ended."""
        return max((self.until, *self.sessions))

    @property
    def expires(self) -> int:
        """When all the sessions that the record ends would have expired."""
        # `until` also ends sessions that nobody has shown, whose length is unknown.
        covers_passwords = not self.user or self.user.startswith(ACCOUNT)
        longest = MAX_SESSION_SECONDS if covers_passwords else SESSION_SECONDS
        return max(self.until + longest * 1000, self.latest + self.lifetime * 1000)

    def ends(self, signed_in: int) -> bool:
        """Return whether a session within the record's scope has ended."""
        return signed_in <= self.until or signed_in in self.sessions


def app_realm(app_id: str) -> str:
    """Return the realm of an app's own entries."""
    return f"app:{app_id}"


def keys_for(tenant: str, realm: str, user: str) -> tuple[str, ...]:
    """Return the keys of the records that can end a session."""
    everyone = SignOut(tenant=tenant, realm=realm)
    person = replace(everyone, user=user)
    scopes = person, SignOut(user=user), everyone, SignOut(tenant=tenant), SignOut()
    return tuple(scope.key for scope in scopes)


def plan_sign_out(
    stored: Collection[SignOut], ended: SignOut, now: int
) -> dict[str, SignOut | None]:
    """Return the changes that add `ended` to the stored records, and delete expired ones.

    No limit ever revives a session. Instead, more sessions end: those of the person who exceeds
    `MAX_SESSIONS`, or the oldest in the tenant's realm that has the most records. Beyond
    `MAX_REALMS`, that affects all of the tenant's apps.
    """
    expired = [record for record in stored if record.expires < now]
    del expired[_MAX_EXPIRED_PER_CHANGE:]
    change: dict[str, SignOut | None] = dict.fromkeys(record.key for record in expired)
    own = [record for record in stored if record.tenant == ended.tenant]
    people = [record for record in own if record.realm and record.user and record.expires >= now]
    realms = {record.realm for record in own if not record.user}
    merged = _merged(own, ended, now)
    if len(merged.sessions) > MAX_SESSIONS:
        # Somebody who signs out every day must not be paused, so older sessions end first.
        merged = _merged([merged], replace(ended, until=now - SESSION_SECONDS * 1000), now)
    if len(merged.sessions) > MAX_SESSIONS:
        merged = replace(merged, until=max(merged.latest, now) + PAUSE_MS, sessions=())
    is_new = not any(_has_same_scope(record, ended) for record in people)
    if is_new and len(people) >= MAX_PEOPLE:
        ((realm, _),) = Counter(record.realm for record in people).most_common(1)
        evicted = min((each for each in people if each.realm == realm), key=attrgetter("latest"))
        everyone = replace(evicted, user="", until=min(evicted.latest, now), sessions=())
        if realm not in realms and len(realms) >= MAX_REALMS:
            everyone = replace(everyone, realm="")
        change |= {evicted.key: None, everyone.key: _merged(own, everyone, now)}
    return change | {merged.key: merged}


def _has_same_scope(first: SignOut, second: SignOut) -> bool:
    return first.user == second.user and first.realm == second.realm


def _merged(stored: Collection[SignOut], added: SignOut, now: int) -> SignOut:
    old = next((record for record in stored if _has_same_scope(record, added)), added)
    until = max(old.until, added.until)
    lifetime = max(old.lifetime, added.lifetime)
    oldest = max(until, now - lifetime * 1000)
    sessions = {start for start in old.sessions + added.sessions if start > oldest}
    return replace(added, until=until, sessions=tuple(sorted(sessions)), lifetime=lifetime)
