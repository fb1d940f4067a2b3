"""Verifies the forward tokens on incoming peer connections (contract 4.5)."""

import asyncio
import os
import time
from collections.abc import Callable
from typing import Final

from smartgw.base.telemetry.counters import Counters
from smartgw.base.telemetry.labels import TokenFault
from smartgw.routing.clusters import peer_hello
from smartgw.routing.clusters.forward_tokens import NONCE_BYTES, ForwardToken, Keyring, verify
from smartgw_hosts.http.heads import RequestHead

_COMMA: Final = 0x2C
"""A byte is found ten times faster by its number."""


class LinkEnd:
    """The receiving end of a peer connection, with all the state that detects replays.

    Attributes:
        cluster: the cluster whose gateway opened the connection.
        nonce: random value that the sender got when it connected.
        counter: counter of the last valid token.
    """

    __slots__ = ("cluster", "counter", "nonce")

    def __init__(self, cluster: str, nonce: bytes) -> None:
        self.cluster = cluster
        self.nonce = nonce
        self.counter = 0


class ForwardVerifier:
    """The keys and the clock for the peer connections of this process.

    The clock is the wall clock at the start, continued by the monotonic clock. Senders learn it
    when they connect, so a step of either wall clock makes no token stale.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        counters: Counters,
        on_vouched: Callable[[str], None],
    ) -> None:
        """`on_vouched` is called with the address of a connection after its first valid token."""
        self.on_vouched = on_vouched
        self.ring: Keyring | None = None
        """Our keys with the clusters of the list in force; None: there is no directory."""
        self._loop = loop
        self._counters = counters
        self._offset = time.time() - loop.time()

    def open(self, request: RequestHead, asked: bytes, kept: float) -> tuple[LinkEnd, bytes] | None:
        """Accept a peer connection.

        Return its state and the response body, None for any other request.

        A sender that cannot prove a cluster's key gets the response of any reserved path. `asked`
        is the value of `x-smartgw-link`. `kept`: seconds before we close an idle connection.
        """
        ring = self.ring
        if ring is None or request.target != peer_hello.PATH:
            return None
        if request.method != b"POST" or request.length or not request.keep_alive:
            return None
        nonce = os.urandom(NONCE_BYTES)
        answer = peer_hello.accept(
            value=asked, ring=ring, link_nonce=nonce, now_ms=self._now_ms(), kept=kept
        )
        if isinstance(answer, TokenFault):
            self._counters.links_refused[answer] += 1
            return None
        self._counters.links_accepted += 1
        return LinkEnd(answer[0], nonce), answer[1]

    def judge(self, link: LinkEnd | None, request: RequestHead, sent: bytes) -> ForwardToken | None:
        """Return the valid forward token of a request, or None. Count the result.

        `link` is the connection of the request, `sent` the value of `x-smartgw-forward`.
        """
        found: ForwardToken | TokenFault
        if link is None or self.ring is None:
            found = TokenFault.NO_LINK
        elif _COMMA in sent:
            found = TokenFault.SEVERAL
        else:
            found = verify(
                value=sent,
                keys=self.ring,
                method=request.method,
                authority=request.authority,
                target=request.target,
                nonce=link.nonce,
                last_counter=link.counter,
                now_ms=self._now_ms(),
            )
        if isinstance(found, TokenFault):
            self._counters.marks_refused[found] += 1
            return None
        assert link is not None
        link.counter = found.counter
        self._counters.marks += 1
        return found

    def _now_ms(self) -> int:
        return int((self._loop.time() + self._offset) * 1000)
