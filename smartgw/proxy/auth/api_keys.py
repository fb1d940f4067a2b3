"""API key format, validation and scopes.

A scope is a comma-separated list of methods (or `*`), a space and a path. `/x/*` matches every path
under `/x/`. Only a key's digest is stored, so the key cannot be recovered.
"""

import hmac
import re
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from smartgw.base.creator import OPERATOR, Creator
from smartgw.base.errors import Reason
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.routing.access_config import UnitBudgets, budget_group_id
from smartgw.routing.consumer import CallerRefusal, Consumer, ConsumerKind
from smartgw.routing.wellknown import BUDGETS_PATH
from smartgw_hosts.cache import MIB, Memo
from smartgw_hosts.http.syntax import is_token
from smartgw_hosts.protocol.enrollment import allows

UNRESTRICTED_SCOPE: Final = "* /*"
MAX_SCOPE_LENGTH: Final = 1_024
"""Maximum length of a scope, in characters."""
_ROOT_PATH: Final = b"/"
# Backends differ in how they decode escapes, merge slashes, resolve dot segments and strip path
# parameters.
_AMBIGUOUS_PATH: Final = re.compile(
    rb"[^\x21-\x7e]|//|[\\;]|/\.\.?(?=/|\Z)|%(?![0-9A-Fa-f]{2})"
    rb"|%(?:[01].|25|2[D-Fd-f]|3[0-9Bb]|4[1-9A-Fa-f]|5[0-9ACFacf]|6[1-9A-Fa-f]|7[0-9AEFaef])"
)


@dataclass(frozen=True, slots=True)
class Scope:
    """A parsed scope. `methods=None` allows any method; `is_prefix` includes subpaths."""

    methods: frozenset[bytes] | None
    path: bytes
    is_prefix: bool


def parse_scope(text: str) -> Scope:
    """Parse a scope. Raises ValueError."""
    return _SCOPES[text]


def _parse_scope(text: str) -> Scope:
    method_list, space, path = text.partition(" ")
    methods = method_list.encode().split(b",")
    if not space or len(text) > MAX_SCOPE_LENGTH or path[:1] != "/":
        raise ValueError('must be a list of methods followed by a path, such as "GET,POST /v1/*"')
    if method_list != "*" and not all(is_token(method) and method.isupper() for method in methods):
        raise ValueError("methods must be uppercase and separated by commas, or * for all methods")
    is_prefix = path.endswith("/*")
    raw_path = path.encode().removesuffix(b"*") if is_prefix else path.encode()
    if b"?" in raw_path or _AMBIGUOUS_PATH.search(raw_path):
        raise ValueError(
            "the path can never match a request; use a normalized path without a query string"
        )
    return Scope(None if method_list == "*" else frozenset(methods), raw_path, is_prefix)


_SCOPES: Final[Memo[str, Scope]] = Memo(
    _parse_scope, MIB, lambda text: 400 + 8 * len(text) + 100 * text.count(",")
)


def is_ambiguous_path(path: bytes) -> bool:
    """Return whether backends could interpret a path differently. True for `*`."""
    return path[:1] != b"/" or _AMBIGUOUS_PATH.search(path) is not None


def scopes_allow(scopes: Iterable[str], method: bytes, target: bytes) -> bool:
    """Return whether any of the scopes allows this method and target."""
    path, ambiguous = target.partition(b"?")[0], None
    for text in scopes:
        scope = parse_scope(text)
        effective_method = (
            b"GET" if method == b"HEAD" and method not in (scope.methods or ()) else method
        )
        if scope.methods is not None and effective_method not in scope.methods:
            continue
        if scope.is_prefix and scope.path == _ROOT_PATH:
            return True
        if ambiguous is None:
            ambiguous = is_ambiguous_path(path)
        if not ambiguous and (
            path.startswith(scope.path) if scope.is_prefix else path == scope.path
        ):
            return True
    return target == BUDGETS_PATH  # every key may read its own budgets


PREFIX: Final = "sgw_"
ID_ALPHABET: Final = "0123456789abcdefghijklmnopqrstuvwxyz"
ALPHABET: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_KEY_PATTERN: Final = re.compile(r"(sgw_([0-9a-z]{12})_[0-9A-Za-z]{32})([0-9A-Za-z]{6})")
_CHECKSUM_LENGTH: Final = 6
# Compared when the key does not exist, so that response timing reveals nothing.
_DUMMY_DIGEST: Final = "0" * 64


@dataclass(frozen=True, slots=True)
class ApiKey:
    """The stored record of an API key, which excludes the secret.

    Attributes:
        digest: hex SHA-256 of the full key string.
        apps, models: patterns in which `*` matches any characters.
        scopes: the methods and paths that the key may use.
        groups: groups checked by the `require_caller` plugin.
        budget: the key's budgets, applied per app, or None.
        expires: expiry in Unix seconds, or None if the key never expires.
        labels: user-defined metadata, sorted by key.
        before: the digest from before the last rotation, and when that digest expires.
        revoked: revocation time in Unix seconds, or None.
        budget_group: the name of the tenant's group whose budgets the key shares, or None.
    """

    key_id: str
    digest: str
    apps: tuple[str, ...]
    scopes: tuple[str, ...] = (UNRESTRICTED_SCOPE,)
    models: tuple[str, ...] = ("*",)
    groups: tuple[str, ...] = ()
    budget: UnitBudgets | None = None
    expires: float | None = None
    labels: tuple[tuple[str, str], ...] = ()
    tenant: str = DEFAULT_TENANT
    before: tuple[str, float] | None = None
    revoked: float | None = None
    creator: Creator = OPERATOR
    budget_group: str | None = None

    @property
    def consumer(self) -> Consumer:
        """The consumer that this key identifies."""
        group = self.budget_group
        return Consumer(
            ConsumerKind.KEY,
            self.key_id,
            groups=frozenset(self.groups),
            models=self.models,
            budget=self.budget,
            budget_group="" if group is None else budget_group_id(self.tenant, group),
        )


def format_api_key(key_id: str, secret: str) -> str:
    """Build the full key string. `secret` is 32 characters from `ALPHABET`."""
    text = f"{PREFIX}{key_id}_{secret}"
    return text + _checksum(text)


def api_key_digest(text: str) -> str:
    """Return the hex SHA-256 digest of a key string."""
    return sha256(text.encode()).hexdigest()


def parse_key_id(text: str) -> str | None:
    """Return the ID in a key string, or None if the format or checksum is invalid."""
    match = _KEY_PATTERN.fullmatch(text)
    return match[2] if match is not None and _checksum(match[1]) == match[3] else None


def verify_key(
    text: str, key: ApiKey | None, app_id: str, tenant: str, now: float
) -> CallerRefusal | None:
    """Return why a key is rejected for an app, or None if it is accepted.

    A specific reason is returned only if the caller presented the correct secret.

    Args:
        key: the stored record for the ID in `text`, or None if there is none.
        tenant: the app's tenant.
        now: Unix seconds.
    """
    digest = api_key_digest(text)
    current_digest = _DUMMY_DIGEST if key is None else key.digest
    previous_digest = _DUMMY_DIGEST if key is None or key.before is None else key.before[0]
    matches_current = hmac.compare_digest(digest, current_digest)
    matches_previous = hmac.compare_digest(digest, previous_digest)
    if key is None or not (matches_current or matches_previous) or key.tenant != tenant:
        return CallerRefusal(Reason.UNAUTHORIZED)
    return check_key_access(key, key_expiry(key, text), app_id, now)


def key_expiry(key: ApiKey, text: str) -> float | None:
    """Return when the current or previous key string expires (Unix seconds), or None."""
    if key.before is None or api_key_digest(text) == key.digest:
        return key.expires
    return key.before[1] if key.expires is None else min(key.expires, key.before[1])


def check_key_access(
    key: ApiKey, expires_at: float | None, app_id: str, now: float
) -> CallerRefusal | None:
    """Return why an authenticated key is rejected for an app, or None if it is allowed."""
    if key.revoked is not None:
        return CallerRefusal(Reason.CREDENTIAL_REVOKED)
    if expires_at is not None and now >= expires_at:
        return CallerRefusal(Reason.CREDENTIAL_EXPIRED)
    if not allows(key.apps, app_id):
        return CallerRefusal(Reason.NOT_ALLOWED, "the API key is not authorized for this app")
    return None


def _checksum(text: str) -> str:
    number, digits = zlib.crc32(text.encode()), ""
    for _ in range(_CHECKSUM_LENGTH):
        number, digit = divmod(number, len(ALPHABET))
        digits = ALPHABET[digit] + digits
    return digits
