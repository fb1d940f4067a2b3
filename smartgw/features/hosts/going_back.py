"""What join tokens and enrollments keep closed when they go back to an earlier version."""

from collections.abc import Iterator
from dataclasses import replace

from smartgw.features.apps.queries import app_tenant
from smartgw.features.hosts.records import is_revoked
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState, GoingBack, Kept
from smartgw.state.effects import Effect
from smartgw.state.going_back import keep_credential
from smartgw.state.interface import Intent
from smartgw.state.kinds import key_of
from smartgw_hosts.protocol.enrollment import Enrollment


def keep_enrollment(back: GoingBack, key: str) -> Iterator[Kept]:
    """Keep a revocation even if the host had no enrollment, because the verifier may admit it."""
    new = back.newest.get(key, Enrollment)
    if new is not None and is_revoked(new):
        yield Kept(key, f"host {new.host_id} stays revoked", {key: new})
    else:
        yield from keep_credential(back, key)


def enrollment_to_store(
    state: ConfigState, requested: Enrollment, intent: Intent, *, sets_expiry: bool, now: float
) -> Enrollment:
    """Return what a PUT or a change stores, so that repeating it trusts no key again.

    Args:
        sets_expiry: Whether the request includes `expires`.
    """
    key = key_of(requested)
    current = state.get(key, Enrollment)
    if current is None or current.key != requested.key or is_revoked(requested):
        return requested
    if is_revoked(current):
        message = (
            f"host {current.host_id} stays revoked; to trust its key again, use smartgw hosts "
            "enroll, or delete the enrollment first"
        )
        intent.warn(state, Effect(key, "ineffective", message))
        return current
    if not sets_expiry and current.expires is not None and current.expires <= now:
        message = (
            f"the enrollment of host {current.host_id} stays expired; to renew it, set expires"
        )
        intent.warn(state, Effect(key, "ineffective", message))
        return replace(requested, expires=current.expires)
    return requested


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
