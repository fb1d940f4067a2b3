"""How the shared state stores enrollments, join tokens and drained hosts."""

from collections.abc import Iterator
from dataclasses import replace
from operator import attrgetter
from typing import Annotated, Any, Final, Literal

from pydantic import Field

from smartgw.base.codec import OPTIONAL, Codec, UnixSeconds, as_tuple, stored_as
from smartgw.base.creator import Creator
from smartgw.control.api.models import (
    AppPatterns,
    Id,
)
from smartgw.features.apps.queries import BY_POLICY
from smartgw.features.apps.records import app_key
from smartgw.features.hosts.former_hosts import (
    record_later_grants,
    resume_app_tokens,
    revoke_former_grants,
    stop_app_tokens,
)
from smartgw.features.hosts.going_back import keep_enrollment, keep_join_token
from smartgw.features.hosts.policies import token_policy_keys
from smartgw.features.hosts.records import (
    BY_HOST,
    BY_WILDCARD_TENANT,
    DRAINS,
    ENROLLMENT_FIELDS,
    ENROLLMENTS,
    SUSPENDED_TOKENS,
    TOKENS,
    UNFILLED_TOKENS,
    HostDrain,
    HostnamePatterns,
    StoredPublicKey,
    enrollment_key,
    is_revoked,
    token_key,
)
from smartgw.features.hosts.tokens import (
    ID_PREFIXES,
    MAX_USES,
    EnrollmentToken,
)
from smartgw.state.config_state import ConfigState, Draft, Entry, LinkedKind, StateChange, record_of
from smartgw.state.credentials import Digest, StoredCreator
from smartgw.state.effects import Effect, name_some
from smartgw.state.interface import Intent
from smartgw.state.kinds import Credential, Kind
from smartgw.state.lookups import BY_APP, BY_TENANT
from smartgw_hosts.protocol.enrollment import Enrollment, split_pattern


def _credential(token: EnrollmentToken) -> Credential:
    return Credential(
        kind="join token",
        id=token.digest[:20],
        name=token.token_id,
        creator=token.creator,
        expires=token.expires,
        last_used=token.last_used,
        orphaned=lambda now: replace(token, expires=min(token.expires, int(now))),
    )


def _implied(state: ConfigState, change: StateChange, intent: Intent) -> StateChange:
    return {
        **record_later_grants(state, change),
        **resume_app_tokens(state, change, intent),
        **revoke_former_grants(state, change, intent),
        **stop_app_tokens(state, change, intent),
    }


def _index(draft: Draft, key: str, _old: Entry | None, new: Entry | None) -> None:
    token = record_of(new)
    if isinstance(token, EnrollmentToken) and (token.used < token.uses or not token.hosts):
        draft.index(UNFILLED_TOKENS).put(key, None)
    else:
        draft.index(UNFILLED_TOKENS).drop(key)
    if isinstance(token, EnrollmentToken) and token.suspended_for:
        draft.index(SUSPENDED_TOKENS).put(key, None)
    else:
        draft.index(SUSPENDED_TOKENS).drop(key)


def _wildcard_tenants(grant: Enrollment | EnrollmentToken) -> list[str]:
    return [tenant for _, tenant in map(split_pattern, grant.apps) if tenant]


def _effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    old, new = before.get(key, EnrollmentToken), after.get(key, EnrollmentToken)
    if old is None:
        return
    # The app's record decides which tenant sees the effects.
    about = key if old.app_id is None else app_key(old.app_id)
    name = f"join token {old.token_id}"
    if old.suspended_for:
        if new is not None and not new.suspended_for:
            yield Effect(about, "notice", f"{name} and its hosts work again")
        return  # its hosts are already disconnected, and the ID may now be another tenant's
    if new is not None and new.suspended_for:
        cause = "move" if app_key(old.apps[0]) in after.records else "deletion"
        message = f"{name} and its hosts stop working, unless you roll back the {cause}"
        yield Effect(about, "revoked", message)
    lost = dict(old.hosts).keys() - dict(new.hosts if new else ()).keys()
    if lost:
        yield Effect(about, "revoked", f"hosts of {name} are disconnected: {name_some(lost)}")
    if new is not None and lost and new.used < new.uses:
        message = f"{name} admits new hosts until it expires; delete it if it may have leaked"
        yield Effect(about, "notice", message)
    if new is not None and new.expires < old.expires:
        yield Effect(about, "notice", f"{name} admits no new hosts")


def _enrollment_credential(enrollment: Enrollment) -> Credential | None:
    if is_revoked(enrollment):
        return None
    return Credential(
        kind="enrollment",
        id=enrollment.key.key_id,
        name=f"{enrollment.cluster}/{enrollment.host_id}",
        creator=Creator(enrollment.created_by, enrollment.creator_tokens),
        expires=enrollment.expires,
        tracks_use=False,
    )


_TOKEN_FIELDS: Final = {
    "token_id": Id,
    "cluster": Id,
    "digest": Digest,
    "apps": Annotated[tuple[str, ...], as_tuple(AppPatterns)],
    "uses": Annotated[int, Field(ge=1, le=MAX_USES)],
    "expires": UnixSeconds,
    "prefix": Id | Literal[""],
    "hosts": Annotated[
        Any, stored_as(dict[Id, StoredPublicKey], load=lambda hosts: (*hosts.items(),), dump=dict)
    ],
    "ended": Annotated[int, Field(ge=0), OPTIONAL],
    "hostnames": Annotated[tuple[str, ...], as_tuple(HostnamePatterns), OPTIONAL],
    "revoked": Annotated[tuple[str, ...], OPTIONAL],
    "machines": Annotated[tuple[tuple[str, str], ...], OPTIONAL],
    "policy": Annotated[Id | Literal[""], OPTIONAL],
    "local_to": Annotated[Id | None, OPTIONAL],
    "suspended_for": Annotated[Id | None, OPTIONAL],
    "creator": Annotated[StoredCreator, OPTIONAL],
    "last_used": Annotated[UnixSeconds | None, OPTIONAL],
}
_TOKEN: Final = Codec(EnrollmentToken, types=_TOKEN_FIELDS)
_ENROLLMENT: Final = Codec(Enrollment, types=ENROLLMENT_FIELDS)
TOKEN_KIND: Final = LinkedKind(
    prefix=TOKENS,
    model=EnrollmentToken,
    key=lambda token: token_key(token.token_id),
    read=_TOKEN.load,
    write=_TOKEN.dump,
    describe="join token {}".format,
    credential=_credential,
    effects=_effects,
    keep_closed=keep_join_token,
    implied=_implied,
    index=_index,
    references=token_policy_keys,
    is_restored=lambda key: not key.startswith(token_key(ID_PREFIXES["gateway"])),
    lookups={
        BY_APP: attrgetter("apps"),
        BY_HOST: lambda token: [host_id for host_id, _ in token.hosts],
        BY_WILDCARD_TENANT: _wildcard_tenants,
        BY_POLICY: lambda token: (token.policy,) if token.policy else (),
        BY_TENANT: lambda token: (token.suspended_for,) if token.suspended_for else (),
    },
    listed=lambda token: not token.suspended_for,
)
KINDS: Final = (
    LinkedKind(
        prefix=ENROLLMENTS,
        model=Enrollment,
        key=lambda enrollment: enrollment_key(enrollment.cluster, enrollment.host_id),
        read=_ENROLLMENT.load,
        write=_ENROLLMENT.dump,
        path=lambda key: key.replace(".", "/"),
        describe=lambda name: (
            f"enrollment {name}" if name.count(".") == 1 else f"{ENROLLMENTS}.{name}"
        ),
        history="kept",
        credential=_enrollment_credential,
        keep_closed=keep_enrollment,
        lookups={
            BY_APP: attrgetter("apps"),
            BY_HOST: lambda enrollment: (enrollment.host_id,),
            BY_WILDCARD_TENANT: _wildcard_tenants,
        },
        listed=lambda _: True,
    ),
    TOKEN_KIND,
    Kind(
        prefix=DRAINS,
        model=HostDrain,
        key=attrgetter("key"),
        describe="drain of host {}".format,
        listed=lambda _: True,
    ),
)
