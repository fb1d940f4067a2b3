"""Authenticates callers, and terminates open requests that are no longer allowed.

Tracking a request costs one dictionary insertion and removal. One timer per process checks the open
requests, and it runs only while there are any.

The gateway's credentials are stripped here, so they are never forwarded to hosts or other gateways.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from smartgw.base.errors import Reason
from smartgw.base.header_names import LINE_NAMES
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.proxy.auth.api_keys import (
    PREFIX,
    UNRESTRICTED_SCOPE,
    ApiKey,
    api_key_digest,
    check_key_access,
    key_expiry,
    parse_key_id,
    parse_scope,
    scopes_allow,
    verify_key,
)
from smartgw.proxy.auth.issued_tokens import IssuedTokens
from smartgw.proxy.auth.staleness import needs_current_state
from smartgw.proxy.plugins import consumers
from smartgw.routing.access_config import AppAccessConfig
from smartgw.routing.clusters.recent_changes import MissedChanges
from smartgw.routing.consumer import (
    WRONG_KIND,
    CallerRefusal,
    Consumer,
    ConsumerKind,
    ValidCredential,
    accepts_consumer,
    may_use_model,
)
from smartgw.routing.credentials import (
    SUBPROTOCOL,
    PresentedCredential,
    extract_credential,
    has_key,
    without_keys,
)
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.routed import Routed
from smartgw.routing.snapshot import VirtualHost, has_catalog, reaches_tenant
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import ExchangeHandler, FilterAction
from smartgw_hosts.cache import MIB, Cache
from smartgw_hosts.http.heads import RequestHead

if TYPE_CHECKING:
    from smartgw.proxy.auth.token_cache import AppTokens, IssuerSource
    from smartgw.settings.sections.auth import AuthConfig, IssuerConfig

type Recheck = Callable[[], CallerRefusal | None]
"""Returns why the current configuration would refuse one open request, or None."""

CHECK_INTERVAL_SECONDS: Final = 0.5
_SLICE_SECONDS: Final = 0.003
"""A long check alternates between working and serving requests for this long."""

_UNAUTHORIZED: Final = CallerRefusal(Reason.UNAUTHORIZED)
_REVOKED: Final = CallerRefusal(Reason.CREDENTIAL_REVOKED)
_EXPIRED: Final = CallerRefusal(Reason.CREDENTIAL_EXPIRED)
_NO_LONGER_ALLOWED: Final = CallerRefusal(
    Reason.NOT_ALLOWED, "the key no longer allows this request"
)


class _Watched:
    """The state of an open request.

    Attributes:
        refusal: why it must end. It is stored because a request cannot always end immediately.
        version: the `AccessWatch._version` that it was last checked against.
    """

    __slots__ = ("recheck", "refusal", "version")

    def __init__(self) -> None:
        self.refusal: CallerRefusal | None = None
        self.recheck: Recheck | None = None
        self.version = -1


class AccessWatch:
    """Tracks upgraded connections, streams, and the requests that a key or token has authorized.

    Args:
        configuration: returns a value that changes with the apps and their rules.
        recheck_for: is called at most once for a request, and only if it stays open.
        is_trusted: returns whether the issuer of a token still publishes its signing key.
    """

    def __init__(
        self,
        handler: ExchangeHandler,
        configuration: Callable[[], object],
        recheck_for: Callable[[Exchange], Recheck],
        is_trusted: Callable[[ValidCredential], bool],
    ) -> None:
        self._handler = handler
        self._configuration = configuration
        self._recheck_for = recheck_for
        self._is_trusted = is_trusted
        self._open: dict[Exchange, _Watched] = {}
        self._due: list[Exchange] = []
        self._checked: object = None
        self._version = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, exchange: Exchange) -> None:
        """Track a request, or check it again because it has become a stream."""
        if exchange in self._open:
            self._open[exchange].version = -1
        else:
            self._open[exchange] = _Watched()
        if self._timer is None:
            self._schedule(CHECK_INTERVAL_SECONDS)

    def check_now(self, exchange: Exchange) -> None:
        """End a request that the current configuration would refuse, or else keep tracking it."""
        self.add(exchange)
        self._check(exchange, time.time())

    def remove(self, exchange: Exchange) -> None:
        """Stop tracking a finished request, unless it continues as an upgraded connection."""
        if self._open and exchange.relay is None:
            self._open.pop(exchange, None)

    def stop(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def refusal(self, exchange: Exchange) -> CallerRefusal | None:
        """Return why a suspended request may not resume, or None if it may."""
        watched = self._open.get(exchange)
        pending = None if watched is None else watched.refusal
        return pending or self._check_credential(exchange, time.time())

    def update_keys(self, changes: Mapping[str, ApiKey | None]) -> None:
        """Terminate open requests that changed or deleted API keys no longer allow."""
        now = time.time()
        for exchange, watched in list(self._open.items()):
            consumer = exchange.consumer
            if consumer is None or consumer.kind is not ConsumerKind.KEY:
                continue
            if watched.refusal is None and consumer.name in changes:
                # A guard may depend on the key's groups, so note the old ones and check again.
                watched.recheck = watched.recheck or self._recheck_for(exchange)
                watched.version = -1
                refusal = _apply_key(exchange, consumer, changes[consumer.name], now)
                if refusal is not None:
                    self._end(exchange, refusal)

    def _schedule(self, delay: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(delay, self._check_slice)

    def _check_slice(self) -> None:
        self._timer = None
        configuration = self._configuration()
        if configuration != self._checked:
            self._checked = configuration
            self._version += 1
        due = self._due = self._due or list(self._open)
        now = time.time()
        end = time.monotonic() + _SLICE_SECONDS
        while due and time.monotonic() < end:
            self._handler.run(due.pop(), self._check, now)
        if not self._open:
            due.clear()
            self._checked = None
        elif self._timer is None:
            self._schedule(_SLICE_SECONDS if due else CHECK_INTERVAL_SECONDS)

    def _check(self, exchange: Exchange, now: float) -> None:
        watched = self._open.get(exchange)
        if watched is None:
            return
        if exchange.ended and (exchange.relay is None or exchange.relay.closed):
            del self._open[exchange]
            return
        refusal = watched.refusal or self._check_credential(exchange, now)
        if refusal is None and watched.version != self._version:
            watched.version = self._version
            recheck = watched.recheck = watched.recheck or self._recheck_for(exchange)
            refusal = recheck()
        if refusal is not None:
            self._end(exchange, refusal)

    def _check_credential(self, exchange: Exchange, now: float) -> CallerRefusal | None:
        is_still_allowed = None if exchange.routed is None else exchange.routed.is_still_allowed
        if is_still_allowed is not None and not is_still_allowed(exchange):
            return _UNAUTHORIZED
        credential = exchange.credential
        if credential is None:
            return None
        if credential.expires_at is not None and now >= credential.expires_at:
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
        self._open[exchange].refusal = refusal
        # If the response is waiting for a plugin, a later check terminates it.
        if not exchange.stopped:
            self._handler.run(exchange, self._handler.fail, refusal.reason, refusal.detail)


def requires_caller(routed: Routed | None) -> bool:
    """Return whether the request's plugins include `require_caller`."""
    return routed is not None and any([plugin.name == consumers.NAME for plugin in routed.plugins])


def signs_in(plugins: Sequence[PluginEntry]) -> bool:
    """Return whether the plugins include `sign_in`."""
    for plugin in plugins:  # noqa: SIM110 - `any` is slower
        if plugin.signs_in:
            return True
    return False


def _has_key_for_sign_in(exchange: Exchange, key_id: str = "") -> bool:
    """Return whether an API key may replace signing in. Other credentials belong to the app."""
    if exchange.routed is None or not (key_id or _presents_key(exchange.request)):
        return False
    return signs_in(exchange.routed.plugins)


def _presents_key(request: RequestHead) -> bool:
    value = request.captured.get(headers.CREDENTIAL)
    return value is not None and has_key(value)


def _apply_key(
    exchange: Exchange, old_consumer: Consumer, key: ApiKey | None, now: float
) -> CallerRefusal | None:
    """Re-check a request against its updated key. Return why it must end, or None."""
    credential = exchange.credential
    assert credential is not None
    if key is None or key.revoked is not None:
        return _REVOKED
    new_consumer = exchange.consumer = key.consumer
    if exchange.forward_token is not None:
        # Only the forwarding gateway knows the key's text and the app that the client called.
        credential.expires_at = key.expires
        return None
    if credential.digest == key.digest:
        credential.expires_at = key.expires
    elif key.before is not None and credential.digest == key.before[0]:
        credential.expires_at = min(key.before[1], key.expires or key.before[1])
    else:
        return _EXPIRED
    vhost = exchange.vhost
    assert vhost is not None
    if key.tenant != (vhost.tenant or DEFAULT_TENANT):
        return _UNAUTHORIZED
    routed = exchange.routed
    request = exchange.request
    app_id, target = vhost.app_id, request.target
    if routed is not None and routed.identified_for is not None:
        app_id, target = routed.identified_for
    refusal = check_key_access(key, credential.expires_at, app_id, now)
    if refusal is not None:
        return refusal
    if not scopes_allow(key.scopes, request.method, target):
        return _NO_LONGER_ALLOWED
    if requires_caller(routed) and not old_consumer.groups <= new_consumer.groups:
        return _NO_LONGER_ALLOWED
    deployed = None if routed is None else routed.deployed
    return (
        None
        if deployed is None or may_use_model(new_consumer, deployed.model)
        else _NO_LONGER_ALLOWED
    )


type AuthCallback = Callable[[Exchange, CallerRefusal | None], None]

_READ_METHODS: Final = frozenset((b"GET", b"HEAD"))
_PREFIX: Final = PREFIX.encode()
_USE_REPORT_SECONDS: Final = 60.0
_ANY_CREDENTIAL: Final = AppAccessConfig(keys=True, sessions=True)
"""The config used with the `require_caller` plugin, which does its own authorization."""
_STALE: Final = CallerRefusal(Reason.ACCESS_POLICY_STALE)
_OUT_OF_SCOPE: Final = CallerRefusal(
    Reason.NOT_ALLOWED, "the key does not allow this method and path"
)


class _VerifiedKey:
    """The cached result of verifying an API key for an app."""

    __slots__ = ("consumer", "credential", "restricts_methods", "scopes")

    def __init__(self, key: ApiKey, consumer: Consumer, text: str) -> None:
        self.consumer = consumer
        self.credential = ValidCredential(key_expiry(key, text), digest=api_key_digest(text))
        self.scopes = None if UNRESTRICTED_SCOPE in key.scopes else key.scopes
        self.restricts_methods = any(parse_scope(text).methods for text in self.scopes or ())


class Authenticator:
    """Authenticates callers by API key or JWT.

    Attributes:
        source: provides the issuers' signing keys, or None if there is no provider.
        stale: the known missed changes if the state is too stale to admit anyone by, or None.
        watch: terminates open requests that are no longer allowed.
        on_key_used: receives the IDs of the API keys that are in use.
    """

    def __init__(
        self,
        handler: ExchangeHandler,
        configuration: Callable[[], object],
        recheck_for: Callable[[Exchange], Recheck],
        source: IssuerSource | None = None,
        on_key_used: Callable[[str], None] | None = None,
    ) -> None:
        self._handler = handler
        self.watch = AccessWatch(handler, configuration, recheck_for, self._is_trusted)
        self._callback: AuthCallback = self._resume
        self._keys: dict[str, tuple[ApiKey, Consumer]] = {}
        # Cache results, because clients send the same headers and keys repeatedly.
        self._header_cache: Cache[tuple[object, ...], PresentedCredential] = Cache(MIB)
        self._verified_keys: Cache[tuple[bytes, str, str], _VerifiedKey] = Cache(4 * MIB)
        self._tokens: AppTokens | None = None
        self._cookies: frozenset[bytes] = frozenset()
        self._auth: AuthConfig | None = None
        self._issued = IssuedTokens(())
        self.source = source
        self.stale: MissedChanges | None = None
        self.on_key_used = on_key_used
        self._reported_keys: set[str] = set()
        self._report_timer: asyncio.TimerHandle | None = None

    def set_stale(self, stale: MissedChanges | None) -> None:
        """Set `stale`."""
        self.stale = stale

    def stale_refusal(self, exchange: Exchange) -> CallerRefusal | None:
        """Refuse a new or open request that the current shared state might no longer admit."""
        stale, vhost, routed = self.stale, exchange.vhost, exchange.routed
        if stale is None or vhost is None:
            return None
        target = exchange.request.target
        return _STALE if needs_current_state(stale, vhost, routed, target) else None

    def configure(self, auth: AuthConfig) -> None:
        """Apply settings to new requests."""
        self._auth = auth
        self._issued = IssuedTokens([(issuer.issuer, issuer.audience) for issuer in auth.issuer])
        self._header_cache.clear()
        self._cookies = frozenset(
            issuer.cookie.encode() for issuer in _issuers(auth) if issuer.cookie
        )
        if self._tokens is not None:
            self._tokens.configure(_issuers(auth), auth.max_clock_skew)

    async def stop(self) -> None:
        """Stop the watch and cancel pending issuer key fetches."""
        self.watch.stop()
        if self._report_timer is not None:
            self._report_timer.cancel()
        if self._tokens is not None:
            await self._tokens.stop()

    def update_keys(self, changes: Mapping[str, ApiKey | None]) -> None:
        """Apply API key changes and deletions to both new and open requests."""
        if changes:
            self._verified_keys.clear()
        for key_id, key in changes.items():
            if key is None:
                self._keys.pop(key_id, None)
            else:
                self._keys[key_id] = key, key.consumer
        self.watch.update_keys(changes)

    def authenticate(
        self, exchange: Exchange, access: AppAccessConfig | None
    ) -> Reason | FilterAction | None:
        """Authenticate a request under the app's access config, which may be None."""
        if self.stale is not None and self.stale_refusal(exchange) is not None:
            self._strip_api_keys(exchange)
            return Reason.ACCESS_POLICY_STALE
        if exchange.forward_token is not None:
            return self._record_result(exchange, self._check_forwarded_caller(exchange, access))
        if access is None or not access.checks_credentials:
            if not requires_caller(exchange.routed) and not _has_key_for_sign_in(exchange):
                self._identify_optional_key(exchange)
                return None
            access = _ANY_CREDENTIAL
        result = self.identify(exchange, access, self._callback)
        return result if isinstance(result, FilterAction) else self._record_result(exchange, result)

    def _identify_optional_key(self, exchange: Exchange) -> None:
        """Identify the caller of a public app by its API key, so that the key's budgets apply.

        The app needs no key, so a key that does not allow the request is only removed.
        """
        request = exchange.request
        if not _presents_key(request):
            return
        presented = extract_credential(request.lines, keys_only=True)
        key = presented.credential
        if self.stale is None and presented.valid and key is not None and key.startswith(_PREFIX):
            if self._identify_by_key(exchange, _ANY_CREDENTIAL, key, optional=True) is None:
                if presented.subprotocol:
                    exchange.subprotocol = SUBPROTOCOL + key
                self.watch.add(exchange)
            else:
                exchange.consumer = None
                exchange.credential = None
        self._strip_api_keys(exchange)

    def strip_credentials(self, exchange: Exchange) -> None:
        """Strip any remaining credentials from a request bound for a tenant's app."""
        request, routed = exchange.request, exchange.routed
        lines = self._issued.strip(request.lines)
        if lines is not request.lines:
            exchange.request = headers.with_lines(request, lines)
            if routed is not None:
                names = {LINE_NAMES[line] for line in set(request.lines).difference(lines)}
                routed.withheld = [line for line in request.lines if LINE_NAMES[line] in names]

    def lines_for_routes(self, request: RequestHead, vhost: VirtualHost) -> list[bytes]:
        """Return the header lines that the routes of an app may match on."""
        return self._issued.redact(request.lines) if reaches_tenant(vhost) else request.lines

    def identify(
        self, exchange: Exchange, access: AppAccessConfig, callback: AuthCallback
    ) -> CallerRefusal | FilterAction | None:
        """Identify the request's consumer and strip its credential.

        Returns:
            The rejection, or None if the caller may proceed. WAIT means that the result will be
            passed to `callback` later.
        """
        request = exchange.request
        is_catalog = has_catalog(exchange.vhost)
        cache_key = (is_catalog, *request.lines)
        cached = self._header_cache.entries.get(cache_key)
        if cached is not None:
            return self._identify_presented(exchange, cached, access, callback)
        presented = self._extract_credential(request, is_catalog=is_catalog)
        result = self._identify_presented(exchange, presented, access, callback)
        # Refused requests leave nothing behind, and each handshake has a unique Sec-WebSocket-Key.
        if result is None and not request.upgrade:
            size = 300 + sum([64 + 2 * len(line) for line in request.lines])
            self._header_cache.put(cache_key, presented, size)
        return result

    def _identify_presented(
        self,
        exchange: Exchange,
        presented: PresentedCredential,
        access: AppAccessConfig,
        callback: AuthCallback,
    ) -> CallerRefusal | FilterAction | None:
        if presented.changed:
            exchange.request = headers.with_lines(exchange.request, presented.lines)
        if self.stale is not None:
            return None  # the credential is optional here, so the caller counts as anonymous
        if not presented.valid:
            return _UNAUTHORIZED
        credential = presented.credential
        if credential is None and presented.cookie is not None and _allows_cookie_auth(exchange):
            credential = presented.cookie
        # Private-listener callers need no credential, but one that is sent is still verified.
        optional = access.anyone or exchange.private
        if credential is None:
            return None if optional else _UNAUTHORIZED
        if presented.subprotocol:
            exchange.subprotocol = SUBPROTOCOL + credential
        if credential.startswith(_PREFIX):
            return self._identify_by_key(exchange, access, credential, optional=optional)
        if self._tokens is None:
            assert self._auth is not None
            if not _issuers(self._auth) or self.source is None:
                return _UNAUTHORIZED
            # Created lazily to save memory when tokens are not used.
            from smartgw.proxy.auth.token_cache import AppTokens

            self._tokens = AppTokens(self._handler, self.source)
            self.configure(self._auth)
        return self._tokens.identify(exchange, credential, access, callback, optional=optional)

    def _extract_credential(self, request: RequestHead, *, is_catalog: bool) -> PresentedCredential:
        # A catalog has no login of its own, and its deployments may be other tenants' apps.
        keys_only = not is_catalog and _presents_key(request)
        return extract_credential(request.lines, self._cookies, keys_only=keys_only)

    def claimed_consumer_id(self, request: RequestHead) -> str | None:
        """Return the consumer ID that a request claims, without verifying it, or None.

        The ID selects the rollout variant, which must happen before routing and authentication.
        This is safe because both variants have the same access config.
        """
        presented = self._header_cache.entries.get((False, *request.lines))
        if presented is None:
            presented = self._extract_credential(request, is_catalog=False)
        credential = (presented.credential or presented.cookie or b"").decode("latin-1")
        if credential.startswith(PREFIX):
            key_id = parse_key_id(credential)
            return key_id if key_id in self._keys else None
        if not credential or self._auth is None or not (issuers := _issuers(self._auth)):
            return None
        from smartgw.proxy.auth.jwt import claimed_consumer

        return claimed_consumer(
            credential, {issuer.issuer: "session" in issuer.roles for issuer in issuers}
        )

    def _is_trusted(self, credential: ValidCredential) -> bool:
        return self._tokens is not None and self._tokens.is_trusted(credential)

    def predict(self, exchange: Exchange, key_id: str) -> CallerRefusal | FilterAction | None:
        """Predict the result of `authenticate`, without verifying a secret or recording a use.

        Args:
            key_id: an API key that the caller is assumed to hold, or empty.

        Returns:
            The rejection, None if the caller may proceed, or WAIT if that depends on whether the
            credential in the request's headers is valid.
        """
        assert exchange.vhost is not None
        config = access = exchange.vhost.config.access
        if access is None or not access.checks_credentials:
            is_checked = requires_caller(exchange.routed) or _has_key_for_sign_in(exchange, key_id)
            access = _ANY_CREDENTIAL if is_checked else None
        sends_key = bool(key_id) or _presents_key(exchange.request)
        keys_only = sends_key and not has_catalog(exchange.vhost)
        presented = extract_credential(exchange.request.lines, self._cookies, keys_only=keys_only)
        credential = presented.cookie if presented.credential is None else presented.credential
        is_anonymous = credential is None and not key_id
        if access is None or is_anonymous or not presented.valid or self.stale is not None:
            # The real check needs no credential in these cases, and must not verify a secret.
            if access is None:
                self._strip_api_keys(exchange)
            reason = self.authenticate(exchange, config)
            if access is None and sends_key and presented.valid and self.stale is None:
                used = key_id or parse_key_id((credential or b"").decode("latin-1")) or ""
                if self._predict_key(exchange, _ANY_CREDENTIAL, used) is not None:
                    exchange.consumer = None
                elif not key_id:
                    return FilterAction.WAIT  # With the right secret, the key's limits apply.
            return CallerRefusal(reason, exchange.detail) if isinstance(reason, Reason) else None
        exchange.request = headers.with_lines(exchange.request, presented.lines)
        if credential is None:
            return self._predict_key(exchange, access, key_id)
        if credential.startswith(_PREFIX):
            key_id = parse_key_id(credential.decode("latin-1")) or ""
            return self._predict_key(exchange, access, key_id) or FilterAction.WAIT
        assert self._auth is not None
        return FilterAction.WAIT if _issuers(self._auth) else _UNAUTHORIZED

    def key_refusal(self, exchange: Exchange, key_id: str) -> CallerRefusal | None:
        """Return why a verified key is not valid for the request's `vhost` and target, or None."""
        return self._predict_key(exchange, _ANY_CREDENTIAL, key_id)

    def key_allows_methods(self, exchange: Exchange, methods: Collection[bytes]) -> bool:
        """Return whether the caller's API key, if any, allows its path with all of the methods."""
        consumer = exchange.consumer
        if not methods or consumer is None or consumer.kind is not ConsumerKind.KEY:
            return True
        key, _ = self._keys.get(consumer.name, (None, None))
        routed, target = exchange.routed, exchange.request.target
        if routed is not None and routed.identified_for is not None:
            target = routed.identified_for[1]
        return key is not None and all([scopes_allow(key.scopes, each, target) for each in methods])

    def _predict_key(
        self, exchange: Exchange, access: AppAccessConfig, key_id: str
    ) -> CallerRefusal | None:
        vhost, request = exchange.vhost, exchange.request
        assert vhost is not None
        key, consumer = self._keys.get(key_id, (None, None))
        if key is None or key.tenant != (vhost.tenant or DEFAULT_TENANT):
            return _UNAUTHORIZED
        _check_method_fields(exchange, access)
        refusal = check_key_access(key, key.expires, vhost.app_id, time.time())
        if refusal is None and not scopes_allow(key.scopes, request.method, request.target):
            refusal = _OUT_OF_SCOPE
        exchange.consumer = consumer
        return refusal if refusal is not None or access.keys or access.anyone else WRONG_KIND

    def _identify_by_key(
        self, exchange: Exchange, access: AppAccessConfig, text: bytes, *, optional: bool
    ) -> CallerRefusal | None:
        vhost, request = exchange.vhost, exchange.request
        assert vhost is not None
        cache_key = text, vhost.app_id, vhost.tenant or DEFAULT_TENANT
        valid = self._verified_keys.entries.get(cache_key)
        expires_at = None if valid is None else valid.credential.expires_at
        if valid is None or (expires_at is not None and time.time() >= expires_at):
            result = self._verify_key(exchange, text.decode("ascii"), cache_key[1], cache_key[2])
            if not isinstance(result, _VerifiedKey):
                return result
            valid = result
            self._verified_keys.put(cache_key, valid, 600)
        exchange.consumer = valid.consumer
        exchange.credential = valid.credential
        if valid.scopes is not None and not scopes_allow(
            valid.scopes, request.method, request.target
        ):
            return _OUT_OF_SCOPE
        if valid.restricts_methods:
            exchange.request = headers.without_method_overrides(request)
            _check_method_fields(exchange, access)
        return None if optional or access.keys else WRONG_KIND

    def _verify_key(
        self, exchange: Exchange, text: str, app_id: str, tenant: str
    ) -> _VerifiedKey | CallerRefusal:
        """Verify an API key. A correct key is identified in the log even if access is denied."""
        entry = self._keys.get(parse_key_id(text) or "")
        refusal = verify_key(
            text,
            key=None if entry is None else entry[0],
            app_id=app_id,
            tenant=tenant,
            now=time.time(),
        )
        if entry is None or refusal == _UNAUTHORIZED:
            return _UNAUTHORIZED
        key, exchange.consumer = entry
        if refusal is not None:
            return refusal
        self._report_use(key.key_id)
        return _VerifiedKey(key, entry[1], text)

    def _report_use(self, key_id: str) -> None:
        """Report a key's use. Only a cache miss gets here, so other requests pay nothing."""
        if self.on_key_used is None or key_id in self._reported_keys:
            return
        if not self._reported_keys:
            loop = asyncio.get_running_loop()
            self._report_timer = loop.call_later(_USE_REPORT_SECONDS, self._report_again)
        self._reported_keys.add(key_id)
        self.on_key_used(key_id)

    def _report_again(self) -> None:
        self._reported_keys.clear()
        self._verified_keys.clear()

    def _check_forwarded_caller(
        self, exchange: Exchange, access: AppAccessConfig | None
    ) -> CallerRefusal | None:
        """Check the caller identity forwarded by a peer against local records."""
        forward_token = exchange.forward_token
        assert forward_token is not None
        consumer = forward_token.consumer
        if consumer is not None and consumer.kind is ConsumerKind.KEY:
            key, consumer = self._keys.get(consumer.name, (None, None))
            if key is None:
                return _UNAUTHORIZED
            if key.revoked is not None:
                return CallerRefusal(Reason.CREDENTIAL_REVOKED)
            exchange.credential = ValidCredential(key.expires)
        exchange.consumer = consumer
        # The first gateway has consumed its credential, so any other belongs to the app.
        self._strip_api_keys(exchange)
        if access is None or not access.checks_credentials:
            return None
        if forward_token.inside or forward_token.by_route or accepts_consumer(access, consumer):
            return None
        return _UNAUTHORIZED if consumer is None else WRONG_KIND

    def _strip_api_keys(self, exchange: Exchange) -> None:
        """Strip gateway API keys from a request to an app that does its own auth."""
        request = exchange.request
        if _presents_key(request):
            exchange.request = headers.with_lines(request, without_keys(request.lines))

    def _record_result(self, exchange: Exchange, refusal: CallerRefusal | None) -> Reason | None:
        if refusal is None:
            if exchange.credential is not None:
                self.watch.add(exchange)
            return None
        exchange.detail = refusal.detail
        return refusal.reason

    def _resume(self, exchange: Exchange, refusal: CallerRefusal | None) -> None:
        self._handler.resume(exchange, self._record_result(exchange, refusal))


def _check_method_fields(exchange: Exchange, access: AppAccessConfig) -> None:
    """Have `DestinationGuards` look for a `_method` field, which model servers don't read."""
    request = exchange.request
    if access.llm is None and (request.method == b"POST" or b"?" in request.target):
        if exchange.routed is None:
            exchange.routed = Routed(None, ())
        exchange.routed.is_indirect = True


def _issuers(auth: AuthConfig) -> Sequence[IssuerConfig]:
    """Return the issuers whose tokens are accepted from app callers."""
    return [issuer for issuer in auth.issuer if {"caller", "session"} & {*issuer.roles}]


def _allows_cookie_auth(exchange: Exchange) -> bool:
    """Return whether cookie authentication applies: for reads and same-origin requests.

    Any site can make a browser send the cookie (CSRF). WebSockets are readable across origins, so
    they are treated as writes.
    """
    request = exchange.request
    origin = request.captured.get(headers.ORIGIN)
    scheme = exchange.downstream.client_address.caller_scheme(request)
    if origin is not None and origin == b"%b://%b" % (scheme, request.authority.lower()):
        return True
    return request.method in _READ_METHODS and not request.upgrade
