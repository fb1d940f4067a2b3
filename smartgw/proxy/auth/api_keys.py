"""API keys: their format, validity and scopes (contract 14.4, 14.5, 14.9).

A scope is methods with commas between, or `*`, then a space and a path. `/x/*` is all below `/x/`.

Only the digest of a key is kept, so nobody can read a key back.
"""

import hmac
import re
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from hashlib import sha256
from typing import Final

from smartgw.base.errors import Reason
from smartgw.base.rights import DEFAULT_TENANT
from smartgw.routing.access_policy import UnitBudgets
from smartgw.routing.consumer import CallerRefusal, Consumer, ConsumerKind
from smartgw_hosts.http.syntax import is_token
from smartgw_hosts.protocol.enrollment import allows

EVERYTHING: Final = "* /*"
MAX_SCOPE: Final = 1_024
"""Characters of a scope."""
_ALL: Final = b"/"
# Hosts decode, merge slashes, resolve dots and cut parameters, each in its own way.
_ODD: Final = re.compile(
    rb"[^\x21-\x7e]|//|[\\;]|/\.\.?(?=/|\Z)|%(?![0-9A-Fa-f]{2})"
    rb"|%(?:[01].|25|2[D-Fd-f]|3[0-9Bb]|4[1-9A-Fa-f]|5[0-9ACFacf]|6[1-9A-Fa-f]|7[0-9AEFaef])"
)


@dataclass(frozen=True, slots=True)
class Scope:
    """One scope. `methods` None: any. `below`: all below the path fits."""

    methods: frozenset[bytes] | None
    path: bytes
    below: bool


@lru_cache(maxsize=4_096)
def read_scope(text: str) -> Scope:
    """Parse a scope. Raises ValueError."""
    named, space, path = text.partition(" ")
    methods = named.encode().split(b",")
    if not space or len(text) > MAX_SCOPE or path[:1] != "/":
        raise ValueError('must be methods and a path, such as "GET,POST /v1/*"')
    if named != "*" and not all(is_token(one) and one.isupper() for one in methods):
        raise ValueError("methods must be in capitals, with commas between, or *")
    below = path.endswith("/*")
    plain = path.encode().removesuffix(b"*") if below else path.encode()
    if b"?" in plain or _ODD.search(plain):
        raise ValueError("no request can have this path; write it plainly, without a query")
    return Scope(None if named == "*" else frozenset(methods), plain, below)


def is_odd(path: bytes) -> bool:
    """Return whether hosts may read a path otherwise than it is written. `*` is no path."""
    return path[:1] != b"/" or _ODD.search(path) is not None


def may_use(scopes: Iterable[str], method: bytes, target: bytes) -> bool:
    """Return whether one of the scopes has this request."""
    path, odd = target.partition(b"?")[0], None
    for text in scopes:
        scope = read_scope(text)
        wanted = b"GET" if method == b"HEAD" and method not in (scope.methods or ()) else method
        if scope.methods is not None and wanted not in scope.methods:
            continue
        if scope.below and scope.path == _ALL:
            return True
        if odd is None:
            odd = is_odd(path)
        if not odd and (path.startswith(scope.path) if scope.below else path == scope.path):
            return True
    return False


PREFIX: Final = "sgw_"
ID_ALPHABET: Final = "0123456789abcdefghijklmnopqrstuvwxyz"
ALPHABET: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_TEXT: Final = re.compile(r"(sgw_([0-9a-z]{12})_[0-9A-Za-z]{32})([0-9A-Za-z]{6})")
_CHECK: Final = 6
# Compared where there is no key, so that how long a refusal takes tells nothing (14.8).
_NOBODYS: Final = "0" * 64


@dataclass(frozen=True, slots=True)
class ApiKey:
    """An API key, without its text.

    Attributes:
        digest: SHA-256 of the whole text in hex.
        apps, models: patterns, in which `*` matches any characters.
        scopes: the methods and paths that the key may use.
        groups: for the plugin `require_caller`.
        budget: its own budgets at each app, or None.
        expires: Unix seconds, None for never.
        labels: the platform's own keys and values, sorted by key. They have no effect.
        before: the digest of the text before the last rotation, and the end of its time.
        revoked: Unix seconds, None for a key that is not revoked.
    """

    key_id: str
    digest: str
    apps: tuple[str, ...]
    scopes: tuple[str, ...] = (EVERYTHING,)
    models: tuple[str, ...] = ("*",)
    groups: tuple[str, ...] = ()
    budget: UnitBudgets | None = None
    expires: float | None = None
    labels: tuple[tuple[str, str], ...] = ()
    tenant: str = DEFAULT_TENANT
    before: tuple[str, float] | None = None
    revoked: float | None = None

    @property
    def consumer(self) -> Consumer:
        """Who calls with this key."""
        return Consumer(
            ConsumerKind.KEY,
            self.key_id,
            groups=frozenset(self.groups),
            models=self.models,
            budget=self.budget,
        )


def make_text(key_id: str, secret: str) -> str:
    """Return the text of a key. `secret` has 32 characters of `ALPHABET`."""
    text = f"{PREFIX}{key_id}_{secret}"
    return text + _check_of(text)


def digest_of(text: str) -> str:
    """Return the digest by which a text is known."""
    return sha256(text.encode()).hexdigest()


def id_in(text: str) -> str | None:
    """Return the id in the text of a key, or None for any other text."""
    found = _TEXT.fullmatch(text)
    return found[2] if found is not None and _check_of(found[1]) == found[3] else None


def judge_key(
    text: str, key: ApiKey | None, app_id: str, tenant: str, now: float
) -> CallerRefusal | None:
    """Return why a key does not open an app, or None. Anyone may know what a valid text tells.

    Args:
        key: what is known of the id in `text`, None if nothing is.
        tenant: the tenant of the app.
        now: Unix seconds.
    """
    digest = digest_of(text)
    present, before = _NOBODYS, _NOBODYS
    if key is not None:
        present, before = key.digest, _NOBODYS if key.before is None else key.before[0]
    is_present = hmac.compare_digest(digest, present)
    is_before = hmac.compare_digest(digest, before)
    if key is None or not (is_present or is_before) or key.tenant != tenant:
        return CallerRefusal(Reason.UNAUTHORIZED)
    return refusal_of(key, end_of(key, text), app_id, now)


def end_of(key: ApiKey, text: str) -> float | None:
    """Return when one of the two texts of a key ends, in Unix seconds. None: never."""
    if key.before is None or digest_of(text) == key.digest:
        return key.expires
    return key.before[1] if key.expires is None else min(key.expires, key.before[1])


def refusal_of(key: ApiKey, ends: float | None, app_id: str, now: float) -> CallerRefusal | None:
    """Return why a key with a good text does not open an app, or None. `ends`: that of the text."""
    if key.revoked is not None:
        return CallerRefusal(Reason.CREDENTIAL_REVOKED)
    if ends is not None and now >= ends:
        return CallerRefusal(Reason.CREDENTIAL_EXPIRED)
    if not allows(key.apps, app_id):
        return CallerRefusal(Reason.NOT_ALLOWED, "the key does not open this app")
    return None


def _check_of(text: str) -> str:
    number, digits = zlib.crc32(text.encode()), ""
    for _ in range(_CHECK):
        number, digit = divmod(number, len(ALPHABET))
        digits = ALPHABET[digit] + digits
    return digits
