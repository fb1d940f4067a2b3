"""Verifies app callers' tokens and keeps issuer keys up to date.

Each token is verified once and then found in `verified_tokens.py` until it expires.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Protocol

from smartgw.base.errors import Reason
from smartgw.base.jwks import NO_KEYS, InvalidKeySet, parse_keys
from smartgw.proxy.auth.jwt import (
    CredentialRefusal,
    Issuer,
    authorize_consumer,
    peek_claims,
    to_caller_refusal,
    to_consumer,
)
from smartgw.proxy.auth.verified_tokens import (
    VerifiedToken,
    find_verified,
    trusted_issuer,
    verify_and_cache,
)
from smartgw.routing.access_config import AppAccessConfig
from smartgw.routing.consumer import CallerRefusal, ValidCredential
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import ExchangeHandler, FilterAction
from smartgw_hosts.tasks import Tasks

if TYPE_CHECKING:
    from smartgw.settings.sections.auth import IssuerConfig

REFRESH_AFTER_SECONDS: Final = 5.0
"""Age at which an issuer's keys are refreshed in the background."""
STALE_AFTER_SECONDS: Final = 30.0
"""Age at which requests wait for a refresh, because a key may have been revoked."""
FETCH_TIMEOUT_SECONDS: Final = 3.0
_UNAVAILABLE: Final = CallerRefusal(Reason.ISSUER_UNAVAILABLE)

type AuthCallback = Callable[[Exchange, CallerRefusal | None], None]


class IssuerSource(Protocol):
    """Provides issuer signing keys. The control process does this."""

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


class AppTokens:
    """Identifies app callers by their tokens, with a per-process cache of issuer keys."""

    def __init__(self, handler: ExchangeHandler, source: IssuerSource) -> None:
        self._handler = handler
        self._source = source
        self._issuers: dict[str, _CachedIssuer] = {}
        self._trusted: dict[str, Issuer] = {}
        self._skew = 0.0
        self._tasks = Tasks()

    def configure(self, issuers: Sequence[IssuerConfig], skew: float) -> None:
        """Apply settings. Unchanged issuers keep their keys."""
        previous = self._issuers
        self._issuers = {}
        self._skew = skew
        for config in issuers:
            entry = _CachedIssuer(trusted_issuer(config, NO_KEYS))
            if config.issuer in previous:
                self._apply_keys(entry, previous[config.issuer].content)
            self._issuers[config.issuer] = entry
        self._index_issuers()

    async def stop(self) -> None:
        """Cancel all pending key fetches."""
        await self._tasks.stop()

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
        verified = find_verified(credential, self._trusted, self._skew)
        if verified is not None:
            issuer = self._issuers[verified.caller.issuer]
            if now < issuer.fetched_at + STALE_AFTER_SECONDS:
                self._refresh(issuer, now)
                return self._authorize(exchange, verified, access, optional=optional)
        return self._verify(exchange, credential.decode("ascii"), access, callback, optional)

    def _verify(
        self,
        exchange: Exchange,
        token: str,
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
                exchange,
                verify_and_cache(token, self._trusted, self._skew),
                access,
                optional=optional,
            )
        has_key = cached_issuer.issuer.keys.find(unverified.kid) is not None
        if has_key and now < cached_issuer.fetched_at + STALE_AFTER_SECONDS:
            self._refresh(cached_issuer, now)
            return self._authorize(
                exchange,
                verify_and_cache(token, self._trusted, self._skew),
                access,
                optional=optional,
            )

        def on_keys(up_to_date: bool) -> None:
            if exchange.stopped:
                return
            verdict = verify_and_cache(token, self._trusted, self._skew)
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
        verdict: VerifiedToken | CredentialRefusal,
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
        self._tasks.once(self._query(issuer), name="issuer key fetch")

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
        cached_issuer.issuer = replace(cached_issuer.issuer, keys=keys)
        cached_issuer.content = content
        self._index_issuers()

    def _index_issuers(self) -> None:
        self._trusted = {name: cached.issuer for name, cached in self._issuers.items()}
