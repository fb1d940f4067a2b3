"""The pools of all hosts.

The pools also verify hosts, because a verification opens a connection just as a request does. To
verify a host is to have it prove, on a new connection, that it holds its key. A `Verdict` is the
result of that or of any other connection attempt, and its `reason` is a `Proof`.
"""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from smartgw.routing.snapshot import HostEntry
from smartgw.transport.memory_holder import Holder
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.dialer import ChallengeFields, ConnectFailed
from smartgw.transport.upstream.host_pool import HostPool
from smartgw.transport.upstream.http1_client import (
    NO_KEEPALIVE,
)
from smartgw.transport.upstream.pool import ExchangePool, SharedPoolState, is_still_open
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.writer import BufferedWriter
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.identity import PublicKey

if TYPE_CHECKING:
    from smartgw.settings.gateway import Settings


# Seconds for which a verification checks that the host keeps the connection open.
_KEEPALIVE_CHECK_SECONDS = 0.05
_MOVE_RETRY_SECONDS = 1.0


class Pools(SharedPoolState):
    """The pools of all hosts.

    A host usually has one pool. When its address, key or protocol changes, it gets a new one, and
    the retired pool remains until its requests have finished.

    Attributes:
        _by_host: the pools of each host ID, oldest first.
        _by_entry: a cache that finds the pool for a routing table entry in one lookup.
    """

    def __init__(
        self,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        checker: DeadlineChecker,
        bounds: HeadLimits,
        on_suspect: Callable[[str], None],
        *,
        make_pool: Callable[[Pools, HostEntry], HostPool] = HostPool,
        url_pool: Callable[[HostEntry], HostPool] | None = None,
        challenge: ChallengeFields | None = None,
    ) -> None:
        """Start without any pool. See `SharedPoolState` for the other arguments.

        Args:
            make_pool: creates the pool for a host.
            url_pool: returns the pool for an upstream URL. Those pools are stored elsewhere.
        """
        super().__init__(settings, loop, checker, bounds, on_suspect, challenge)
        self._make_pool = make_pool
        self._url_pool = url_pool
        self._by_entry: dict[HostEntry, HostPool] = {}
        self._by_host: dict[str, list[HostPool]] = {}
        self._moving: set[str] = set()
        """The IDs of the hosts for which `move_reads` is repeating."""

    def pool_for(self, host: HostEntry) -> HostPool:
        """Return the pool of a host. It is created on first use."""
        pool = self._by_entry.get(host)
        if pool is None:
            if host.url is not None:
                assert self._url_pool is not None, "rules with URLs require a URL pool factory"
                return self._url_pool(host)
            pool = self.matching_pool(host)
            self._by_entry[host] = pool
            pool.entries.append(host)
        return pool

    def matching_pool(self, host: HostEntry) -> HostPool:
        """Return the pool for a host's address, key and protocol, and create it if necessary.

        Unlike `pool_for`, this does not cache `host`, which need not be in the routing table.
        """
        host_pools = self._by_host.setdefault(host.host_id, [])
        pool = next((candidate for candidate in host_pools if candidate.serves(host)), None)
        if pool is None:
            pool = self._make_pool(self, host)
            host_pools.append(pool)
        return pool

    def requests_at(self, host_id: str) -> tuple[int, int]:
        """Return a host's requests in progress, and how many of them are upgraded connections.

        Queued requests count too, and an agent's requests are those of its containers.
        """
        requests = 0
        upgraded = 0
        container_prefix = f"{host_id}."
        for pool_id, pools in self._by_host.items():
            if pool_id == host_id or pool_id.startswith(container_prefix):
                for pool in pools:
                    requests += pool.outstanding
                    upgraded += pool.upgraded
        return requests, upgraded

    def find(self, host_id: str, address: str) -> HostPool | None:
        """Return a host's pool, if it has one in service."""
        for pool in self._by_host.get(host_id, ()):
            if pool.address == address and not pool.retired:
                return pool
        return None

    def scored(self) -> list[HostPool]:
        """Return the pools in service that have a score for any app."""
        return [
            pool
            for pools in self._by_host.values()
            for pool in pools
            if pool.scores and not pool.retired
        ]

    def holders(self, socket_bytes: Callable[[BufferedWriter], int]) -> list[Holder]:
        """Return the connections to direct hosts that can be closed under memory pressure."""
        return [
            holder
            for pools in self._by_host.values()
            for pool in pools
            if pool.http2
            for holder in pool.holders(socket_bytes)
        ]

    def lost_hosts(self) -> list[str]:
        """Return the tunneled hosts that have gone silent, or have not reconnected in time."""
        # A host's newest pool is last, and shows how the host connects now.
        return [
            host_id
            for host_id, pools in self._by_host.items()
            if pools[-1].tunneled and all(pool.is_lost() for pool in pools)
        ]

    def update_host(self, host_id: str, current: HostEntry | None, abort: bool) -> None:
        """Apply a change to a host. `current` is None if the host gets no more requests.

        Pools that no longer match the host are retired. With `abort`, their requests in progress
        are aborted too.
        """
        for pool in list(self._by_host.get(host_id, ())):
            # The cached routing table entries describe the host as it was.
            for entry in pool.entries:
                self._by_entry.pop(entry, None)
            pool.entries.clear()
            if current is not None and pool.serves(current):
                pool.weight = current.weight
                pool.revive()
                self._by_entry[current] = pool
                pool.entries.append(current)
            else:
                pool.retire(abort)

    def restrict(self, host_id: str, may_serve: Callable[[str], bool]) -> None:
        """Abort a host's requests for apps that `may_serve` does not allow."""
        for pool in list(self._by_host.get(host_id, ())):
            pool.restrict(may_serve)

    def forget_if_unused(self, pool: ExchangePool) -> None:
        assert isinstance(pool, HostPool)
        if pool.retired and not pool.in_use:
            # Entries may have been cached since it was retired, for example if a tunnel opened.
            for entry in pool.entries:
                self._by_entry.pop(entry, None)
            host_pools = self._by_host.get(pool.host_id, [])
            if pool in host_pools:
                host_pools.remove(pool)
                pool.forgotten()
            if not host_pools:
                self._by_host.pop(pool.host_id, None)

    def move_reads(self, host_id: str) -> None:
        """Retry elsewhere the reads that are waiting at a host whose app is frozen.

        The host's pools must have been retired. This repeats until the host recovers or no request
        is waiting, because the retry budget may not cover all reads at once, and another host may
        appear later.
        """
        if host_id not in self._moving:
            self._moving.add(host_id)
            self._move_reads(host_id)

    def _move_reads(self, host_id: str) -> None:
        """Retry the requests that wait in the host's retired pools, and repeat while any remain."""
        remaining = False
        for pool in list(self._by_host.get(host_id, ())):
            if pool.retired and self.retry_elsewhere(pool.streams(pool.endpoints[0])):
                remaining = True
        if remaining:
            self.loop.call_later(_MOVE_RETRY_SECONDS, self._move_reads, host_id)
        else:
            self._moving.discard(host_id)

    async def close(self) -> None:
        """Close all connections, and cancel all attempts."""
        await super().close()
        for host_id in list(self._by_host):
            self.update_host(host_id, None, abort=True)

    async def prove(self, host_id: str, address: str, key: PublicKey) -> Verdict:
        """Verify a host: open a connection, and check that it stays open."""
        try:
            connection = await self.dialer.dial(host_id, address, key)
        except ConnectFailed as failed:
            return failed.verdict
        adopted = False
        try:
            # A host without keep-alive closes right after the handshake, so give it time to do so.
            await asyncio.sleep(_KEEPALIVE_CHECK_SECONDS)
            if not is_still_open(connection):
                return Verdict(Proof.NO_KEEPALIVE, NO_KEEPALIVE)
            for pool in self._by_host.get(host_id, ()):
                # Keep the verified connection, so that the next request need not open one.
                if pool.address == address and pool.key == key and pool.adopt_if_room(connection):
                    adopted = True
                    break
            return Verdict(Proof.OK)
        finally:
            if not adopted:
                connection.close()
