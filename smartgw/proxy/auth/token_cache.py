"""Verifies app callers' tokens and keeps issuer keys up to date (contract 14.7).

Each token is verified once and then cached by its hash until it expires.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING, Final, Protocol

from smartgw.base.errors import Reason
from smartgw.base.jwks import NO_KEYS, KeysRefused, parse_keys
from smartgw.proxy.auth.jwt import (
    Caller,
    Issuer,
    Refusal,
    Role,
    claimed,
    consumer_of,
    identity_of,
    judge,
    refused,
)
from smartgw.routing.access_policy import AppTerms
from smartgw.routing.consumer import CallerRefusal, Consumer, ValidCredential
from smartgw.transport.exchange import Exchange, ExchangeHandler, FilterAction
from smartgw_hosts.tasks import end

if TYPE_CHECKING:
    from smartgw.base.settings.core import IssuerConfig

FRESH_SECONDS: Final = 5.0
"""Age at which an issuer's keys are refreshed in the background."""
OLD_SECONDS: Final = 30.0
"""Age at which requests wait for a refresh, because a key may have been revoked."""
WAIT_SECONDS: Final = 3.0
_MAX_KNOWN: Final = 16_384
_UNAVAILABLE: Final = CallerRefusal(Reason.ISSUER_UNAVAILABLE)

Then = Callable[[Exchange, CallerRefusal | None], None]


class IssuerSource(Protocol):
    """Provides issuer signing keys. With several workers, the control process does this."""

    async def issuer_keys(self, issuer: str, kid: str | None) -> tuple[bytes | None, bool]:
        """Return an issuer's JWK set (None if unavailable) and whether it is up to date.

        If the set lacks `kid`, it is refetched first, unless it was fetched recently.
        """


class _KnownIssuer:
    """An issuer and its cached keys.

    Attributes:
        content: the raw JWK set.
        fetched_at: when the last fetch completed.
        fetching: whether a fetch is in progress.
        waiting: the key ID and callback of each request that is waiting for the fetch.
    """

    __slots__ = ("asked_at", "asking", "content", "issuer", "waiting")

    def __init__(self, issuer: Issuer) -> None:
        self.issuer = issuer
        self.content: bytes | None = None
        self.asked_at = float("-inf")
        self.asking = False
        self.waiting: list[tuple[str | None, Callable[[bool], None]]] = []


class _Verified:
    """A verified token, with its authorization result cached for the last policy used."""

    __slots__ = ("caller", "consumer", "credential", "optional", "terms")

    def __init__(self, caller: Caller, credential: ValidCredential) -> None:
        self.caller = caller
        self.credential = credential
        self.terms: AppTerms | None = None
        self.optional = False
        self.consumer: Consumer | CallerRefusal | None = None


class AppTokens:
    """A per-process cache of issuer keys and verified tokens."""

    def __init__(self, handler: ExchangeHandler, source: IssuerSource) -> None:
        self._handler = handler
        self._source = source
        self._issuers: dict[str, _KnownIssuer] = {}
        self._verified: dict[bytes, _Verified] = {}
        self._skew = 0.0
        self._tasks: set[asyncio.Task[None]] = set()

    def configure(self, issuers: "Sequence[IssuerConfig]", skew: float) -> None:
        """Apply settings. Unchanged issuers keep their keys."""
        before = self._issuers
        self._issuers = {}
        self._skew = skew
        self._verified.clear()
        for one in issuers:
            roles = frozenset(map(Role, one.roles))
            made = _KnownIssuer(
                Issuer(
                    name=one.issuer,
                    audience=one.audience,
                    roles=roles,
                    keys=NO_KEYS,
                    role_claim=one.role_claim,
                )
            )
            if one.issuer in before:
                self._take(made, before[one.issuer].content)
            self._issuers[one.issuer] = made

    async def stop(self) -> None:
        """Cancel all pending key fetches."""
        await end(*self._tasks)

    def identify(
        self, exchange: Exchange, credential: bytes, terms: AppTerms, then: Then, *, optional: bool
    ) -> CallerRefusal | FilterAction | None:
        """See `Authenticator.identify`."""
        now = time.monotonic()
        digest = _digest_of(credential)
        verified = self._verified.get(digest)
        if verified is not None:
            issuer = self._issuers[verified.caller.issuer]
            if now < issuer.asked_at + OLD_SECONDS:
                self._refresh(issuer, now)
                return self._settle(exchange, verified, terms, optional=optional)
        return self._verify(exchange, credential.decode("ascii"), digest, terms, then, optional)

    def _verify(
        self,
        exchange: Exchange,
        token: str,
        digest: bytes,
        terms: AppTerms,
        then: Then,
        optional: bool,
    ) -> CallerRefusal | FilterAction | None:
        """Identify the caller when the token is not cached or its issuer's keys are stale."""
        now = time.monotonic()
        found = claimed(token)
        known = None if isinstance(found, Refusal) else self._issuers.get(found.issuer)
        if known is None or isinstance(found, Refusal):
            # Verify anyway, so that response timing reveals nothing.
            return self._settle(exchange, self._judge(token, digest), terms, optional=optional)
        has_key = known.issuer.keys.find(found.kid) is not None
        if has_key and now < known.asked_at + OLD_SECONDS:
            self._refresh(known, now)
            return self._settle(exchange, self._judge(token, digest), terms, optional=optional)

        def told(good: bool) -> None:
            if exchange.stopped:
                return
            verdict = self._judge(token, digest)
            refusal: CallerRefusal | None = _UNAVAILABLE
            if good or verdict is not Refusal.UNKNOWN_KEY:
                refusal = self._settle(exchange, verdict, terms, optional=optional)
            self._handler.run(exchange, then, refusal)

        known.waiting.append((found.kid, told))
        self._ask(known)
        return FilterAction.WAIT

    def _settle(
        self, exchange: Exchange, verdict: _Verified | Refusal, terms: AppTerms, *, optional: bool
    ) -> CallerRefusal | None:
        if isinstance(verdict, Refusal):
            return refused(verdict)
        if time.time() >= verdict.caller.ends:
            return refused(Refusal.EXPIRED)
        consumer = verdict.consumer
        if consumer is None or verdict.terms is not terms or verdict.optional != optional:
            consumer = consumer_of(verdict.caller, terms, optional=optional)
            verdict.terms = terms
            verdict.optional = optional
            verdict.consumer = consumer
        if isinstance(consumer, CallerRefusal):
            if consumer.reason is Reason.NOT_ALLOWED:
                # As with a valid key, the access log and usage reports name who was rejected.
                exchange.consumer = identity_of(verdict.caller)
            return consumer
        exchange.consumer = consumer
        exchange.credential = verdict.credential
        return None

    def _judge(self, token: str, digest: bytes) -> _Verified | Refusal:
        issuers = {name: known.issuer for name, known in self._issuers.items()}
        caller = judge(token, issuers, now=time.time(), skew=self._skew)
        if isinstance(caller, Refusal):
            return caller
        if len(self._verified) >= _MAX_KNOWN:
            self._verified.clear()
        found = claimed(token)
        assert not isinstance(found, Refusal)
        signer = issuers[caller.issuer].keys.find(found.kid)
        assert signer is not None
        credential = ValidCredential(
            caller.ends, issuer=caller.issuer, kid=found.kid, signer=signer.material
        )
        verified = self._verified[digest] = _Verified(caller, credential)
        return verified

    # ---- issuer keys ----

    def is_trusted(self, credential: ValidCredential) -> bool:
        """Return whether a configured issuer still publishes the key that signed a token.

        This also refreshes the issuer's keys, because open streams may be the only traffic.
        """
        known = self._issuers.get(credential.issuer)
        if known is None:
            return False
        self._refresh(known, time.monotonic())
        key = known.issuer.keys.find(credential.kid)
        return key is not None and key.material == credential.signer

    def _refresh(self, issuer: _KnownIssuer, now: float) -> None:
        if now >= issuer.asked_at + FRESH_SECONDS:
            self._ask(issuer)

    def _ask(self, issuer: _KnownIssuer) -> None:
        """Query the keys of an issuer, unless a query is already running.

        Anyone can send tokens with unknown key ids, and every answer contains the whole key set.
        Waiting requests share one query so that they cannot flood the channel to a worker.
        """
        if issuer.asking:
            return
        issuer.asking = True
        task = asyncio.get_running_loop().create_task(self._query(issuer), name="fetch issuer keys")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _query(self, issuer: _KnownIssuer) -> None:
        """Fetch the issuer's keys once, and resume the requests that the result resolves."""
        name = issuer.issuer.name
        covered = len(issuer.waiting)
        keys = issuer.issuer.keys
        kid = next((one for one, _ in issuer.waiting if one and keys.find(one) is None), None)
        content: bytes | None = None
        good = False
        timed_out = False
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                content, good = await self._source.issuer_keys(name, kid)
        except TimeoutError:
            timed_out = True
        finally:
            issuer.asking = False
        issuer.asked_at = time.monotonic()
        # A reload may have replaced the issuer meanwhile, and requests verify with the new one.
        current = self._issuers.get(name, issuer)
        self._take(current, content)
        keys = current.issuer.keys
        # The source refetches only for a key that it lacks. If it had `kid`, it may not have tried.
        conclusive = kid is None or keys.find(kid) is None
        waiting = issuer.waiting
        issuer.waiting = []
        for position, (wanted, resume) in enumerate(waiting):
            if timed_out or keys.find(wanted) is not None or (conclusive and position < covered):
                resume(good)
            else:
                issuer.waiting.append((wanted, resume))
        if issuer.waiting:
            self._ask(issuer)

    def _take(self, known: _KnownIssuer, content: bytes | None) -> None:
        """Apply a new key set. The previous keys are kept if it is missing or invalid."""
        if content is None or content == known.content:
            return
        try:
            keys = parse_keys(content)
        except KeysRefused:  # already reported by the process that fetched them
            return
        old = known.issuer
        known.issuer = Issuer(old.name, old.audience, old.roles, keys, old.role_claim)
        known.content = content
        self._verified.clear()


@lru_cache(maxsize=512)
def _digest_of(token: bytes) -> bytes:
    """Hash a token. Cached because clients send the same token repeatedly."""
    return sha256(token).digest()
