"""Verifies app callers' tokens and keeps issuer keys up to date.

Each token is verified once and then cached by its hash until it expires.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import TYPE_CHECKING, Final, Protocol

from smartgw.base.errors import Reason
from smartgw.base.jwks import NO_KEYS, InvalidKeySet, parse_keys
from smartgw.proxy.auth.jwt import (
    Caller,
    CredentialRefusal,
    Issuer,
    Role,
    authorize_consumer,
    peek_claims,
    to_caller_refusal,
    to_consumer,
    verify_token,
)
from smartgw.routing.access_config import AppAccessConfig
from smartgw.routing.consumer import CallerRefusal, Consumer, ValidCredential
from smartgw.transport.exchange import Exchange, ExchangeHandler, FilterAction
from smartgw_hosts.cache import KIB, MIB, Cache
from smartgw_hosts.tasks import cancel_and_wait, spawn

if TYPE_CHECKING:
    from smartgw.settings.sections.auth import IssuerConfig

REFRESH_AFTER_SECONDS: Final = 5.0
"""Age at which an issuer's keys are refreshed in the background."""
STALE_AFTER_SECONDS: Final = 30.0
"""Age at which requests wait for a refresh, because a key may have been revoked."""
FETCH_TIMEOUT_SECONDS: Final = 3.0
_ROLE_BYTES: Final = 100
"""The memory of a role's string object and of its slot in a set, without the text."""
_UNAVAILABLE: Final = CallerRefusal(Reason.ISSUER_UNAVAILABLE)

AuthCallback = Callable[[Exchange, CallerRefusal | None], None]


class IssuerSource(Protocol):
    """Provides issuer signing keys. With several workers, the control process does this."""

    async def issuer_keys(self, issuer: str, kid: str | None) -> tuple[bytes | None, bool]:
        """Return an issuer's JWK set (None if unavailable) and whether it is up to date.

        If the set lacks `kid`, it is refetched first, unless it was fetched recently.
        """


class _CachedIssuer:
    """An issuer and its cached keys.

    Attributes:
        content: the raw JWK set.
        fetched_at: when the last fetch completed.
        fetching: whether a fetch is in progress.
        waiting: the key ID and callback of each request that is waiting for the fetch.
    """

    __slots__ = ("content", "fetched_at", "fetching", "issuer", "waiting")

    def __init__(self, issuer: Issuer) -> None:
        self.issuer = issuer
        self.content: bytes | None = None
        self.fetched_at = float("-inf")
        self.fetching = False
        self.waiting: list[tuple[str | None, Callable[[bool], None]]] = []


class _VerifiedToken:
    """A verified token, with its authorization result cached for the last config used."""

    __slots__ = ("access", "caller", "consumer", "credential", "optional")

    def __init__(self, caller: Caller, credential: ValidCredential) -> None:
        self.caller = caller
        self.credential = credential
        self.access: AppAccessConfig | None = None
        self.optional = False
        self.consumer: Consumer | CallerRefusal | None = None


class AppTokens:
    """A per-process cache of issuer keys and verified tokens."""

    def __init__(self, handler: ExchangeHandler, source: IssuerSource) -> None:
        self._handler = handler
        self._source = source
        self._issuers: dict[str, _CachedIssuer] = {}
        self._verified: Cache[bytes, _VerifiedToken] = Cache(8 * MIB)
        # Saves hashing the valid tokens that clients send repeatedly.
        self._digests: Cache[bytes, bytes] = Cache(512 * KIB)
        self._skew = 0.0
        self._tasks: set[asyncio.Task[None]] = set()

    def configure(self, issuers: "Sequence[IssuerConfig]", skew: float) -> None:
        """Apply settings. Unchanged issuers keep their keys."""
        previous = self._issuers
        self._issuers = {}
        self._skew = skew
        self._verified.clear()
        for config in issuers:
            entry = _CachedIssuer(
                Issuer(
                    name=config.issuer,
                    audience=config.audience,
                    roles=frozenset(map(Role, config.roles)),
                    keys=NO_KEYS,
                    role_claim=config.role_claim,
                )
            )
            if config.issuer in previous:
                self._apply_keys(entry, previous[config.issuer].content)
            self._issuers[config.issuer] = entry

    async def stop(self) -> None:
        """Cancel all pending key fetches."""
        await cancel_and_wait(*self._tasks)

    def identify(
        self,
        exchange: Exchange,
        credential: bytes,
        access: AppAccessConfig,
        callback: AuthCallback,
        *,
        optional: bool,
    ) -> CallerRefusal | FilterAction | None:
        """See `Authenticator.identify`."""
        now = time.monotonic()
        known_digest = self._digests.entries.get(credential)
        digest = known_digest or sha256(credential).digest()
        verified = self._verified.entries.get(digest)
        if verified is not None:
            if known_digest is None:
                self._digests.put(credential, digest, len(credential) + len(digest))
            issuer = self._issuers[verified.caller.issuer]
            if now < issuer.fetched_at + STALE_AFTER_SECONDS:
                self._refresh(issuer, now)
                return self._authorize(exchange, verified, access, optional=optional)
        return self._verify(
            exchange, credential.decode("ascii"), digest, access, callback, optional
        )

    def _verify(
        self,
        exchange: Exchange,
        token: str,
        digest: bytes,
        access: AppAccessConfig,
        callback: AuthCallback,
        optional: bool,
    ) -> CallerRefusal | FilterAction | None:
        """Identify the caller when the token is not cached or its issuer's keys are stale."""
        now = time.monotonic()
        unverified = peek_claims(token)
        cached_issuer = (
            None
            if isinstance(unverified, CredentialRefusal)
            else self._issuers.get(unverified.issuer)
        )
        if cached_issuer is None or isinstance(unverified, CredentialRefusal):
            # Verify anyway, so that response timing reveals nothing.
            return self._authorize(
                exchange, self._verify_and_cache(token, digest), access, optional=optional
            )
        has_key = cached_issuer.issuer.keys.find(unverified.kid) is not None
        if has_key and now < cached_issuer.fetched_at + STALE_AFTER_SECONDS:
            self._refresh(cached_issuer, now)
            return self._authorize(
                exchange, self._verify_and_cache(token, digest), access, optional=optional
            )

        def on_keys(up_to_date: bool) -> None:
            if exchange.stopped:
                return
            verdict = self._verify_and_cache(token, digest)
            refusal: CallerRefusal | None = _UNAVAILABLE
            if up_to_date or verdict is not CredentialRefusal.UNKNOWN_KEY:
                refusal = self._authorize(exchange, verdict, access, optional=optional)
            self._handler.run(exchange, callback, refusal)

        cached_issuer.waiting.append((unverified.kid, on_keys))
        self._start_fetch(cached_issuer)
        return FilterAction.WAIT

    def _authorize(
        self,
        exchange: Exchange,
        verdict: _VerifiedToken | CredentialRefusal,
        access: AppAccessConfig,
        *,
        optional: bool,
    ) -> CallerRefusal | None:
        if isinstance(verdict, CredentialRefusal):
            return to_caller_refusal(verdict)
        if time.time() >= verdict.caller.ends:
            return to_caller_refusal(CredentialRefusal.EXPIRED)
        consumer = verdict.consumer
        if consumer is None or verdict.access is not access or verdict.optional != optional:
            consumer = authorize_consumer(verdict.caller, access, optional=optional)
            # Cache the result until the token is used with another access config.
            verdict.access = access
            verdict.optional = optional
            verdict.consumer = consumer
        if isinstance(consumer, CallerRefusal):
            if consumer.reason is Reason.NOT_ALLOWED:
                # Identify the caller even though access is denied, so that the access log and usage
                # reports show who was rejected, as they do for API keys.
                exchange.consumer = to_consumer(verdict.caller)
            return consumer
        exchange.consumer = consumer
        exchange.credential = verdict.credential
        return None

    def _verify_and_cache(self, token: str, digest: bytes) -> _VerifiedToken | CredentialRefusal:
        issuers = {name: cached_issuer.issuer for name, cached_issuer in self._issuers.items()}
        caller = verify_token(token, issuers, now=time.time(), skew=self._skew)
        if isinstance(caller, CredentialRefusal):
            return caller
        unverified = peek_claims(token)
        assert not isinstance(unverified, CredentialRefusal)
        signer = issuers[caller.issuer].keys.find(unverified.kid)
        assert signer is not None
        credential = ValidCredential(
            caller.ends, issuer=caller.issuer, kid=unverified.kid, signer=signer.material
        )
        verified = _VerifiedToken(caller, credential)
        self._verified.put(digest, verified, 500 + len(token) + _ROLE_BYTES * len(caller.roles))
        return verified

    # ---- issuer keys ----

    def is_trusted(self, credential: ValidCredential) -> bool:
        """Return whether a configured issuer still publishes the key that signed a token.

        This also refreshes the issuer's keys, because open streams may be the only traffic.
        """
        cached_issuer = self._issuers.get(credential.issuer)
        if cached_issuer is None:
            return False
        self._refresh(cached_issuer, time.monotonic())
        key = cached_issuer.issuer.keys.find(credential.kid)
        return key is not None and key.material == credential.signer

    def _refresh(self, issuer: _CachedIssuer, now: float) -> None:
        if now >= issuer.fetched_at + REFRESH_AFTER_SECONDS:
            self._start_fetch(issuer)

    def _start_fetch(self, issuer: _CachedIssuer) -> None:
        """Start fetching an issuer's keys, unless a fetch is already in progress.

        Anyone can send tokens with unknown key ids, and every response contains the whole key set.
        Waiting requests share one fetch so that they cannot flood the worker's channel.
        """
        if issuer.fetching:
            return
        issuer.fetching = True
        spawn(self._tasks, self._query(issuer), name="fetch issuer keys")

    async def _query(self, issuer: _CachedIssuer) -> None:
        """Fetch the issuer's keys once, and resume the requests that the result resolves."""
        name = issuer.issuer.name
        covered = len(issuer.waiting)
        keys = issuer.issuer.keys
        kid = next(
            (key_id for key_id, _ in issuer.waiting if key_id and keys.find(key_id) is None), None
        )
        content: bytes | None = None
        up_to_date = False
        timed_out = False
        try:
            async with asyncio.timeout(FETCH_TIMEOUT_SECONDS):
                content, up_to_date = await self._source.issuer_keys(name, kid)
        except TimeoutError:
            timed_out = True
        finally:
            issuer.fetching = False
        issuer.fetched_at = time.monotonic()
        # A reload may have replaced the issuer during the fetch, and requests are verified against
        # the new issuer.
        current = self._issuers.get(name, issuer)
        self._apply_keys(current, content)
        keys = current.issuer.keys
        # The source refetches only when it lacks the requested key. If it already had `kid`, the
        # result says nothing about other missing keys.
        conclusive = kid is None or keys.find(kid) is None
        waiting = issuer.waiting
        issuer.waiting = []
        for position, (wanted_kid, resume) in enumerate(waiting):
            if (
                timed_out
                or keys.find(wanted_kid) is not None
                or (conclusive and position < covered)
            ):
                resume(up_to_date)
            else:
                issuer.waiting.append((wanted_kid, resume))
        if issuer.waiting:
            self._start_fetch(issuer)

    def _apply_keys(self, cached_issuer: _CachedIssuer, content: bytes | None) -> None:
        """Apply a new key set. The previous keys are kept if it is missing or invalid."""
        if content is None or content == cached_issuer.content:
            return
        try:
            keys = parse_keys(content)
        except InvalidKeySet:  # already reported by the process that fetched them
            return
        old = cached_issuer.issuer
        cached_issuer.issuer = Issuer(old.name, old.audience, old.roles, keys, old.role_claim)
        cached_issuer.content = content
        self._verified.clear()
