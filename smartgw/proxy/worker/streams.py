"""Ends the subscriptions of a stopping gateway, while its other requests go on."""

from smartgw.base.errors import Reason
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.exchange import Exchange
from smartgw.transport.upgrade import UpgradeRelay


class OpenStreams:
    """The upgraded connections and other subscriptions at one moment.

    Some of them do end, so only those that are still open a while later are aborted.
    """

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        self._exchanges: list[Exchange] = []
        self._relays: set[UpgradeRelay] = set()

    def record(self) -> None:
        """Remember the streams that are open now."""
        self._exchanges = [each for each in self._listener.exchanges() if each.is_subscription]
        self._relays = set(self._listener.relays)

    def forget(self) -> None:
        """Free the recorded streams."""
        self._exchanges = []
        self._relays = set()

    def abort(self) -> None:
        """Abort the recorded streams that are still open."""
        handler = self._listener.handler
        for exchange in self._exchanges:
            if not exchange.ended:
                handler.run(exchange, handler.fail, Reason.NOT_READY)
        for relay in self._relays & self._listener.relays:
            relay.abort()
