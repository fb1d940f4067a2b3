"""The tokens that this process has verified, for the data path and for the API.

A token is found by its hash, and only while its issuer still has the settings and the key that it
was verified with. Nothing has to be evicted when either changes.
"""

import time
from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from smartgw.base.jwks import IssuerKey, KeySet
from smartgw.base.permissions import Permission
from smartgw.proxy.auth.jwt import (
    Caller,
    CredentialRefusal,
    Issuer,
    Role,
    peek_claims,
    verify_token,
)
from smartgw.routing.access_config import AppAccessConfig
from smartgw.routing.consumer import CallerRefusal, Consumer, ValidCredential
from smartgw_hosts.cache import KIB, MIB, Cache

if TYPE_CHECKING:
    from smartgw.settings.sections.auth import IssuerConfig

_NAME_BYTES: Final = 100
"""The memory of a role's or tenant's string object and of its slot in a set, without the text."""


def trusted_issuer(config: IssuerConfig, keys: KeySet) -> Issuer:
    """Return the issuer that the settings describe."""
    return Issuer(
        name=config.issuer,
        audience=config.audience,
        roles=frozenset(map(Role, config.roles)),
        keys=keys,
        role_claim=config.role_claim,
        granted=frozenset(map(Permission, config.permissions)),
    )


class VerifiedToken:
    """A verified token, which may have expired since.

    Attributes:
        consumer: the result of authorizing the token for `access` and `optional`, which are those
            of the app that it was last used with.
    """

    def __init__(
        self, caller: Caller, issuer: Issuer, kid: str | None, key: IssuerKey, skew: float
    ) -> None:
        self.caller = caller
        self.credential = ValidCredential(
            caller.ends, issuer=caller.issuer, kid=kid, signer=key.material
        )
        self.access: AppAccessConfig | None = None
        self.optional = False
        self.consumer: Consumer | CallerRefusal | None = None
        self._issuer = issuer
        self._algorithms = key.algorithms
        self._skew = skew

    def holds_for(self, issuer: Issuer, skew: float) -> bool:
        """Return whether verifying the token with this issuer would identify the same caller."""
        if skew != self._skew:
            return False
        if issuer is not self._issuer:
            key = issuer.keys.find(self.credential.kid)
            if key is None or key.material != self.credential.signer:
                return False
            has_same_settings = replace(self._issuer, keys=issuer.keys) == issuer
            if key.algorithms != self._algorithms or not has_same_settings:
                return False
            self._issuer = issuer
        return True


_verified: Final[Cache[bytes, VerifiedToken]] = Cache(8 * MIB)
_digests: Final[Cache[bytes, bytes]] = Cache(512 * KIB)
"""Saves hashing the valid tokens that clients send repeatedly."""


def find_verified(token: bytes, issuers: Mapping[str, Issuer], skew: float) -> VerifiedToken | None:
    """Return a token that need not be verified again, or None. The caller checks its expiry."""
    known_digest = _digests.entries.get(token)
    digest = known_digest or sha256(token).digest()
    verified = _verified.entries.get(digest)
    if verified is None:
        return None
    if known_digest is None:
        _digests.put(token, digest, len(token) + len(digest))
    issuer = issuers.get(verified.caller.issuer)
    return verified if issuer is not None and verified.holds_for(issuer, skew) else None


def verify_and_cache(
    token: str, issuers: Mapping[str, Issuer], skew: float
) -> VerifiedToken | CredentialRefusal:
    """Verify a token like `verify_token`, and remember it if it is valid."""
    caller = verify_token(token, issuers, now=time.time(), skew=skew)
    if isinstance(caller, CredentialRefusal):
        return caller
    unverified = peek_claims(token)
    assert not isinstance(unverified, CredentialRefusal)
    issuer = issuers[caller.issuer]
    key = issuer.keys.find(unverified.kid)
    assert key is not None
    verified = VerifiedToken(caller, issuer, unverified.kid, key, skew)
    names = len(caller.roles) + len(caller.permissions.tenants or ())
    _verified.put(sha256(token.encode()).digest(), verified, 500 + len(token) + _NAME_BYTES * names)
    return verified
