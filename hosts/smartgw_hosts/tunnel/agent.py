"""Opens tunnels to all gateways, and stores their URLs for a restart."""

import asyncio
import logging
import random
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final, Required, Self, TypedDict, Unpack

from smartgw_hosts.boot import last_boot, next_boot
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.machine import LocalMachine
from smartgw_hosts.protocol.addresses import Address, parse_address
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.protocol.ids import check_app_ids, check_id
from smartgw_hosts.protocol.messages import (
    APP_UNREACHABLE,
    COUNTER_RANGE,
    Description,
    Message,
    MessageKind,
)
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.resolver import is_address
from smartgw_hosts.sidecar.drain import LONG_DRAIN_SECONDS, Drain
from smartgw_hosts.sidecar.model_servers import pool_for
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.uploads import UploadBudget
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.signals import LeaveOnSignal
from smartgw_hosts.system import state_directory, use_bbr_if_distant
from smartgw_hosts.tasks import SHUTDOWN_TIMEOUT, Tasks, wait_at_most
from smartgw_hosts.text import read_text
from smartgw_hosts.tunnel.connection import Containers, TunnelConnection
from smartgw_hosts.tunnel.dial import GatewayConnection, GatewayDialer, TunnelRefused
from smartgw_hosts.tunnel.handshake import Greeting, HandshakeReason, encode_handshake
from smartgw_hosts.tunnel.http2_app import Http2AppPool
from smartgw_hosts.tunnel.known_gateways import KnownGateways
from smartgw_hosts.tunnel.pins import PinnedKeys
from smartgw_hosts.tunnel.replicas import MAX_MISSED_DIALS, TunnelPlan
from smartgw_hosts.tunnel.windows import WindowBudget
from smartgw_hosts.version import own_release, python_changed
from smartgw_hosts.write_guard import WriteGuard

_log = logging.getLogger(__name__)


DIAL_TIMEOUT: Final = 10.0
"""Timeout for connecting and completing the tunnel handshake."""
FIRST_CHECK_TIMEOUT: Final = 0.5
"""How long startup waits for the first check of the app."""
STANDBY_INTERVAL: Final = 1.0
"""Seconds between the check-ins of a process that waits for another one to disconnect."""
STANDBY_TIMEOUT: Final = 3.0
LOG_INTERVAL_SECONDS: Final = 30.0
BRIEF_OUTAGE_SECONDS: Final = 10.0
"""Seconds after a tunnel ends in which dials fail quietly, as while a gateway restarts."""
PYTHON_CHECK_SECONDS: Final = 5.0
MAX_TUNNELS_PER_REPLICA: Final = 4
EXTRA_TUNNEL_SECONDS: Final = 60.0
"""How long idle extra tunnels stay open after a backlog, because a transfer cannot move to one."""
_HOST_IN_USE: Final = (HandshakeReason.DUPLICATE_HOST, HandshakeReason.SUPERSEDED_BOOT)


class Superseded(Exception):
    """A newer process of this host has taken over on the same machine."""


@dataclass(slots=True)
class _DialResult:
    """What the connections of one dial have achieved.

    Attributes:
        reached: the replicas that answered.
        url: the URL at which a gateway answered.
        useful: whether a tunnel was opened.
        failed: whether a connection failed or was refused.
        wait: the longest delay in seconds that a gateway requested.
        token_over: whether a gateway found the token used up or expired.
    """

    reached: set[str] = field(default_factory=set)
    url: Address | None = None
    useful: bool = False
    failed: bool = False
    wait: float = 0.0
    token_over: bool = False


class TunnelOptions(TypedDict, total=False):
    """How a host reaches its gateways. The first three options are required.

    Attributes:
        gateways: URLs at which gateways accept tunnels, such as `https://gw.example`.
        pin: the cluster's key, or several keys during a rotation. Without a pin, gateways must
            present a valid certificate.
        pin_file: where the host stores the keys that it learns in a key rotation. They take
            precedence over `pin`. The default is a file in `~/.local/state/smartgw`.
        tls: the TLS context that verifies certificates. The default uses the system's CAs.
        token: an enrollment token for the first start, or a platform token. A file is reread for
            each tunnel.
        cluster: the host's cluster id. The host does not join gateways in other clusters.
        on_serving: called once, when a gateway first accepts a tunnel while the app is up. The
            argument is the URL of the first app, or "" if the gateway does not know it.
        insecure: allow plaintext connections to other machines, for development.
        boot_file: stores the last boot number, so that it increases even if the clock steps back.
        gateways_file: stores learned gateway URLs, which are needed to restart while NATS is down.
        guard: rejects writes for apps owned by other clusters. Without it, only the writes of
            pinned and moved apps are checked.
        shutdown_timeout: seconds that requests in progress have to finish when the host stops.
            Answers get longer while other hosts serve the app.
        outlast: when a newer process on this machine takes over, wait until that process has
            stopped, instead of raising `Superseded`.
    """

    gateways: Required[Sequence[str]]
    host_id: Required[str]
    identity: Required[Identity]
    pin: PublicKey | Iterable[PublicKey] | None
    pin_file: Path | None
    tls: ssl.SSLContext | None
    token: str | Path | None
    cluster: str | None
    on_serving: Callable[[str], None] | None
    insecure: bool
    boot_file: Path | None
    gateways_file: Path | None
    guard: WriteGuard | None
    shutdown_timeout: float
    outlast: bool


class TunnelClient(ABC):
    """Keeps tunnels open for the duration of an `async with` block.

    Subclasses decide where requests go, by setting either `pool` or `containers`.

    Args:
        description: what the handshake says about the host. Its address is ignored.
    """

    def __init__(self, description: Description, options: TunnelOptions) -> None:
        self.drain = Drain(options.get("shutdown_timeout", SHUTDOWN_TIMEOUT), self._has_substitute)
        self.pool: AppPool | Http2AppPool | None = None
        self.containers: Containers | None = None
        self.guard = options.get("guard")
        self._notified_guard = self.guard
        self.windows = WindowBudget()
        self.uploads = UploadBudget()
        self._gateways = [parse_address(url) for url in options["gateways"]]
        self.attempted_url = ""
        """The URL that answered the last `attempt`."""
        self._host_id = check_id("host id", options["host_id"])
        self._identity = options["identity"]
        self._token = options.get("token")
        self._cluster = options.get("cluster")
        self._on_serving = options.get("on_serving")
        self._app_refusal = ""
        self._boot_file = options.get("boot_file")
        self._machine = LocalMachine(self._boot_file)
        self._outlast = options.get("outlast", False)
        self._standby = False
        self._boot = self._sequence = self._version = self._dial_count = 0
        self._description = replace(description, release=own_release())
        pin = options.get("pin")
        self._pins = PinnedKeys(
            configured=(pin,) if isinstance(pin, PublicKey) else pin or (),
            path=options.get("pin_file") or state_directory() / f"{description.key.key_id}.pins",
        )
        self._proven_keys: dict[TunnelConnection, PublicKey] = {}
        self._listed_keys: dict[TunnelConnection, tuple[PublicKey, ...]] = {}
        # Fail early if gateways would reject the message.
        self._handshake_message(self._gateways[0], Greeting("any", "any", ""))
        insecure = options.get("insecure", False)
        self._dialer = GatewayDialer(self._pins, options.get("tls"), insecure=insecure)
        self._allows_plaintext = insecure or any(url.scheme == "http" for url in self._gateways)
        self._known = KnownGateways(
            options.get("gateways_file"), [str(url) for url in self._gateways]
        )
        self._plan = TunnelPlan(self._known.urls)
        self._configured_dial_count = 0
        self._alternates: dict[str, list[Address]] = {}
        self._working_urls: dict[str, str] = {}
        self._open: set[TunnelConnection] = set()
        self._opening: set[str] = set()
        self._extra_timers: dict[str, asyncio.TimerHandle] = {}
        self._listed_tunnels: set[TunnelConnection] = set()
        self._wake = asyncio.Event()
        self._tasks = Tasks()
        self._stopping = False
        self._superseded = asyncio.Event()
        self._was_accepted = False
        self._token_over = asyncio.Event()
        self._unreached: frozenset[str] = frozenset()
        self._quiet_until = 0.0
        self._is_cut_off = False
        self._warn = RateLimitedLogger(LOG_INTERVAL_SECONDS, _log)

    @property
    def tunnels(self) -> int:
        """The number of open tunnels."""
        return len(self._open)

    async def wait(self) -> None:
        """Block until a newer process of this host takes over, then raise Superseded."""
        await self._superseded.wait()
        raise Superseded(f"a newer process of host {self._host_id} has taken over its tunnels")

    async def wait_for_unusable_token(self) -> None:
        """Return once the host has failed to join because its token is used up or has expired."""
        await self._token_over.wait()

    def _replace_tunnels(self) -> None:
        """Reopen all tunnels, because the host description is sent only in the handshake."""
        self._version += 1
        self._plan.connected.clear()
        self._plan.backed_up.clear()
        self._wake.set()

    async def _watch_python(self) -> None:
        while True:
            await asyncio.sleep(PYTHON_CHECK_SECONDS)
            if python_changed() != self._description.python_changed:
                self._description = replace(self._description, python_changed=python_changed())
                self._replace_tunnels()

    async def attempt(self, gateway: int | None = None) -> None:
        """Open and close a tunnel to test whether a gateway accepts this host.

        The test receives no requests. If the host is already running, that process keeps its
        tunnels and the test is rejected. `gateway` is an index into the configured
        URLs, or None for the first that answers. Raises OSError or TunnelRefused.
        """
        self._flush_queue = FlushQueue(asyncio.get_running_loop())
        self._boot = max(1, last_boot(self._boot_file) - 1)
        self._description = replace(
            self._description,
            ready=False,
            machine=self._machine.id,
            machine_since=COUNTER_RANGE[-1],
        )
        self._stopping = True
        urls = self._gateways if gateway is None else [self._gateways[gateway]]
        async with asyncio.timeout(DIAL_TIMEOUT):
            connection = await self._dialer.connect(urls, 0, {})
            self.attempted_url = str(connection.url)
            await self._open_tunnel(connection, _DialResult())
        await self._drain_tunnels()

    def _begin_boot(self) -> None:
        self._boot = next_boot(self._boot_file)
        self._description = self._machine.describe(self._description, self._boot)
        if self._machine.is_new:
            self._stand_by()

    async def __aenter__(self) -> Self:
        self._begin_boot()
        self._flush_queue = FlushQueue(asyncio.get_running_loop())
        if self.guard is not None:
            self.guard.start()
        try:
            await self._start()
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        self._tasks.supervise(self._maintain_tunnels, name="tunnels")
        self._tasks.supervise(self._watch_python, name="Python check")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._shut_down()

    async def leave(self) -> None:
        """Leave the rotation for good, and let the requests in progress finish."""
        self._stopping = True
        await self._tasks.stop()
        await self._drain_tunnels()

    def hand_over(self) -> None:
        """Let requests finish however long they take, because a newer process serves new ones."""
        self.drain.is_replaced = True

    async def _shut_down(self) -> None:
        await self.leave()
        for timer in self._extra_timers.values():
            timer.cancel()
        if self.guard is not None:
            await self.guard.stop()
        await self._close()
        await asyncio.sleep(0)  # the transports' last callbacks

    @abstractmethod
    async def _start(self) -> None:
        """Prepare to serve requests. No tunnel is opened before this returns."""

    @abstractmethod
    async def _close(self) -> None:
        """Release everything, after the last tunnel has closed."""

    async def _drain_tunnels(self) -> None:
        """Drain all tunnels and wait for requests in progress to finish."""
        for tunnel in self._open:
            tunnel.leave()
        if not self.drain.is_replaced and (self._superseded.is_set() or self._standby):
            # No command waits for this process, so its subscriptions may stay too.
            self.drain.timeout = max(self.drain.timeout, LONG_DRAIN_SECONDS)
        await self.drain.run(
            lambda: [request for tunnel in self._open for request in tunnel.requests()],
            lambda: bool(self._open),
            self._wake,
            time.monotonic(),
        )
        for tunnel in self._open:
            tunnel.abort()

    async def _has_substitute(self) -> bool | None:
        """Return whether a gateway has other hosts for this one's requests, or None if unknown."""

        async def ask(url: Address) -> bool | None:
            try:
                return parse_object(await self._check_in(url)).get("has_substitute") is True
            except (OSError, TunnelRefused, ValueError) as error:
                has_successor = isinstance(error, TunnelRefused) and error.reason in _HOST_IN_USE
                return has_successor or None

        urls = {*map(parse_address, self._known.urls), *self._gateways}
        answers = set(await asyncio.gather(*map(ask, urls))) - {None}
        return any(answers) if answers else None

    async def _check_in(self, url: Address) -> bytes:
        """Check in without claiming the host's ID. Raises OSError, TunnelRefused or ValueError."""
        self._check_scheme([url])
        async with asyncio.timeout(STANDBY_TIMEOUT):
            connection = await self._dialer.connect([url], random.getrandbits(16), {})
            try:
                greeting = await connection.greet(url)
                message = self._handshake_message(url, greeting, standby=True)
                body, _nonce = await connection.check_in(url, message)
            finally:
                connection.abort()
        return body

    # ---- standby ----

    def _stand_by(self) -> None:
        """Take no new requests from any gateway, because another process may be this host.

        A gateway that the other process cannot reach would accept this one, so it is up to the
        host to make the gateways agree.
        """
        self._standby = True
        self._replace_tunnels()
        for tunnel in self._open:
            tunnel.leave()

    async def _wait_until_vacant(self) -> None:
        """Return once a gateway would accept this process, and none has another one."""
        urls = {parse_address(url) for url in self._known.urls} or set(self._gateways)
        while True:
            answers = await asyncio.gather(*map(self._is_vacant, urls))
            if True in answers and False not in answers:
                return
            if False not in answers:
                urls.update(self._gateways)
            await asyncio.sleep(STANDBY_INTERVAL)

    async def _is_vacant(self, url: Address) -> bool | None:
        """Return whether a gateway has no other process of this host, or None if it cannot say."""
        try:
            await self._check_in(url)
        except (OSError, TunnelRefused, ValueError) as error:
            if isinstance(error, TunnelRefused) and error.reason in _HOST_IN_USE:
                text = f"{error}; this process waits until that one stops"
                self._warn(
                    logging.WARNING, "standby", f"{text}; {error.fix}" if error.fix else text
                )
                return False
            if isinstance(error, TunnelRefused) and error.fix:
                return True  # dialing reports this error, and acts on it
            text = f"cannot check in at {url}: {str(error) or 'timed out'}"
            self._warn(logging.WARNING, text, text)
            return None
        return True

    # ---- dialing ----

    async def _maintain_tunnels(self) -> None:
        """Dial whenever a replica needs a tunnel."""
        while not self._superseded.is_set():
            if self._machine.detect_move():
                for tunnel in self._open:
                    tunnel.abort()
                self._begin_boot()
            if self._standby:
                await self._wait_until_vacant()
                self._standby = False
            self._wake.clear()
            for target in self._plan.start(time.monotonic()):
                self._tasks.supervise(partial(self._dial, target), name="tunnel dial")
            # After a restart, the host needs the addresses that it can reach.
            self._working_urls = {
                url: self._working_urls.get(url, url) for url in self._plan.known_urls()
            }
            self._known.save(set(self._working_urls.values()))
            await wait_at_most(self._wake, self._plan.pause(time.monotonic()))

    async def _dial(self, target: str | None) -> None:
        """Dial a replica's URL, or a configured URL if `target` is None."""
        self._dial_count += 1
        if target is None:
            # Counted separately, so that dials to other URLs cannot cause a configured URL to be
            # skipped.
            attempt, number = divmod(self._configured_dial_count, len(self._gateways))
            urls = self._gateways[number:] + self._gateways[:number]
        else:
            attempt = self._dial_count
            urls = [parse_address(target), *self._alternates.get(target, ())]
        result = _DialResult()
        async with asyncio.TaskGroup() as group:
            # Each address of a name may be a different gateway, so spread the connections.
            for offset in range(self._plan.connections(target)):
                group.create_task(self._try_tunnel(urls, attempt + offset, result))
        # Another of this host's own handshakes may have used up the token.
        if result.token_over and not (self._was_accepted or self._opening):
            self._token_over.set()
        if target is not None and result.url is not None:
            if result.url == urls[0] or is_address(result.url.host):
                self._working_urls[target] = str(result.url)
            elif not result.useful:
                # All gateways share the name. Back off, because the wanted one may be down.
                result.failed = True
                text = f"no tunnel to {target}: no answer, and {result.url} led to another gateway"
                self._warn_if_outage_lasts(text, text)
        if target is None and result.reached:
            self._plan.record_reached(result.reached)
            self._warn_unreached()
        if result.useful or not result.failed:
            self._plan.dialed(target, time.monotonic(), random.random(), useful=result.useful)
            self._warn_if_search_failing()
        else:
            self._plan.failed(target, time.monotonic(), random.random(), result.wait)
        if target is None and not result.useful:
            self._configured_dial_count += 1  # keep using a URL for as long as it yields tunnels
        self._wake.set()

    async def _try_tunnel(self, urls: list[Address], attempt: int, result: _DialResult) -> None:
        """Run one connection of a dial to the first URL that answers, and log its failure."""
        url = urls[0]
        errors: dict[Address, OSError] = {}
        try:
            self._check_scheme(urls)
            async with asyncio.timeout(DIAL_TIMEOUT):
                connection = await self._dialer.connect(urls, attempt, errors)
                errors.clear()
                url = result.url = connection.url
                await self._open_tunnel(connection, result)
        except (OSError, TunnelRefused, ValueError) as error:  # a token file may not be valid text
            result.failed = True
            text = str(errors.pop(url, error)) or f"no answer within {DIAL_TIMEOUT:g} s"
            if isinstance(error, TunnelRefused):
                result.wait = max(result.wait, error.wait)
                result.token_over |= error.reason == HandshakeReason.TOKEN_OVER
                if error.reason == HandshakeReason.SUPERSEDED_BOOT and not self._outlast:
                    self._superseded.set()
                elif error.reason in _HOST_IN_USE:
                    self._stand_by()
                    return
                if error.fix:
                    text += f"; {error.fix}"
            if self._was_accepted:
                self._warn_if_cut_off()
            failures = [f"{url}: {text}"]
            failures += [f"{other}: {errors[other]}" for other in urls if other in errors]
            # The URLs take turns to go first, which does not make the failure a new one.
            kind, text = " ".join(sorted(failures)), f"no tunnel to {'; '.join(failures)}"
            if isinstance(error, TunnelRefused) and error.fix:
                self._warn(logging.WARNING, kind, text)
            else:
                self._warn_if_outage_lasts(kind, text)

    def _warn_if_outage_lasts(self, kind: str, text: str) -> None:
        if time.monotonic() >= self._quiet_until:
            self._warn(logging.WARNING, kind, text)

    def _check_scheme(self, urls: list[Address]) -> None:
        # Any local user could listen on a learned loopback URL, and without TLS the server
        # cannot be authenticated.
        if any(each.scheme == "http" for each in urls) and not self._allows_plaintext:
            raise OSError(
                "this host was configured with TLS, so it does not dial a gateway without "
                "TLS; set tunnels.url of that gateway to an https:// URL"
            )

    async def _open_tunnel(self, connection: GatewayConnection, result: _DialResult) -> None:
        """Open a tunnel, unless the replica needs none. Raises OSError or TunnelRefused."""
        url = connection.url
        tunnel = None
        try:
            greeting = await connection.greet(url)
            if self._cluster not in (None, greeting.cluster):
                detail = f"this gateway is in cluster {greeting.cluster}, not {self._cluster}"
                raise TunnelRefused(403, HandshakeReason.WRONG_CLUSTER, detail, 0.0)
            result.reached.add(greeting.replica)
            is_needed = self._plan.needs_tunnel(greeting.replica)
            if self._standby or not is_needed or greeting.replica in self._opening:
                return
            version = self._version
            message = self._handshake_message(url, greeting)
            self._opening.add(greeting.replica)
            try:
                transport, data = await connection.upgrade(url, message)
            finally:
                self._opening.remove(greeting.replica)
            if connection.key is not None:
                self._pins.verify(connection.key)  # it may have been retired during the handshake
            use_bbr_if_distant(transport.get_extra_info("socket"))
            loop = asyncio.get_running_loop()
            tunnel = TunnelConnection(self, greeting.replica, version, self._flush_queue, loop)
            if connection.key is not None:
                self._proven_keys[tunnel] = connection.key
            self._add(tunnel)
            tunnel.begin(transport, data)
            if self._standby:  # another gateway has rejected this process in the meantime
                tunnel.leave()
                return
            if not self._stopping:
                self._machine.confirm()
            ready = self._description.ready and version == self._version
            if connection.app_refusal not in ("", self._app_refusal):
                _log.warning("%s", connection.app_refusal)
            self._app_refusal = connection.app_refusal
            is_served = connection.app_url or not connection.app_refusal
            if ready and is_served and (on_serving := self._on_serving) is not None:
                self._on_serving = None
                on_serving(connection.app_url)
            self._was_accepted = True
            result.useful = True
        finally:
            if tunnel is None:
                connection.transport.abort()

    def _handshake_message(
        self, url: Address, greeting: Greeting, *, standby: bool = False
    ) -> bytes:
        """Return the signed handshake message for this URL."""
        self._sequence += 1
        message = Message(
            kind=MessageKind.ANNOUNCE,
            host_id=self._host_id,
            boot=self._boot or 1,
            sequence=self._sequence,
            time_ms=max(0, time.time_ns() // 1_000_000),
            description=replace(self._description, address=str(url)),
        )
        token = self._token
        if isinstance(token, Path):
            token = read_text(token).strip()
        return encode_handshake(
            message, greeting, self._identity, token, self._pins.stored, standby=standby
        )

    def _warn_if_search_failing(self) -> None:
        if self._plan.search_failing:
            text = (
                f"tunnels reach only {self._plan.reached} of {self._plan.expected} gateway "
                "processes, and the search for the others continues. Check that every gateway is "
                "running and connected to NATS"
            )
            self._warn(logging.WARNING, "search", text)

    def _warn_unreached(self) -> None:
        if self._plan.unreached - self._unreached:
            replicas = ", ".join(sorted(self._plan.unreached))
            _log.warning(
                (
                    "%d dials did not reach these gateways: %s. Check whether a load balancer "
                    "pins each source address to one gateway"
                ),
                MAX_MISSED_DIALS,
                replicas,
            )
        self._unreached = self._plan.unreached

    # ---- tunnels ----

    def _add(self, tunnel: TunnelConnection) -> None:
        """Register a new tunnel, and drain outdated tunnels to the same replica."""
        if self._is_cut_off or not self._open:
            _log.info("a gateway has accepted this host's tunnel")
        self._is_cut_off = False
        self._open.add(tunnel)
        if tunnel.version != self._version:
            return
        self._plan.connected.add(tunnel.replica)
        if len(self._tunnels_to(tunnel.replica)) >= MAX_TUNNELS_PER_REPLICA:
            self._plan.backed_up.discard(tunnel.replica)
        for other in self._open:
            if other.replica == tunnel.replica and other.version < tunnel.version:
                other.give_way()
                # The outdated tunnel may carry a stream for hours, but its gateway can no longer
                # send key updates over it.
                self._proven_keys.pop(other, None)
                self._listed_keys.pop(other, None)

    def _tunnels_to(self, replica: str) -> list[TunnelConnection]:
        """Return the up-to-date tunnels to a replica."""
        return [
            tunnel
            for tunnel in self._open
            if tunnel.replica == replica and tunnel.version == self._version
        ]

    def backed_up(self, tunnel: TunnelConnection) -> None:
        if tunnel.version != self._version or self._stopping:
            return
        self._close_extra_tunnels_later(tunnel.replica)
        if len(self._tunnels_to(tunnel.replica)) < MAX_TUNNELS_PER_REPLICA:
            self._plan.backed_up.add(tunnel.replica)
            self._wake.set()

    def _close_extra_tunnels_later(self, replica: str) -> None:
        if replica in self._extra_timers:
            self._extra_timers[replica].cancel()
        self._extra_timers[replica] = asyncio.get_running_loop().call_later(
            EXTRA_TUNNEL_SECONDS, self._close_extra_tunnels, replica
        )

    def _close_extra_tunnels(self, replica: str) -> None:
        """Close the idle tunnels to a replica, but never its last one."""
        del self._extra_timers[replica]
        self._plan.backed_up.discard(replica)
        tunnels = self._tunnels_to(replica)
        idle = [tunnel for tunnel in tunnels if tunnel.is_idle]
        for tunnel in idle[: len(tunnels) - 1]:
            self.draining(tunnel)
            tunnel.leave()
        if len(self._tunnels_to(replica)) > 1 or replica in self._opening:
            self._close_extra_tunnels_later(replica)

    def alternates_listed(self, alternates: Mapping[str, list[Address]]) -> None:
        # A gateway that is restarting is not listed, but must still be found.
        known = self._alternates.keys() & self._plan.known_urls()
        self._alternates = {url: self._alternates[url] for url in known} | dict(alternates)

    def on_replicas_listed(
        self, tunnel: TunnelConnection, replicas: Mapping[str, str | None], search: list[str] | None
    ) -> None:
        self._listed_tunnels.add(tunnel)
        if tunnel.replica not in replicas:
            # The gateway is stopping, so dials start to fail before its tunnel has closed.
            self._quiet_until = time.monotonic() + BRIEF_OUTAGE_SECONDS
        if search is not None and not self._plan.searching:
            _log.info("a gateway cannot list the other gateways right now; searching for them")
        self._plan.record_replicas(tunnel.replica, replicas, search)
        self._wake.set()

    def placements_listed(self, cluster: str, notice: str) -> None:
        """Pass a gateway's notice of placements to the write guard."""
        guard = self._notified_guard
        if guard is None:
            # This host was not asked to check the formula, so its other apps stay unflagged.
            guard = WriteGuard(cluster, lambda: self._description.apps, flag_unknown=False)
            self._notified_guard = guard
        guard.learn(notice)
        if guard.has_placements:
            # Until now, checking requests would have cost time without rejecting any.
            self.guard = guard

    def keys_listed(self, tunnel: TunnelConnection, keys: tuple[PublicKey, ...]) -> None:
        # Only a gateway that has proven a pinned key may change the pins.
        if keys and tunnel in self._proven_keys:
            self._listed_keys.pop(tunnel, None)  # the newest list goes last
            self._listed_keys[tunnel] = keys
            self._update_pins()

    def _update_pins(self) -> None:
        """Pin every key that a connected gateway advertises or uses.

        Gateways receive a new directory at different times, so a key is not retired just because
        one gateway's list omits it.
        """
        if self._listed_keys and not self._stopping:
            keys = frozenset(self._proven_keys.values()).union(*self._listed_keys.values())
            if self._pins.replace(keys):
                self._replace_tunnels()

    def _warn_if_cut_off(self, ended: TunnelConnection | None = None) -> None:
        """Log the start of an outage. Silent tunnels count as lost, although they stay open."""
        if ended is not None and ended.was_closed_on_purpose:
            return  # a newer process may have taken over, which the next dial will show
        is_leaving = self._stopping or self._standby or self._superseded.is_set()
        if not (is_leaving or self._is_cut_off) and all(each.is_silent for each in self._open):
            self._is_cut_off = True
            self._warn(logging.WARNING, "lost", "lost all tunnels to the gateways; reconnecting")

    def draining(self, tunnel: TunnelConnection) -> None:
        self._warn_if_cut_off(tunnel)
        if tunnel.version == self._version:
            tunnel.version = -1  # outdated, so that it does not count
            # Only a new backlog replaces an extra tunnel, so a failing one cannot cause a loop.
            self._plan.backed_up.discard(tunnel.replica)
            if self._tunnels_to(tunnel.replica):
                return
            served = tunnel in self._listed_tunnels
            if served:
                self._quiet_until = time.monotonic() + BRIEF_OUTAGE_SECONDS
            self._plan.ended(tunnel.replica, time.monotonic(), random.random(), served=served)
            self._wake.set()

    def lost(self, tunnel: TunnelConnection) -> None:
        proven = self._proven_keys.pop(tunnel, None)
        newest = next(reversed(self._listed_keys), None) is tunnel
        listed = self._listed_keys.pop(tunnel, ())
        # Recompute the pins, because this tunnel may have been the last one using a retired key.
        # Losing the newest key list must not, however, let an older list retire the incoming key.
        if proven is not None and not (newest and proven in listed):
            self._update_pins()
        self._open.discard(tunnel)
        if tunnel.version == self._version:
            self.draining(tunnel)
        elif all(other.replica != tunnel.replica for other in self._open):
            self._plan.forget(tunnel.replica)
        self._listed_tunnels.discard(tunnel)
        self._warn_if_cut_off(tunnel)
        self._wake.set()


class TunnelAgent(TunnelClient):
    """Serves an app over tunnels for the duration of an `async with` block.

    Args:
        to: the app's host and port.
        apps: the ids of the apps that the host serves.
        http2: whether the app speaks HTTP/2, which gRPC requires.
        deployments: the model deployment servers; see `DeploymentPool`.
        provider: the upstream options, such as TLS, the Host header and the health check.
        handle_signals: on SIGTERM or Ctrl-C, call `leave` before the app receives the signal.
        options: see `TunnelOptions`.

    Raises:
        ValueError: if an argument has a value that gateways would reject.
    """

    def __init__(
        self,
        *,
        to: tuple[str, int],
        apps: Iterable[str],
        weight: int = 100,
        region: str = "",
        version: str = "",
        http2: bool = False,
        deployments: Mapping[str, str] | None = None,
        provider: Provider | None = None,
        handle_signals: bool = True,
        **options: Unpack[TunnelOptions],
    ) -> None:
        key = options["identity"].public_key
        one_spelling = not deployments and (provider is None or not provider.removes_version)
        description = Description(
            "",
            check_app_ids(apps),
            key,
            weight,
            region,
            version,
            http2=http2,
            one_spelling=one_spelling,
        )
        super().__init__(description, options)
        self._app = pool_for(to, deployments, provider, http2=http2)
        self.pool = self._app
        self._handle_signals = handle_signals
        self._leave_on_signal = LeaveOnSignal(self.leave, self.drain.timeout)

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        if self._handle_signals:
            self._leave_on_signal.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await super().__aexit__()
        finally:
            self._leave_on_signal.stop()

    def update(self, *, ready: bool, reason: str = APP_UNREACHABLE) -> None:
        """Report to gateways whether the app is ready and, if not, the reason."""
        before = self._description
        if ready != before.ready or (not ready and reason != before.unready_reason):
            self._description = replace(before, ready=ready, unready_reason=reason)
            self._replace_tunnels()

    async def _start(self) -> None:
        if self._description.http2:
            self.pool = Http2AppPool(self._app, self._flush_queue, self.windows)
        self._app.on_change = lambda up: self.update(ready=up, reason=self._app.reason)
        self._tasks.supervise(self._app.watch, name="app checks")
        # Wait so that the first handshake reports the app's actual state.
        await wait_at_most(self._app.first_result, FIRST_CHECK_TIMEOUT)

    async def _close(self) -> None:
        if isinstance(self.pool, Http2AppPool):
            self.pool.close()
        self._app.close()
