"""Announces a host over NATS, and warns if no gateway challenges it (contract 1.1-1.6, 17.31).

Gateways challenge every host that they route to. So a host without challenges gets no requests.
Times are monotonic seconds.
"""

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from ssl import SSLContext
from types import TracebackType
from typing import Final, Self

from smartgw_hosts.boot import next_boot
from smartgw_hosts.bus.client import Bus, BusAway
from smartgw_hosts.bus.connection import BusAddress
from smartgw_hosts.protocol import messages
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.challenge import ChallengeResponder
from smartgw_hosts.protocol.enrollment import enrollment_entry
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.protocol.ids import check_app_ids, check_id
from smartgw_hosts.protocol.messages import MessageKind
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import end
from smartgw_hosts.write_guard import WriteGuard

FIRST_SECONDS: Final = 10.0
"""From the announcement to the first challenge; an enrolled host waits less than 2 s."""
NEXT_SECONDS: Final = 180.0
"""Between two challenges: three times what a gateway takes by default (`discovery.reverify`)."""
AGAIN_SECONDS: Final = 600.0
"""Between two warnings of one kind."""


class ChallengeWatch:
    """Decides when a warning starts and ends."""

    def __init__(self, now: float) -> None:
        self._since = now
        self._allowed = FIRST_SECONDS
        self._announced = False
        self._next = {True: now, False: now}
        self._warned = False

    def challenged(self, at: float) -> bool:
        """Record the time of the last signed challenge. Return whether it ends a warning."""
        if at == self._since:
            return False
        self._since = at
        self._allowed = NEXT_SECONDS
        ended, self._warned = self._warned, False
        return ended

    def silence(self, now: float, *, connected: bool) -> float | None:
        """Return the seconds without a challenge if a warning is due, else None.

        `connected`: the host is connected to the bus. The two cases have separate warnings.
        """
        if connected and not self._announced:
            self._announced = True
            if self._allowed == FIRST_SECONDS:
                self._since = now  # no gateway could know of the host before
        silent = now - self._since
        if silent < self._allowed or now < self._next[connected]:
            return None
        self._next[connected] = now + AGAIN_SECONDS
        self._warned = True
        return silent


def advice(
    *,
    host_id: str,
    key: PublicKey,
    cluster: str,
    apps: Sequence[str],
    bus: str,
    connected: bool,
    declined: str,
) -> tuple[str, str]:
    """Return the possible reasons with their remedies, and the missing enrollment entry or "".

    Args:
        bus: the bus servers, without secrets.
        declined: why a challenge was not signed.
    """
    if not connected:
        return f"it is not connected to the bus ({bus}): start the bus, or name another", ""
    if declined:
        return f"a challenge came, and this host did not sign it: {declined}", ""
    reasons = (
        "why that may be:",
        "- it is not enrolled, or with another key: add the entry below to the enrollment file of "
        f"the gateways of cluster {cluster}",
        f"- the gateways are of another cluster than {cluster}: give this host their cluster",
        f"- the gateways are on another bus than {bus}: give this host their bus",
        "- several processes share its port, and another of them was asked: then all is well",
    )
    return "\n".join(reasons), enrollment_entry(host_id, key, cluster, apps)


HEARTBEAT: Final = 5.0
"""Maximum time between two heartbeats (contract 1.6). Each comes up to a tenth earlier."""
LEAVE_TIMEOUT: Final = 2.0
"""Timeout for the leave message at the end."""
WATCH_INTERVAL: Final = 1.0
"""Time between two checks for challenges."""
SKEW_LOG: Final = 60.0
"""Minimum time between two log lines about a wrong clock."""
OLD_ADDRESS: Final = 15.0
"""Seconds for which the host signs for its previous address. Gateways use it until the new one is
verified."""

_log = logging.getLogger(__name__)


class HostAgent:
    """Announces one host during an `async with HostAgent(...) as agent` block.

    Args:
        address: where gateways reach the app, such as `http://10.0.0.5:9000` (contract 2.5).
        apps: the app ids that it serves.
        http2: the app speaks HTTP/2, as gRPC needs it.
        boot_file: file for the last boot number, so that it rises even if the clock steps back.
        gateways: URLs of gateways for the list of clusters, which `guard` needs (contract 4.8).
        gateway_tls: TLS context for `https` ones.

    Raises ValueError for values that every gateway would refuse. If the bus is down, the agent
    raises nothing, and announces the host later. Use a new agent for each block.
    """

    def __init__(
        self,
        *,
        cluster: str,
        host_id: str,
        identity: Identity,
        address: str,
        apps: Iterable[str],
        bus_servers: Sequence[str],
        nkey_seed: str | None = None,
        tls: SSLContext | None = None,
        weight: int = 100,
        region: str = "",
        version: str = "",
        http2: bool = False,
        heartbeat: float = HEARTBEAT,
        boot_file: Path | None = None,
        gateways: Sequence[str] = (),
        gateway_tls: SSLContext | None = None,
    ) -> None:
        self._cluster = check_id("cluster id", cluster)
        self._host_id = check_id("host id", host_id)
        self._identity = identity
        self._heartbeat = heartbeat
        self._boot_file = boot_file
        self._boot = 0
        self._sequence = 0
        self._old_addresses: dict[str, float] = {}
        self._left_at: float | None = None
        self._description = messages.Description(
            address=_checked_address(address),
            apps=check_app_ids(apps),
            key=identity.public_key,
            weight=weight,
            region=region,
            version=version,
            http2=http2,
        )
        self._encode(
            MessageKind.ANNOUNCE
        )  # what cannot be put on the bus is refused here, not later
        self.bus = Bus(
            bus_servers,
            name=f"smartgw-host-{host_id}",
            nkey_seed=nkey_seed,
            tls=tls,
            on_state=self._on_bus_state,
        )
        self._bus_names = ", ".join(str(BusAddress.parse(server)) for server in bus_servers)
        self._beat: asyncio.Task[None] | None = None
        self._watch: asyncio.Task[None] | None = None
        self.responder = ChallengeResponder(
            identity, host_id, cluster, self.addresses, self._on_skew
        )
        self._log = RateLimitedLogger(SKEW_LOG, _log)
        self.guard = WriteGuard(cluster, lambda: self._description.apps, gateways, gateway_tls)

    @property
    def description(self) -> messages.Description:
        """The content of the next message."""
        return self._description

    @property
    def bus_connected(self) -> bool:
        return self.bus.connected

    def addresses(self) -> tuple[str, ...]:
        """The addresses that this host signs challenges for: the present one, and for a while the
        previous.

        There are none after the host has left, so that a gateway that missed the leave message
        stops using the host at its next challenge.
        """
        now = time.monotonic()
        if self._left_at is not None and now > self._left_at + LEAVE_TIMEOUT:
            return ()
        old = (address for address, until in self._old_addresses.items() if until > now)
        return (self._description.address, *old)

    def owner_of(self, app_id: str) -> str | None:
        """Return the cluster that owns an app, or None if it is unknown (contract 4.1, 4.4).

        Raises ValueError for an invalid app id.
        """
        return self.guard.owner_of(app_id)

    def update(
        self,
        *,
        address: str | None = None,
        apps: Iterable[str] | None = None,
        ready: bool | None = None,
        reason: str = messages.APP_UNREACHABLE,
    ) -> None:
        """Announce changed values at once. Raises ValueError, and then changes nothing.

        `ready`: the app accepts connections. With false, gateways send no requests.
        `reason`: why not: `app_unreachable`, `app_unhealthy` or `app_unresponsive`.
        """
        if reason not in messages.UNREADY_REASONS:
            raise ValueError(f"reason: must be one of {', '.join(messages.UNREADY_REASONS)}")
        before = self._description
        after = replace(
            before,
            address=before.address if address is None else _checked_address(address),
            apps=before.apps if apps is None else check_app_ids(apps),
            ready=before.ready if ready is None else ready,
            unready_reason=before.unready_reason if ready is None else reason,
        )
        self._description = after
        try:
            self._encode(MessageKind.ANNOUNCE)
        except ValueError:
            self._description = before
            raise
        now = time.monotonic()
        self._old_addresses = {a: t for a, t in self._old_addresses.items() if t > now}
        self._old_addresses.pop(after.address, None)
        if after.address != before.address:
            self._old_addresses[before.address] = now + OLD_ADDRESS
        if self._beat is not None:
            self._send(MessageKind.ANNOUNCE)

    async def __aenter__(self) -> Self:
        self._boot = next_boot(self._boot_file)
        self._sequence = 0
        self._left_at = None
        self._beat = asyncio.create_task(self._heartbeats(), name="smartgw-host-heartbeats")
        self._watch = asyncio.create_task(self._watch_challenges(), name="smartgw-host-watch")
        self.guard.start()
        await self.bus.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        tb: TracebackType | None,
    ) -> None:
        tasks = self._beat, self._watch
        self._beat = self._watch = None
        await end(*tasks)
        self._left_at = time.monotonic()
        await self._leave()
        await self.guard.stop()
        try:
            async with asyncio.timeout(LEAVE_TIMEOUT):
                await self.bus.stop()  # first sends what was published
        except Exception as fault:
            _log.warning("the bus did not close cleanly: %r", fault)

    async def _leave(self) -> None:
        """Send the leave message, and repeat it through another server if this one is silent."""
        self._send(MessageKind.LEAVE)
        if len(self.bus.configured) == 1 and not self.bus.advertised:
            return
        try:
            async with asyncio.timeout(LEAVE_TIMEOUT / 4):
                await self.bus.ping()
        except (TimeoutError, BusAway):
            self.bus.reconnect()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEAVE_TIMEOUT):
                    await self.bus.wait_connected()
            self._send(MessageKind.LEAVE)

    def _on_skew(self, gateway: str, seconds: float) -> None:
        way = "behind" if seconds > 0 else "ahead of"
        text = f"this host's clock is {abs(seconds):.0f} s {way} that of gateway {gateway}"
        self._log(logging.WARNING, "skew", f"{text}, which heeds nothing it says: set the clock")

    def _on_bus_state(self, connected: bool) -> None:
        if connected and self._beat is not None:
            self._send(MessageKind.ANNOUNCE)

    async def _heartbeats(self) -> None:
        while True:
            # Spread, so that hosts started together do not beat together. Never later than the
            # interval: three missed ones end the lease.
            await asyncio.sleep(self._heartbeat * random.uniform(0.9, 1.0))
            self._send(MessageKind.HEARTBEAT)

    async def _watch_challenges(self) -> None:
        """Log a warning if no gateway challenges this host, because it gets no requests then
        (contract 17.31).
        """
        watch = ChallengeWatch(time.monotonic())
        while True:
            await asyncio.sleep(WATCH_INTERVAL)
            signed_at = self.responder.signed_at
            if signed_at is not None and watch.challenged(signed_at):
                _log.info("a gateway has challenged this host")
            connected = self.bus.connected
            silent = watch.silence(time.monotonic(), connected=connected)
            if silent is not None:
                why, entry = self.unchallenged()
                text = f"no gateway has challenged this host for {silent:.0f} s; {why}"
                # Whoever formats the lines can leave the entry as it is, to be copied.
                _log.warning("%s", f"{text}\n\n{entry}" if entry else text, extra={"copy": entry})

    def unchallenged(self) -> tuple[str, str]:
        """Return why no gateway may have challenged this host, and the missing enrollment entry or
        "".
        """
        return advice(
            host_id=self._host_id,
            key=self._identity.public_key,
            cluster=self._cluster,
            apps=self._description.apps,
            bus=self._bus_names,
            connected=self.bus.connected,
            declined=self.responder.declined,
        )

    def _send(self, kind: MessageKind) -> bool:
        """Send a message now or never, because a delayed one would be stale (contract 1.2)."""
        if not self.bus.connected:
            return False
        try:
            subject, payload = self._encode(kind)
            return self.bus.publish(subject, payload)
        except Exception as fault:
            _log.warning("%s was not sent: %r", kind, fault)
            return False

    def _encode(self, kind: MessageKind) -> tuple[str, bytes]:
        self._sequence += 1
        message = messages.Message(
            kind=kind,
            host_id=self._host_id,
            boot=self._boot or 1,
            sequence=self._sequence,
            time_ms=time.time_ns() // 1_000_000,
            description=None if kind is MessageKind.LEAVE else self._description,
        )
        return messages.encode(message, self._cluster, self._identity)


def _checked_address(address: str) -> str:
    return str(parse_address(address))
