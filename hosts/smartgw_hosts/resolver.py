"""Resolves hostnames with the system resolver and caches the addresses.

During a DNS outage, the last good addresses stay in use (RFC 8767). Lookups run in threads. Each
owner (the host or cluster that supplied the name) may run two lookups at a time, and owners with
slow lookups are limited to half of the threads.
"""

import asyncio
import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final

from smartgw_hosts.http.tls_client import TlsClient
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.listen_queue import connect_when_there_is_room
from smartgw_hosts.race import race
from smartgw_hosts.segments import adopt_socket, connect_socket

MAX_LOOKUP_THREADS: Final = 32
"""Maximum concurrent lookups. Each blocks a thread, for tens of seconds if DNS is unreachable."""
MAX_LOOKUPS_PER_OWNER: Final = 2
MAX_NAMES_PER_OWNER: Final = 4
"""Maximum cached names per owner, and also the maximum queued or running lookups."""
MAX_ADDRESSES_PER_NAME: Final = 16
"""Maximum cached addresses per name."""
MAX_OWNERS: Final = 50_000
FRESH_SECONDS: Final = 10.0
"""How long a result is used before the name is looked up again."""
RETRY_SECONDS: Final = 1.0
"""The shorter cache lifetime for a name whose addresses have failed."""
REFRESH_SECONDS: Final = 0.2
"""How long a caller waits for a refresh before falling back to the stale result."""
SLOW_SECONDS: Final = 1.0
"""An owner is considered slow when its recent lookups average longer than this."""
STACK_BYTES: Final = 512 << 10

type Lookup = Callable[[str], tuple[str, ...]]
"""A blocking function that returns a name's IP addresses or raises OSError."""


def system_lookup(name: str) -> tuple[str, ...]:
    """Return the addresses from the system's resolver, which uses /etc/hosts and the DNS."""
    if name.lower().rstrip(".").endswith(".localhost"):
        # RFC 6761 6.3: these names mean loopback, but not every system resolver knows that.
        return ("127.0.0.1",)
    try:
        results = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, "not a valid DNS name") from None
    return tuple(dict.fromkeys(str(entry[4][0]) for entry in results))[:MAX_ADDRESSES_PER_NAME]


def app_lookup(name: str) -> tuple[str, ...]:
    """Like `system_lookup`, but `localhost` has both loopback addresses, as it does in browsers.

    Some development servers listen only on ::1, which /etc/hosts does not always list.
    """
    if name != "localhost":
        return system_lookup(name)
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        # Without IPv6, the error for ::1 would hide that the app refuses connections.
        return ("127.0.0.1",)
    return ("127.0.0.1", "::1")


@dataclass(slots=True)
class _Name:
    """The cached addresses of a name. `proven` is the one that was verified last."""

    answer: tuple[str, ...]
    resolved_at: float
    proven: str = ""
    failed: list[str] = field(default_factory=list)
    """The addresses whose last attempt failed, with the latest failure last."""

    def fresh(self, now: float, lifetime: float) -> bool:
        """Return whether the addresses can be used without another lookup."""
        return now < self.resolved_at + (RETRY_SECONDS if self.failed else lifetime)

    def addresses(self, *, proven: bool) -> tuple[str, ...]:
        """Return the addresses, with the most recently failed address last."""
        include_proven = proven and self.proven and self.proven not in self.answer
        candidates = (*self.answer, self.proven) if include_proven else self.answer
        if not self.failed:
            return candidates
        working = [ip for ip in candidates if ip not in self.failed]
        return (*working, *(ip for ip in self.failed if ip in candidates))

    def forget_failure(self, ip: str) -> None:
        if ip in self.failed:
            self.failed.remove(ip)


@dataclass(slots=True, eq=False)
class _Owner:
    names: dict[str, _Name] = field(default_factory=dict)
    lookups: dict[str, _Pending] = field(default_factory=dict)
    running: int = 0
    mean_seconds: float = 0.0


@dataclass(slots=True, eq=False)
class _Pending:
    """A running or queued lookup. `done` is set when it completes."""

    owner: _Owner
    name: str
    slow: bool
    done: asyncio.Future[None]
    running: bool = False
    error: OSError | None = None


class CachingResolver:
    """A resolver for one event loop. `threads` limits concurrent lookups, at least 2.

    An owner is a host or a cluster that chooses names. Without an owner, each name counts
    separately. `names_per_owner` limits an owner's cached names, and its pending lookups.
    `lifetime` is the number of seconds after which a name is looked up again.
    """

    def __init__(
        self,
        threads: int = MAX_LOOKUP_THREADS,
        lookup: Lookup = system_lookup,
        *,
        names_per_owner: int = MAX_NAMES_PER_OWNER,
        lifetime: float = FRESH_SECONDS,
    ) -> None:
        self._lifetime = lifetime
        self._threads = threads
        self._names_per_owner = names_per_owner
        self._lookup = lookup
        self._owners: dict[str, _Owner] = {}
        self._running = {False: 0, True: 0}  # keyed by whether the lookups are slow
        self._waiting: dict[bool, dict[_Pending, None]] = {False: {}, True: {}}

    async def resolve(self, name: str, owner: str = "", *, proven: bool = False) -> tuple[str, ...]:
        """Return the IP addresses of a name in the order in which to try them.

        This may wait for a lookup, so use a timeout. `proven`: the peer proves its key on each
        connection, so the last verified address may be used without a lookup.

        Raises:
            OSError: the name has no address, or it cannot be resolved and was never known.
        """
        if is_address(name):
            return (name,)
        owner_state = self._owner(owner or name)
        entry = owner_state.names.get(name)
        if entry is None:
            lookup = owner_state.lookups.get(name) or self._look_up(owner_state, name)
            await asyncio.wait({lookup.done})
            entry = owner_state.names.get(name)
            if entry is None:
                raise lookup.error or socket.gaierror(socket.EAI_NONAME, "it has no address")
        elif name not in owner_state.lookups and not entry.fresh(time.monotonic(), self._lifetime):
            # Only the caller that starts the refresh waits, so a DNS outage does not delay the
            # others.
            await asyncio.wait({self._look_up(owner_state, name).done}, timeout=REFRESH_SECONDS)
        return entry.addresses(proven=proven)

    async def connect[P: asyncio.Protocol](
        self,
        factory: Callable[[], P],
        name: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        server_name: str = "",
        *,
        usual_seconds: float | None = None,
    ) -> tuple[asyncio.Transport, P]:
        """Connect to the first of a name's addresses that works. Raises OSError.

        If the server's listen queue may be full, `usual_seconds` is how long connecting takes
        when it is not.
        """
        untried = list(await self.resolve(name))
        failure: OSError | None = None
        while untried:
            # Only the winner gets a protocol, because creating one may have side effects.
            attempted = list(untried)
            sock = None
            try:
                if len(untried) > 1:
                    ip, sock = await _first_to_accept(untried, port)
                    for slower in untried[: untried.index(ip)]:
                        self.reject(name, slower)
                    attempted = [ip]
                elif usual_seconds is not None:
                    sock = await connect_when_there_is_room(untried[0], port, usual_seconds)
                connection = await _open(
                    factory, (attempted[0], port), sock, tls, server_name or name
                )
            except BaseException as error:  # includes cancellation by the caller's timeout
                for ip in attempted:
                    self.reject(name, ip)
                    untried.remove(ip)
                if not isinstance(error, OSError):
                    raise
                # A refusal at an unused address must not hide, for example, a bad certificate.
                if not isinstance(failure, ssl.SSLError | ConnectionResetError):
                    failure = error
            else:
                self.accept(name, attempted[0])
                return connection
        assert failure is not None, "a name has at least one address"
        raise failure

    def accept(self, name: str, ip: str, owner: str = "", *, proven: bool = False) -> None:
        """Record a successful connection to an address. `proven`: the peer proved its key."""
        entry = self._cached(name, owner)
        if entry is not None:
            entry.forget_failure(ip)
            if proven:
                entry.proven = ip

    def reject(self, name: str, ip: str, owner: str = "") -> None:
        """Record a failure at an address, so that the name is resolved again."""
        entry = self._cached(name, owner)
        if entry is not None:
            entry.forget_failure(ip)
            entry.failed.append(ip)
            if entry.proven == ip:
                entry.proven = ""

    def cached_addresses(self, name: str, owner: str = "") -> tuple[str, ...]:
        """Return the cached addresses, the verified one first."""
        cached_addresses = self._cached(name, owner)
        if cached_addresses is None:
            return ()
        return tuple(
            sorted(
                cached_addresses.addresses(proven=True),
                key=lambda ip: ip != cached_addresses.proven,
            )
        )

    def learn(self, name: str, addresses: Iterable[str], owner: str = "") -> None:
        """Import addresses from another process's cache, unless the name is already cached."""
        results = tuple(addresses)
        if results and self._cached(name, owner) is None:
            owner_state = self._owner(owner or name)
            self._remember(owner_state, name, results, float("-inf"))
            owner_state.names[name].proven = results[0]

    # ---- cache ----

    def _owner(self, key: str) -> _Owner:
        """Return an owner. If there are too many, the least recently used one is removed."""
        owner = self._owners.pop(key, None) or _Owner()
        self._owners[key] = owner
        if len(self._owners) > MAX_OWNERS:
            del self._owners[next(iter(self._owners))]
        return owner

    def _cached(self, name: str, owner: str) -> _Name | None:
        owner_state = self._owners.get(owner or name)
        return None if owner_state is None else owner_state.names.get(name)

    def _remember(self, owner: _Owner, name: str, answer: tuple[str, ...], now: float) -> None:
        entry = owner.names.pop(name, None) or _Name(answer, now)
        if set(answer) != set(entry.answer):
            entry.failed.clear()
        entry.answer = answer
        entry.resolved_at = now
        owner.names[name] = entry
        if len(owner.names) > self._names_per_owner:
            del owner.names[next(iter(owner.names))]

    # ---- lookups ----

    def _look_up(self, owner: _Owner, name: str) -> _Pending:
        if len(owner.lookups) >= self._names_per_owner:
            # The owner has since moved on to other names, so drop its oldest queued lookup.
            self._cancel(next(pending for pending in owner.lookups.values() if not pending.running))
        slow = bool(owner.lookups) or owner.mean_seconds >= SLOW_SECONDS
        done = asyncio.get_running_loop().create_future()
        lookup = owner.lookups[name] = _Pending(owner, name, slow, done)
        self._waiting[slow][lookup] = None
        self._start_queued()
        return lookup

    def _cancel(self, lookup: _Pending) -> None:
        del self._waiting[lookup.slow][lookup]
        self._complete(lookup, (), socket.gaierror(socket.EAI_AGAIN, "too many names at once"))

    def _start_queued(self) -> None:
        for slow, limit in ((False, self._threads), (True, self._threads // 2)):
            while self._running[slow] < limit and sum(self._running.values()) < self._threads:
                # This skips fewer than `names_per_owner` lookups of each busy owner.
                eligible = (
                    x for x in self._waiting[slow] if x.owner.running < MAX_LOOKUPS_PER_OWNER
                )
                lookup = next(eligible, None)
                if lookup is None:
                    break
                del self._waiting[slow][lookup]
                self._start(lookup)

    def _start(self, lookup: _Pending) -> None:
        lookup.running = True
        lookup.owner.running += 1
        self._running[lookup.slow] += 1
        loop = asyncio.get_running_loop()

        def run() -> None:
            results: tuple[str, ...] = ()
            error, started_at = None, time.monotonic()
            try:
                results = self._lookup(lookup.name)
            except Exception as failure:  # always complete the lookup, or its waiters would hang
                error = failure if isinstance(failure, OSError) else OSError(str(failure))
            seconds = time.monotonic() - started_at
            with contextlib.suppress(RuntimeError):  # the event loop may have closed
                loop.call_soon_threadsafe(self._on_lookup_done, lookup, seconds, results, error)

        # Use a daemon thread per lookup instead of a pool, so that process exit does not wait.
        thread = threading.Thread(target=run, name="lookup", daemon=True)
        previous_size = threading.stack_size(STACK_BYTES)
        try:
            thread.start()
        except RuntimeError as error:
            loop.call_soon(self._on_lookup_done, lookup, 0.0, (), OSError(str(error)))
        finally:
            threading.stack_size(previous_size)

    def _on_lookup_done(
        self, lookup: _Pending, seconds: float, results: tuple[str, ...], error: OSError | None
    ) -> None:
        owner = lookup.owner
        owner.running -= 1
        owner.mean_seconds = (owner.mean_seconds + seconds) / 2
        self._running[lookup.slow] -= 1
        self._complete(lookup, results, error)
        self._start_queued()

    def _complete(self, lookup: _Pending, results: tuple[str, ...], error: OSError | None) -> None:
        owner, name = lookup.owner, lookup.name
        del owner.lookups[name]
        if results:
            self._remember(owner, name, results, time.monotonic())
        elif name in owner.names:
            owner.names[name].resolved_at = time.monotonic()
        lookup.error = error
        lookup.done.set_result(None)


async def _first_to_accept(ips: list[str], port: int) -> tuple[str, socket.socket]:
    """Return an address with a connected socket. A silent address delays the next only briefly.

    Raises:
        OSError: Every address has failed. This is the error of the last.
    """

    async def connect(ip: str) -> tuple[str, socket.socket]:
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        # asyncio sets TCP_NODELAY only if the protocol is given.
        sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        return ip, await connect_socket(sock, ip, port)

    errors: dict[str, OSError] = {}
    try:
        return await race(ips, connect, lambda loser: loser[1].close(), errors)
    except OSError:
        raise errors[ips[-1]] from None


async def _open[P: asyncio.Protocol](
    factory: Callable[[], P],
    address: tuple[str, int],
    sock: socket.socket | None,
    tls: ssl.SSLContext | None,
    server_name: str,
) -> tuple[asyncio.Transport, P]:
    """Start a protocol on `sock` if it is already connected, or else on a new connection."""
    loop = asyncio.get_running_loop()
    if tls is None:
        if sock is None:
            return await loop.create_connection(factory, *address)
        return await adopt_socket(factory, sock)
    protocol = factory()
    client = TlsClient(loop, FlushQueue(loop), tls, server_name, protocol)
    if sock is None:
        return await client.connect(*address), protocol
    await adopt_socket(lambda: client, sock)
    return await client.established(), protocol


def is_address(name: str) -> bool:
    """Return whether this is an IP address."""
    try:
        ip_address(name)
    except ValueError:
        return False
    return True
