"""What a join token keeps closed when it goes back to an earlier version."""

from collections.abc import Iterator
from dataclasses import replace

from smartgw.features.apps.queries import app_tenant
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import GoingBack, Kept


def keep_join_token(back: GoingBack, key: str) -> Iterator[Kept]:
    """Keep a token's current hosts and uses. An app that comes back gets its token back."""
    old, new = back.older.get(key, EnrollmentToken), back.newest.get(key, EnrollmentToken)
    if old is None:
        return
    name = f"join token {old.token_id}"
    if new is None:
        admitted_anyone = bool(old.hosts) or not old.is_exhausted(back.now)
        yield Kept(key, f"{name} stays revoked" if admitted_anyone else "", {key: None})
        return
    is_same_token = old.digest == new.digest
    app_id = new.app_id
    if is_same_token and app_id is not None:
        if old.suspended_for is not None:
            new = replace(new, suspended_for=old.suspended_for)
        elif app_tenant(back.older, app_id) == new.suspended_for:
            new = replace(new, suspended_for=None)
    is_narrower = (
        not is_same_token
        or new.expires < old.expires
        or not {*old.apps} <= {*new.apps}
        or not {*new.revoked} <= {*old.revoked}
    )
    yield Kept(key, f"{name} keeps its revocations" if is_narrower else "", {key: new})
