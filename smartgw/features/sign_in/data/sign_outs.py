"""The records that end sessions before their cookies expire.

A session is identified by its app, its person and `Ticket.signed_in`. Times are Unix milliseconds.
"""

import json
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, replace
from hashlib import sha256
from operator import attrgetter
from typing import Final

SIGN_OUTS: Final = "sign_outs"
SESSION_SECONDS: Final = 12 * 3600
MAX_SESSIONS: Final = 20
"""The sessions that one record lists individually."""
MAX_PEOPLE: Final = 10_000
"""The records of a tenant's visitors, each of which is for one person in one app."""
PAUSE_MS: Final = 60_000
"""How long a person cannot sign in after exceeding `MAX_SESSIONS`. It limits their writes."""
_MAX_EXPIRED_PER_CHANGE: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class SignOut:
    """The ended sessions of a person in an app, of a person in all apps, or of an app's visitors.

    Attributes:
        tenant, app_id: Empty for all apps.
        user: As in `Remote-User`, or `account:ID` for a password user. Empty for all visitors.
        until: Every session that began up to this time has ended.
        sessions: The start times of later sessions that have ended.
    """

    tenant: str = ""
    app_id: str = ""
    user: str = ""
    until: int = 0
    sessions: tuple[int, ...] = ()

    @property
    def key(self) -> str:
        scope = json.dumps([self.tenant, self.app_id, self.user])
        return f"{SIGN_OUTS}.{sha256(scope.encode()).hexdigest()[:32]}"

    @property
    def latest(self) -> int:
        """The start time of the newest session that has ended."""
        return max((self.until, *self.sessions))

    def ends(self, signed_in: int) -> bool:
        """Return whether a session within the record's scope has ended."""
        return signed_in <= self.until or signed_in in self.sessions


def keys_for(tenant: str, app_id: str, user: str) -> tuple[str, ...]:
    """Return the keys of the records that can end a session."""
    app = SignOut(tenant=tenant, app_id=app_id)
    return replace(app, user=user).key, SignOut(user=user).key, app.key


def plan_sign_out(
    stored: Collection[SignOut], ended: SignOut, now: int
) -> dict[str, SignOut | None]:
    """Return the changes that add `ended` to the stored records, and delete expired ones.

    No limit ever revives a session. Instead, more sessions end: those of the person who exceeds
    `MAX_SESSIONS`, or the oldest in the tenant's app that has the most records.
    """
    oldest = now - SESSION_SECONDS * 1000
    expired = [record for record in stored if record.latest < oldest][:_MAX_EXPIRED_PER_CHANGE]
    change: dict[str, SignOut | None] = dict.fromkeys(record.key for record in expired)
    own = [record for record in stored if record.tenant == ended.tenant]
    people = [record for record in own if record.app_id and record.user]
    merged = _merged(own, ended, oldest)
    if len(merged.sessions) > MAX_SESSIONS:
        merged = replace(merged, until=max(merged.latest, now) + PAUSE_MS, sessions=())
    is_new = not any(_has_same_scope(record, ended) for record in people)
    if is_new and len(people) >= MAX_PEOPLE and not expired:
        ((app_id, _),) = Counter(record.app_id for record in people).most_common(1)
        evicted = min((each for each in people if each.app_id == app_id), key=attrgetter("latest"))
        everyone = SignOut(tenant=ended.tenant, app_id=app_id, until=min(evicted.latest, now))
        change |= {evicted.key: None, everyone.key: _merged(own, everyone, oldest)}
    return change | {merged.key: merged}


def _has_same_scope(first: SignOut, second: SignOut) -> bool:
    return first.user == second.user and first.app_id == second.app_id


def _merged(stored: Collection[SignOut], added: SignOut, oldest: int) -> SignOut:
    old = next((record for record in stored if _has_same_scope(record, added)), added)
    until = max(old.until, added.until)
    sessions = {start for start in old.sessions + added.sessions if start > max(until, oldest)}
    return replace(added, until=until, sessions=tuple(sorted(sessions)))
