"""Stored records for enrollments, join tokens and drained hosts.

A token's record lists the hosts enrolled with it, so a single write enrolls a host, and deleting
the token revokes all of its hosts.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Final

from pydantic import AfterValidator, Field

from smartgw.base.codec import OPTIONAL, as_tuple, stored_as
from smartgw.base.hostnames import MAX_HOSTNAME
from smartgw.base.permissions import Permissions
from smartgw.control.api.models import (
    AppPatterns,
    Id,
    OptionalExpiry,
    Writable,
    checked_by,
)
from smartgw.features.apps.queries import app_tenant, of_tenant_apps
from smartgw.features.hosts.tokens import (
    EnrollmentToken,
    canonical_hostname_pattern,
)
from smartgw.state.config_state import ConfigState, Index
from smartgw.state.lookups import BY_APP, BY_TENANT, Lookup
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.tunnel.inventory import HOST_ID_PATTERN

TOKENS: Final = "tokens"
"""The key prefix of stored join tokens."""
UNFILLED_TOKENS: Final[Index[None]] = Index()
"""The keys of the join tokens that have uses left or no hosts."""
SUSPENDED_TOKENS: Final[Index[None]] = Index()
"""The keys of the join tokens of deleted and moved apps."""
BY_HOST: Final = Lookup()
"""Join tokens by the ID of each host that has used them, and enrollments by their host's ID."""
BY_WILDCARD_TENANT: Final = Lookup()
"""Join tokens and enrollments, by the tenant in each of their patterns such as `shop-*@acme`."""

HostId = Annotated[str, Field(pattern=f"^{HOST_ID_PATTERN}$")]
HostnamePatterns = list[
    Annotated[str, Field(max_length=MAX_HOSTNAME), AfterValidator(canonical_hostname_pattern)]
]
StoredPublicKey = Annotated[PublicKey, stored_as(str, load=PublicKey.parse, dump=str)]


def token_key(token_id: str) -> str:
    """Return the key of a token."""
    return f"{TOKENS}.{token_id}"


def unfilled_tokens(state: ConfigState) -> Iterator[EnrollmentToken]:
    """Yield the join tokens that have uses left or no hosts, in arbitrary order."""
    return filter(None, (state.get(key, EnrollmentToken) for key in state.index(UNFILLED_TOKENS)))


def suspended_tokens(state: ConfigState) -> Iterator[EnrollmentToken]:
    """Yield the join tokens of deleted and moved apps, in arbitrary order."""
    return filter(None, (state.get(key, EnrollmentToken) for key in state.index(SUSPENDED_TOKENS)))


def tokens_naming(state: ConfigState, app_id: str) -> Iterator[EnrollmentToken]:
    """Yield the join tokens that name an app exactly, except for suspended ones."""
    tokens = state.find(EnrollmentToken, BY_APP, app_id)
    return (token for token in tokens if not token.suspended_for)


def tokens_of_app(state: ConfigState, app_id: str) -> Iterator[EnrollmentToken]:
    """Yield the join tokens that are for one app alone, except for suspended ones."""
    tokens = tokens_naming(state, app_id)
    return (token for token in tokens if token.app_id or token.apps == (app_id,))


def tokens_of_tenant(state: ConfigState, tenant: str) -> Iterator[EnrollmentToken]:
    """Yield the join tokens of a tenant's apps, except for suspended ones."""
    tokens = of_tenant_apps(state, EnrollmentToken, tenant)
    return (token for token in tokens if token.app_id and not token.suspended_for)


def suspended_tokens_of(state: ConfigState, tenant: str) -> Iterator[EnrollmentToken]:
    """Yield the join tokens of the apps that a tenant has deleted or lost."""
    return state.find(EnrollmentToken, BY_TENANT, tenant)


def token_tenant(state: ConfigState, token: EnrollmentToken) -> str | None:
    """Return the tenant that owns a token, or None for a token of the platform."""
    return None if token.app_id is None else token.suspended_for or app_tenant(state, token.app_id)


def is_token_visible(state: ConfigState, token: EnrollmentToken, permissions: Permissions) -> bool:
    """Return whether a caller may know of a token."""
    tenant = token_tenant(state, token)
    return permissions.can_access(tenant) and permissions.covers_app(token.app_id)


def tokens_of_host(
    state: ConfigState, host_id: str, permissions: Permissions
) -> list[EnrollmentToken]:
    """Return the join tokens, of any cluster, through which a caller can revoke a host."""
    return [
        token
        for token in state.find(EnrollmentToken, BY_HOST, host_id)
        if not token.suspended_for and is_token_visible(state, token, permissions)
    ]


def reserved_hosts(state: ConfigState, tenant: str, now: float) -> int:
    """Return how many hosts a tenant's tokens have enrolled or can still enroll at `now`."""
    return sum(
        len(token.hosts) if token.expires <= now else token.uses - len(token.revoked)
        for token in tokens_of_tenant(state, tenant)
    )


DRAINS: Final = "drains"
MAX_DRAINS: Final = 10_000


@dataclass(frozen=True, slots=True)
class HostDrain:
    """Marks a host as drained, so that the gateways of its cluster send it no new callers."""

    cluster: Id
    host_id: HostId

    @property
    def key(self) -> str:
        return f"{DRAINS}.{self.cluster}.{self.host_id}"


ENROLLMENTS: Final = "enrollments"
"""The key prefix of stored enrollments."""
MAX_PATTERNS: Final = 1_000


def enrollment_key(cluster: str, host_id: str) -> str:
    """Return the key of a host's enrollment. Host ids are unique within their cluster."""
    return f"{ENROLLMENTS}.{cluster}.{host_id}"


REVOKED_EXPIRY: Final = 946_684_800
"""The expiry, at the start of the year 2000, of an enrollment that only remembers a revoked key."""


def is_revoked(enrollment: Enrollment) -> bool:
    """Return whether `smartgw hosts revoke` has left an enrollment."""
    return enrollment.expires == REVOKED_EXPIRY


def binding_enrollment(state: ConfigState, key: str) -> Enrollment | None:
    """Return the enrollment that decides about a host ID, or None if a join token may use the ID.

    A revoked enrollment has apps only if it must overrule the verifier.
    """
    enrollment = state.get(key, Enrollment)
    is_free = enrollment is None or (is_revoked(enrollment) and not enrollment.apps)
    return None if is_free else enrollment


_EnrolledApps = Annotated[AppPatterns, Field(max_length=MAX_PATTERNS)]
ENROLLMENT_FIELDS: Final = {
    "host_id": Id,
    "key": Annotated[
        StoredPublicKey,
        Writable(
            Annotated[str, checked_by(PublicKey.parse)],
            max_length=100,
            json_schema_extra={"pattern": "^(ed25519:[A-Za-z0-9_-]{43}|[0-9A-Fa-f]{64})$"},
            examples=["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"],
            description="The host's public key, as printed by `smartgw debug keypairs create`.",
        ),
    ],
    "cluster": Id,
    "apps": Annotated[
        tuple[str, ...],
        as_tuple(_EnrolledApps),
        Writable(
            _EnrolledApps,
            examples=[["shop", "shop-*"]],
            description="Apps that the host may serve. `*` is a wildcard.",
        ),
    ],
    "expires": OptionalExpiry,
    "created_by": Annotated[str, OPTIONAL],
    "creator_tokens": Annotated[tuple[str, ...], OPTIONAL],
    "policy": Annotated[str, OPTIONAL],
}
