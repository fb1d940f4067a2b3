"""Authenticates callers, and terminates requests whose credential is revoked.

Tracking a request costs one dictionary insertion and removal. One timer per process checks the open
requests, and it runs only while there are any.

Credentials are stripped here, so they are never forwarded to hosts or other gateways.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from smartgw.base.errors import Reason
from smartgw.base.header_names import LINE_NAMES
from smartgw.base.rights import DEFAULT_TENANT
from smartgw.proxy.auth.api_keys import (
    EVERYTHING,
    PREFIX,
    ApiKey,
    digest_of,
    end_of,
    id_in,
    judge_key,
    may_use,
    refusal_of,
)
from smartgw.proxy.auth.issued_tokens import IssuedTokens
from smartgw.proxy.plugins import consumers
from smartgw.routing.access_policy import AppTerms
from smartgw.routing.consumer import (
    WRONG_KIND,
    CallerRefusal,
    Consumer,
    ConsumerKind,
    ValidCredential,
    is_for,
    may_ask,
    rule_for,
)
from smartgw.routing.credentials import SUBPROTOCOL, ShownCredential, has_key, shown, without_keys
from smartgw.routing.rules.routed import Routed
from smartgw.routing.snapshot import Snapshot, VirtualHost
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange, ExchangeHandler, FilterAction
from smartgw_hosts.http.heads import RequestHead

CHECK_SECONDS: Final = 0.5

_UNAUTHORIZED: Final = CallerRefusal(Reason.UNAUTHORIZED)
_REVOKED: Final = CallerRefusal(Reason.CREDENTIAL_REVOKED)
_EXPIRED: Final = CallerRefusal(Reason.CREDENTIAL_EXPIRED)
_NARROWED: Final = CallerRefusal(Reason.NOT_ALLOWED, "the key no longer allows this request")


class CredentialWatch:
    """Tracks the open requests and upgraded connections that a key or token has authorized.

    Args:
        snapshot: returns the current routing table.
        is_trusted: returns whether the issuer of a token still publishes its signing key.
    """

    def __init__(
        self,
        handler: ExchangeHandler,
        snapshot: Callable[[], Snapshot],
        is_trusted: Callable[[ValidCredential], bool],
    ) -> None:
        self._handler = handler
        self._snapshot = snapshot
        self._is_trusted = is_trusted
        # The value is set once a request must end, because it may not be possible to end it yet.
        self._open: dict[Exchange, CallerRefusal | None] = {}
        self._checked: Snapshot | None = None
        self._timer: asyncio.TimerHandle | None = None

    def add(self, exchange: Exchange) -> None:
        """Track a request whose `credential` is set."""
        self._open[exchange] = None
        if self._timer is None:
            self._schedule()

    def remove(self, exchange: Exchange) -> None:
        """Stop tracking a finished request, unless it continues as an upgraded connection."""
        if exchange.relay is None:
            self._open.pop(exchange, None)

    def stop(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def refusal(self, exchange: Exchange) -> CallerRefusal | None:
        """Return why a suspended request may not resume, or None if it may."""
        return self._open.get(exchange) or self._lapsed(exchange, time.time())

    def take_keys(self, changes: Mapping[str, ApiKey | None]) -> None:
        """Terminate open requests that changed or deleted API keys no longer allow."""
        now = time.time()
        for exchange, earlier in list(self._open.items()):
            consumer = exchange.consumer
            if consumer is None or consumer.kind is not ConsumerKind.KEY:
                continue
            if earlier is None and consumer.name in changes:
                refusal = _apply_key(exchange, consumer, changes[consumer.name], now)
                if refusal is not None:
                    self._end(exchange, refusal)

    def _schedule(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check_all)

    def _check_all(self) -> None:
        self._timer = None
        if not self._open:
            return
        self._schedule()
        now = time.time()
        snapshot = self._snapshot()
        apps_changed = snapshot is not self._checked
        self._checked = snapshot
        for exchange, earlier in list(self._open.items()):
            if exchange.relay is not None and exchange.relay.closed:
                self._open.pop(exchange, None)
                continue
            refusal = earlier or self._lapsed(exchange, now)
            if refusal is None and apps_changed:
                refusal = _app_refusal(exchange, snapshot)
            if refusal is not None:
                self._end(exchange, refusal)

    def _lapsed(self, exchange: Exchange, now: float) -> CallerRefusal | None:
        credential = exchange.credential
        if credential is None:
            return None
        if credential.ends is not None and now >= credential.ends:
            return _EXPIRED
        return _UNAUTHORIZED if credential.issuer and not self._is_trusted(credential) else None

    def _end(self, exchange: Exchange, refusal: CallerRefusal) -> None:
        if exchange not in self._open:
            return
        relay = exchange.relay
        if relay is not None:
            del self._open[exchange]
            relay.go_away()
            relay.close()
            return
        self._open[exchange] = refusal
        # If the response is waiting for a plugin, a later check terminates it.
        if not exchange.stopped:
            self._handler.run(exchange, self._handler.give_up, refusal.reason, refusal.detail)


def requires_caller(routed: Routed | None) -> bool:
    """Return whether a plugin of the request admits callers by their identity."""
    if routed is None:
        return False
    return any([plugin.name == consumers.NAME for plugin in routed.plugins])


def _apply_key(
    exchange: Exchange, before: Consumer, key: ApiKey | None, now: float
) -> CallerRefusal | None:
    """Re-check a request against its updated key. Return why it must end, or None."""
    credential = exchange.credential
    assert credential is not None
    if key is None or key.revoked is not None:
        return _REVOKED
    after = exchange.consumer = key.consumer
    if exchange.mark is not None:
        # Only the forwarding gateway knows the key's text and the app that the client called.
        credential.ends = key.expires
        return None
    if credential.digest == key.digest:
        credential.ends = key.expires
    elif key.before is not None and credential.digest == key.before[0]:
        credential.ends = min(key.before[1], key.expires or key.before[1])
    else:
        return _EXPIRED
    vhost = exchange.vhost
    assert vhost is not None
    if key.tenant != (vhost.tenant or DEFAULT_TENANT):
        return _UNAUTHORIZED
    refusal = refusal_of(key, credential.ends, vhost.app_id, now)
    if refusal is not None:
        return refusal
    request = exchange.request
    routed = exchange.routed
    if not may_use(key.scopes, request.method, request.target):
        return _NARROWED
    if requires_caller(routed) and not before.groups <= after.groups:
        return _NARROWED
    deployed = None if routed is None else routed.deployed
    return None if deployed is None or may_ask(after, deployed.model) else _NARROWED


def _app_refusal(exchange: Exchange, snapshot: Snapshot) -> CallerRefusal | None:
    """Return why the app's current policy no longer admits the caller, or None."""
    vhost = exchange.vhost
    consumer = exchange.consumer
    if vhost is None or consumer is None or exchange.mark is not None:
        return None
    current = snapshot.app(vhost.app_id)
    if current is None:
        return None
    moved = (current.tenant or DEFAULT_TENANT) != (vhost.tenant or DEFAULT_TENANT)
    if moved and consumer.kind is ConsumerKind.KEY:
        return _UNAUTHORIZED
    terms = current.policy.terms
    if terms is None or terms is vhost.policy.terms or exchange.inside:
        return None
    if terms.internal:
        return _UNAUTHORIZED
    if is_for(terms, consumer):
        return None
    if consumer.kind is not ConsumerKind.TOKEN:
        return WRONG_KIND
    other_role = rule_for(terms.issuers, consumer.issuer, consumer.name, consumer.groups)
    return WRONG_KIND if other_role is None else None


if TYPE_CHECKING:
    from smartgw.base.settings.core import AuthConfig, IssuerConfig
    from smartgw.proxy.auth.token_cache import AppTokens, IssuerSource

Then = Callable[[Exchange, CallerRefusal | None], None]

_READS: Final = frozenset((b"GET", b"HEAD"))
_PREFIX: Final = PREFIX.encode()
_MAX_FIELDS: Final = 512
_MAX_OPENED: Final = 8_192
_ANY: Final = AppTerms(keys=True, sessions=True)
"""The policy used with the `require_caller` plugin, which does its own authorization."""
_STALE: Final = CallerRefusal(Reason.ACCESS_POLICY_STALE)
_OUT_OF_SCOPE: Final = CallerRefusal(
    Reason.NOT_ALLOWED, "the key does not allow this method and path"
)


class _ValidText:
    """The cached result of verifying an API key for an app."""

    __slots__ = ("consumer", "credential", "scopes")

    def __init__(self, key: ApiKey, consumer: Consumer, text: str) -> None:
        self.consumer = consumer
        self.credential = ValidCredential(end_of(key, text), digest=digest_of(text))
        self.scopes = None if EVERYTHING in key.scopes else key.scopes


class Authenticator:
    """Authenticates callers by API key or JWT.

    Attributes:
        source: provides the issuers' signing keys, or None if there is no provider.
        stale: whether the shared state is too old to make access decisions (14.21).
        watch: terminates open requests when their credential is no longer valid.
    """

    def __init__(
        self,
        handler: ExchangeHandler,
        snapshot: Callable[[], Snapshot],
        source: "IssuerSource | None" = None,
    ) -> None:
        self._handler = handler
        self.watch = CredentialWatch(handler, snapshot, self._is_trusted)
        self._then: Then = self._go_on
        self._keys: dict[str, tuple[ApiKey, Consumer]] = {}
        # Cache results, because clients send the same headers and keys repeatedly.
        self._fields: dict[tuple[bytes, ...], ShownCredential] = {}
        self._opened: dict[tuple[bytes, str, str], _ValidText] = {}
        self._tokens: AppTokens | None = None
        self._cookies: frozenset[bytes] = frozenset()
        self._auth: AuthConfig | None = None
        self._issued = IssuedTokens(())
        self.source = source
        self.stale = False

    def configure(self, auth: "AuthConfig") -> None:
        """Apply settings to new requests."""
        self._auth = auth
        self._issued = IssuedTokens([(one.issuer, one.audience) for one in auth.issuer])
        self._fields.clear()
        self._cookies = frozenset(one.cookie.encode() for one in _issuers(auth) if one.cookie)
        if self._tokens is not None:
            self._tokens.configure(_issuers(auth), auth.max_clock_skew)

    async def stop(self) -> None:
        """Stop the credential watch and cancel pending issuer key fetches."""
        self.watch.stop()
        if self._tokens is not None:
            await self._tokens.stop()

    def take_keys(self, changes: Mapping[str, ApiKey | None]) -> None:
        """Apply API key changes and deletions to both new and open requests."""
        if changes:
            self._opened.clear()
        for key_id, key in changes.items():
            if key is None:
                self._keys.pop(key_id, None)
            else:
                self._keys[key_id] = key, key.consumer
        self.watch.take_keys(changes)

    def settle(self, exchange: Exchange, terms: AppTerms | None) -> Reason | FilterAction | None:
        """Authenticate a request under the app's access policy, which may be None."""
        if exchange.mark is not None:
            return self._told(exchange, self._hold(exchange, terms))
        if terms is None or not terms.asks:
            if terms is not None and self.stale and terms.closed:
                return Reason.ACCESS_POLICY_STALE
            if not requires_caller(exchange.routed):
                self._keep_ours(exchange)
                return None
            terms = _ANY
        found = self.identify(exchange, terms, self._then)
        return found if isinstance(found, FilterAction) else self._told(exchange, found)

    def withhold(self, exchange: Exchange) -> None:
        """Strip any remaining credentials from a request bound for a tenant's app (14.20)."""
        request, routed = exchange.request, exchange.routed
        lines = self._issued.removed(request.lines)
        if lines is not request.lines:
            exchange.request = headers.with_lines(request, lines)
            if routed is not None:
                names = {LINE_NAMES[line] for line in set(request.lines).difference(lines)}
                routed.withheld = [line for line in request.lines if LINE_NAMES[line] in names]

    def lines_for_routes(self, request: RequestHead, vhost: VirtualHost) -> list[bytes]:
        """Return the header lines that the routes of an app may match on."""
        return self._issued.redacted(request.lines) if reaches_tenant(vhost) else request.lines

    def identify(
        self, exchange: Exchange, terms: AppTerms, then: Then
    ) -> CallerRefusal | FilterAction | None:
        """Identify the request's consumer and strip its credential.

        Returns:
            The rejection, or None if the caller may proceed. WAIT means that the result will be
            passed to `callback` later.
        """
        request = exchange.request
        found = self._shown(request)
        if found.changed:
            exchange.request = headers.with_lines(request, found.lines)
        if self.stale and terms.closed:
            return _STALE
        if not found.valid:
            return _UNAUTHORIZED
        credential = found.credential
        if credential is None and found.cookie is not None and _is_own_page(exchange):
            credential = found.cookie
        # Private-listener callers need no credential, but one that is sent is still verified.
        optional = terms.anyone or exchange.inside
        if credential is None:
            return None if optional else _UNAUTHORIZED
        if found.subprotocol:
            exchange.subprotocol = SUBPROTOCOL + credential
        if credential.startswith(_PREFIX):
            return self._by_key(exchange, terms, credential, optional=optional)
        if self._tokens is None:
            assert self._auth is not None
            if not _issuers(self._auth) or self.source is None:
                return _UNAUTHORIZED
            # Created lazily to save memory when tokens are not used.
            from smartgw.proxy.auth.token_cache import AppTokens

            self._tokens = AppTokens(self._handler, self.source)
            self.configure(self._auth)
        return self._tokens.identify(exchange, credential, terms, then, optional=optional)

    def _shown(self, request: RequestHead) -> ShownCredential:
        """Extract the request's credential, caching the result by header lines."""
        if request.upgrade:  # each handshake has a unique Sec-WebSocket-Key
            return shown(request.lines, self._cookies)
        lines = tuple(request.lines)
        found = self._fields.get(lines)
        if found is None:
            found = shown(request.lines, self._cookies)
            if len(self._fields) >= _MAX_FIELDS:
                self._fields.clear()
            self._fields[lines] = found
        return found

    def presume(self, request: RequestHead) -> str | None:
        """Return the consumer ID that a request claims, without verifying it, or None.

        The ID selects the rollout variant, which must happen before routing and authentication.
        This is safe because both variants have the same access policy.
        """
        found = self._shown(request)
        credential = (found.credential or found.cookie or b"").decode("latin-1")
        if credential.startswith(PREFIX):
            key_id = id_in(credential)
            return key_id if key_id in self._keys else None
        if not credential or self._auth is None or not (issuers := _issuers(self._auth)):
            return None
        from smartgw.proxy.auth.jwt import claimed_consumer

        return claimed_consumer(credential, {one.issuer: "session" in one.roles for one in issuers})

    def _is_trusted(self, credential: ValidCredential) -> bool:
        return self._tokens is not None and self._tokens.is_trusted(credential)

    def foresee(self, exchange: Exchange, key_id: str) -> CallerRefusal | None:
        """Predict why a caller with this key would be rejected, or return None.

        An empty `key_id` stands for an anonymous caller.
        """
        vhost, request = exchange.vhost, exchange.request
        assert vhost is not None
        terms = vhost.policy.terms
        if terms is None or not terms.asks:
            return None
        if not key_id:
            return None if terms.anyone else _UNAUTHORIZED
        key, consumer = self._keys.get(key_id, (None, None))
        if key is None or key.tenant != (vhost.tenant or DEFAULT_TENANT):
            return _UNAUTHORIZED
        refusal = refusal_of(key, key.expires, vhost.app_id, time.time())
        if refusal is None and not may_use(key.scopes, request.method, request.target):
            refusal = _OUT_OF_SCOPE
        exchange.consumer = consumer
        return refusal if refusal is not None or terms.keys or terms.anyone else WRONG_KIND

    def _by_key(
        self, exchange: Exchange, terms: AppTerms, text: bytes, *, optional: bool
    ) -> CallerRefusal | None:
        vhost, request = exchange.vhost, exchange.request
        assert vhost is not None
        asked = text, vhost.app_id, vhost.tenant or DEFAULT_TENANT
        valid = self._opened.get(asked)
        ends = None if valid is None else valid.credential.ends
        if valid is None or (ends is not None and time.time() >= ends):
            judged = self._judge(exchange, text.decode("ascii"), asked[1], asked[2])
            if not isinstance(judged, _ValidText):
                return judged
            if len(self._opened) >= _MAX_OPENED:
                self._opened.clear()
            valid = self._opened[asked] = judged
        exchange.consumer = valid.consumer
        exchange.credential = valid.credential
        if valid.scopes is not None and not may_use(valid.scopes, request.method, request.target):
            return _OUT_OF_SCOPE
        return None if optional or terms.keys else WRONG_KIND

    def _judge(
        self, exchange: Exchange, text: str, app_id: str, tenant: str
    ) -> _ValidText | CallerRefusal:
        """Verify an API key. A correct key is identified in the log even if access is denied."""
        known = self._keys.get(id_in(text) or "")
        refusal = judge_key(
            text,
            key=None if known is None else known[0],
            app_id=app_id,
            tenant=tenant,
            now=time.time(),
        )
        if known is None or refusal == _UNAUTHORIZED:
            return _UNAUTHORIZED
        key, exchange.consumer = known
        return refusal or _ValidText(key, known[1], text)

    def _hold(self, exchange: Exchange, terms: AppTerms | None) -> CallerRefusal | None:
        """Check the caller identity forwarded by a peer against local records (14.2)."""
        mark = exchange.mark
        assert mark is not None
        if self.stale and terms is not None and terms.closed:
            return _STALE
        consumer = mark.consumer
        if consumer is not None and consumer.kind is ConsumerKind.KEY:
            key, consumer = self._keys.get(consumer.name, (None, None))
            if key is None:
                return _UNAUTHORIZED
            if key.revoked is not None:
                return CallerRefusal(Reason.CREDENTIAL_REVOKED)
            exchange.credential = ValidCredential(key.expires)
        exchange.consumer = consumer
        if terms is None or not terms.asks:
            self._keep_ours(exchange)
            return None
        request = exchange.request
        if headers.CREDENTIAL in request.noted:
            exchange.request = headers.with_lines(request, shown(request.lines).lines)
        if mark.inside or mark.by_route or is_for(terms, consumer):
            return None
        return _UNAUTHORIZED if consumer is None else WRONG_KIND

    def _keep_ours(self, exchange: Exchange) -> None:
        """Strip gateway API keys from a request to an app that does its own auth (14.20)."""
        request = exchange.request
        sent = request.noted.get(headers.CREDENTIAL)
        if sent is not None and has_key(sent):
            exchange.request = headers.with_lines(request, without_keys(request.lines))

    def _told(self, exchange: Exchange, refusal: CallerRefusal | None) -> Reason | None:
        if refusal is None:
            if exchange.credential is not None:
                self.watch.add(exchange)
            return None
        exchange.detail = refusal.detail
        return refusal.reason

    def _go_on(self, exchange: Exchange, refusal: CallerRefusal | None) -> None:
        self._handler.resume(exchange, self._told(exchange, refusal))


def reaches_tenant(vhost: VirtualHost) -> bool:
    """Return whether requests to this app or catalog may reach a tenant's hosts."""
    if vhost.tenant and vhost.tenant != DEFAULT_TENANT:
        return True
    terms = vhost.policy.terms
    return terms is not None and terms.catalog is not None


def _issuers(auth: "AuthConfig") -> "Sequence[IssuerConfig]":
    """Return the issuers whose tokens are accepted from app callers."""
    return [one for one in auth.issuer if {"caller", "session"} & {*one.roles}]


def _is_own_page(exchange: Exchange) -> bool:
    """Return whether cookie authentication applies: for reads and same-origin requests.

    Any site can make a browser send the cookie (CSRF). WebSockets are readable across origins, so
    they are treated as writes.
    """
    request = exchange.request
    origin = request.noted.get(headers.ORIGIN)
    scheme = exchange.downstream.client_address.caller_scheme(request)
    if origin is not None and origin == b"%b://%b" % (scheme, request.authority.lower()):
        return True
    return request.method in _READS and not request.upgrade
