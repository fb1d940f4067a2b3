"""Ends requests and WebSockets whose credential is no longer valid (contract 14.5).

A request costs one dictionary insertion and one removal. One timer per process checks the open
requests, and it runs only while there are any.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Final

from smartgw.base.errors import Reason
from smartgw.base.rights import DEFAULT_TENANT
from smartgw.proxy.auth.api_keys import ApiKey, may_use, refusal_of
from smartgw.proxy.plugins import consumers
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
from smartgw.routing.rules.routed import Routed
from smartgw.routing.snapshot import Snapshot
from smartgw.transport.exchange import Exchange, ExchangeHandler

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
        """Return why a request that has waited may not continue, or None."""
        return self._open.get(exchange) or self._lapsed(exchange, time.time())

    def take_keys(self, changes: Mapping[str, ApiKey | None]) -> None:
        """End the requests that changed or deleted API keys no longer allow."""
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
        # A response that waits for a plugin is ended by a later check.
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
    """Give a request the new version of its key. Return why it must end, or None."""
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
    """Return why the current record of an app no longer admits the caller, or None."""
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
