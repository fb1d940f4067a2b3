"""Announces a host over NATS, and warns if no gateway challenges it.

Gateways challenge every host that they route to. So a host without challenges gets no requests.
Times are monotonic seconds.
"""

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from ssl import SSLContext
from typing import Any, Final, Self

from smartgw_hosts import keyfile
from smartgw_hosts.boot import next_boot
from smartgw_hosts.joining.client import CheckInClient
from smartgw_hosts.joining.identity import beside, ensure_identity
from smartgw_hosts.joining.renewal import Renewal
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.machine import LocalMachine
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.nats_client.credentials import NatsCredentials
from smartgw_hosts.protocol import messages
from smartgw_hosts.protocol.addresses import is_loopback, parse_address
from smartgw_hosts.protocol.challenge import ChallengeResponder
from smartgw_hosts.protocol.enrollment import enrollment_command
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.protocol.ids import check_app_ids, check_cluster_id, check_id
from smartgw_hosts.protocol.messages import MessageKind
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.shell import shell
from smartgw_hosts.signals import LeaveOnSignal
from smartgw_hosts.system import state_directory
from smartgw_hosts.tasks import Tasks
from smartgw_hosts.tunnel.handshake import COPY_FIX
from smartgw_hosts.tunnel.pins import PinnedKeys
from smartgw_hosts.version import own_release, python_changed
from smartgw_hosts.write_guard import WriteGuard

FIRST_CHALLENGE_SECONDS: Final = 10.0
"""Time allowed between the announcement and the first challenge, which normally takes under 2 s."""
NEXT_CHALLENGE_SECONDS: Final = 180.0
"""Time allowed between challenges: three times the gateway's default re-verification interval."""
WARNING_INTERVAL_SECONDS: Final = 600.0
"""Minimum time between two warnings of the same kind."""


class ChallengeWatch:
    """Tracks challenges and decides when to warn that the host is not receiving any."""

    def __init__(self, now: float) -> None:
        self._since = now
        self._timeout = FIRST_CHALLENGE_SECONDS
        self._announced = False
        self._next_warning_at = {True: now, False: now}
        self._warned = False

    def record_challenge(self, at: float) -> bool:
        """Record when a challenge was last signed. Return whether this clears a warning."""
        if at == self._since:
            return False
        self._since = at
        self._timeout = NEXT_CHALLENGE_SECONDS
        ended, self._warned = self._warned, False
        return ended

    def overdue_seconds(self, now: float, *, connected: bool) -> float | None:
        """Return the seconds since the last challenge if a warning is due, otherwise None.

        Warnings are rate-limited separately depending on whether the host is `connected` to NATS.
        """
        if connected and not self._announced:
            self._announced = True
            if self._timeout == FIRST_CHALLENGE_SECONDS:
                self._since = now  # no gateway could have known about the host earlier
        elapsed = now - self._since
        if elapsed < self._timeout or now < self._next_warning_at[connected]:
            return None
        self._next_warning_at[connected] = now + WARNING_INTERVAL_SECONDS
        self._warned = True
        return elapsed


def diagnose_missing_challenges(
    *,
    host_id: str,
    key: PublicKey,
    cluster: str,
    apps: Sequence[str],
    nats: str,
    connected: bool,
    declined: str,
) -> tuple[str, str]:
    """Return the likely causes with their fixes, and the enrollment command or "".

    Args:
        nats: the NATS server addresses, without credentials.
        declined: the reason why the host declined to sign a challenge, if it did.
    """
    if not connected:
        return (
            (
                f"the host is not connected to NATS ({nats}): start the NATS server or correct its "
                "address"
            ),
            "",
        )
    if declined:
        return f"the host received a challenge but did not sign it: {declined}", ""
    reasons = (
        "possible causes:",
        (
            "- the host is not enrolled, or is enrolled with a different key: run the command "
            f"below on a gateway of cluster {cluster}"
        ),
        "- the host's app was deleted and created again: enroll the host for the new app",
        f"- the gateways are not in cluster {cluster}: configure this host with their cluster",
        (
            f"- the gateways do not use the NATS server {nats}: configure this host with their "
            "NATS server"
        ),
        (
            "- several processes share this port and another process answered the challenge: no "
            "action is needed"
        ),
    )
    return "\n".join(reasons), enrollment_command(host_id, key, cluster, apps)


HEARTBEAT_INTERVAL: Final = 5.0
"""Maximum seconds between heartbeats. Jitter shortens each interval by up to 10%."""
LEAVE_TIMEOUT: Final = 2.0
"""Timeout for sending the leave message at shutdown."""
LEAVE_PROPAGATION_SECONDS: Final = 1.0
"""Time for the leave message to reach the gateways, and for their last requests to arrive."""
SIGNAL_TIMEOUT: Final = 4.0
"""Maximum seconds for which a shutdown signal is held back. It allows for a NATS failover."""
WATCH_INTERVAL: Final = 1.0
"""Interval between checks for missing challenges."""
SKEW_LOG_INTERVAL: Final = 60.0
"""Minimum interval between clock skew warnings."""
OLD_ADDRESS_SECONDS: Final = 15.0
"""How long the host keeps signing challenges for its previous address, which gateways use until
they have verified the new one.
"""

_log = logging.getLogger(__name__)


class HostAgent:
    """Announces a host to the gateways for the duration of an `async with` block.

    If NATS is unavailable, the agent announces the host once it connects. Use a new agent for each
    block. `join` creates an agent from a join token.

    Args:
        address: the URL at which gateways reach the app, such as `http://10.0.0.5:9000`.
        apps: the ids of the apps that the host serves.
        http2: whether the app speaks HTTP/2, which gRPC requires.
        one_spelling: False if the host serves model calls both with and without `/v1`.
        boot_file: stores the last boot number, so that it increases even if the clock steps back.
        gateways: gateway URLs from which `guard` fetches the cluster list.
        gateway_tls: the TLS context for `https` gateway URLs.
        pin: the cluster's public key. The host serves only gateways that hold it, and follows key
            rotations. Without any key, the host serves everybody, and `address` must be loopback.
        pin_file: stores the keys from a rotation. The default is in `~/.local/state/smartgw`.
        remote_pin: the public keys of the remote gateways that the host also serves.
        check_in: obtains the NATS servers, credentials, keys and cluster list. `join` sets it.
        handle_signals: on SIGTERM or Ctrl-C, call `leave` before the app receives the signal.

    Raises:
        ValueError: if an argument has a value that gateways would reject.
    """

    def __init__(
        self,
        *,
        cluster: str,
        host_id: str,
        identity: Identity,
        address: str,
        apps: Iterable[str],
        nats_servers: Sequence[str],
        nkey_seed: str | None = None,
        credentials: Callable[[], NatsCredentials] | None = None,
        tls: SSLContext | Callable[[], SSLContext] | None = None,
        weight: int = 100,
        region: str = "",
        version: str = "",
        http2: bool = False,
        one_spelling: bool = True,
        heartbeat: float = HEARTBEAT_INTERVAL,
        boot_file: Path | None = None,
        gateways: Sequence[str] = (),
        gateway_tls: SSLContext | None = None,
        pin: Iterable[PublicKey] = (),
        pin_file: Path | None = None,
        remote_pin: Iterable[PublicKey] = (),
        check_in: CheckInClient | None = None,
        handle_signals: bool = True,
    ) -> None:
        default_pin_file = state_directory() / f"{identity.public_key.key_id}.pins"
        self._pins = PinnedKeys(pin, pin_file or default_pin_file)
        self._remote_keys = frozenset(remote_pin)
        self._knows_gateways = bool(check_in or self._pins.keys or self._remote_keys)
        self._cluster = check_cluster_id(cluster)
        self._host_id = check_id("host id", host_id)
        self._identity = identity
        self._heartbeat = heartbeat
        self._boot_file = boot_file
        self._machine = LocalMachine(boot_file)
        self._boot = 0
        self._sequence = 0
        self._old_addresses: dict[str, float] = {}
        self._left_at: float | None = None
        self._is_leave_sent = False
        self._handle_signals = handle_signals
        self._leave_on_signal = LeaveOnSignal(self.leave, SIGNAL_TIMEOUT)
        self._description = messages.Description(
            address=self._checked_address(address),
            apps=check_app_ids(apps),
            key=identity.public_key,
            weight=weight,
            region=region,
            version=version,
            http2=http2,
            one_spelling=one_spelling,
            release=own_release(),
        )
        self._encode(MessageKind.ANNOUNCE)  # fail early if the message cannot be encoded
        self.nats = NatsClient(
            nats_servers,
            name=f"smartgw-host-{host_id}",
            nkey_seed=nkey_seed,
            credentials=credentials,
            tls=tls,
            on_state=self._on_nats_state,
            deferred=check_in is not None,
        )
        self._tasks = Tasks()
        self._is_announcing = False
        self.responder = ChallengeResponder(
            identity, host_id, cluster, self.addresses, self._on_skew
        )
        self._log = RateLimitedLogger(SKEW_LOG_INTERVAL, _log)
        self.guard = WriteGuard(cluster, lambda: self._description.apps, gateways, gateway_tls)
        self.responder.on_notice = self.guard.learn
        self.renewal: Renewal | None = None
        if check_in is not None:
            self.renewal = Renewal(check_in, self.nats, self.guard, lambda: self._description.apps)
            self.responder.trusts = check_in.trusts
        elif self._knows_gateways:
            self.responder.trusts = lambda key: key in self._pins.keys or key in self._remote_keys
            self.responder.on_keys = self._follow_rotation

    @classmethod
    def join(
        cls,
        token: str | JoinToken,
        *,
        address: str,
        apps: Iterable[str] | None = None,
        host_id: str | None = None,
        key_file: str | Path | None = None,
        gateway_tls: SSLContext | None = None,
        **options: Any,
    ) -> Self:
        """Create an agent from the token that `smartgw invite host` prints.

        The agent enrolls its key when it is first entered. From then on, it proves that key to
        renew its NATS credentials. If a gateway rejects the host, the agent logs why and retries.

        Args:
            address: the URL at which gateways reach the app, such as `http://10.0.0.5:9000`.
            apps: the apps to serve. The default is the apps that the token names.
            host_id: the default is the machine's name and the start of the key ID.
            key_file: the host's key, which is created if it is missing and must survive restarts.
                The default is a file in `~/.local/state/smartgw`.
            gateway_tls: verifies the gateways' certificates if the token pins no key.
            **options: `weight`, `region`, `version`, `http2`, `heartbeat` or `handle_signals`.

        Raises:
            ValueError: if the token or another argument is invalid.
            OSError: if the state files cannot be read or written.
            keyfile.KeyFileError: if the key file cannot be used.
        """
        if isinstance(token, str):
            token = JoinToken.parse(token)
        served = check_app_ids(token.default_apps if apps is None else apps)
        if not served:
            raise ValueError("apps: required, because the token names only patterns")
        key_file, host_id = ensure_identity(
            token, address, Path(key_file) if key_file else None, host_id
        )
        return cls(
            cluster=token.cluster,
            host_id=host_id,
            identity=keyfile.load(key_file),
            address=address,
            apps=served,
            nats_servers=(),
            boot_file=beside(key_file, "boot"),
            check_in=CheckInClient(token, host_id=host_id, key_file=key_file, tls=gateway_tls),
            **options,
        )

    @property
    def host_id(self) -> str:
        return self._host_id

    @property
    def description(self) -> messages.Description:
        """The host description that the next message will carry."""
        return self._description

    @property
    def nats_connected(self) -> bool:
        return self.nats.connected

    def addresses(self) -> tuple[str, ...]:
        """Return the addresses for which this host signs challenges.

        These are the current address and any recently replaced ones. The result is empty after the
        host has left, so that a gateway that missed the leave message drops the host at the next
        challenge.
        """
        now = time.monotonic()
        if self._left_at is not None and now > self._left_at + LEAVE_TIMEOUT:
            return ()
        old = (address for address, until in self._old_addresses.items() if until > now)
        return (self._description.address, *old)

    def owner_of(self, app_id: str) -> str | None:
        """Return the cluster that owns an app, "any", or None if it is unknown.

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
        """Update the host description and announce it immediately.

        Args:
            ready: whether the app accepts connections. Gateways send no requests while this is
                false.
            reason: why the app is not ready: `app_unreachable`, `app_unhealthy` or
                `app_unresponsive`.

        Raises:
            ValueError: if a value is invalid, in which case nothing changes.
        """
        if reason not in messages.UNREADY_REASONS:
            raise ValueError(f"reason: must be one of {', '.join(messages.UNREADY_REASONS)}")
        before = self._description
        after = replace(
            before,
            address=before.address if address is None else self._checked_address(address),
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
            self._old_addresses[before.address] = now + OLD_ADDRESS_SECONDS
        if self._is_announcing:
            self._send(MessageKind.ANNOUNCE)

    def _checked_address(self, text: str) -> str:
        address = parse_address(text)
        if not self._knows_gateways and not is_loopback(address):
            raise ValueError(
                f"pin: required, because other machines can reach {address}; "
                "`smartgw gateways cluster-keys` shows the cluster's key"
            )
        return str(address)

    def _follow_rotation(self, signer: PublicKey, keys: Sequence[PublicKey]) -> None:
        # A remote gateway must not be able to change the pins.
        if signer in self._pins.keys and signer in keys:
            self._pins.replace(frozenset(keys))

    def _begin_boot(self) -> None:
        self._boot = next_boot(self._boot_file)
        self._sequence = 0
        self._description = self._machine.describe(self._description, self._boot)

    async def __aenter__(self) -> Self:
        self._begin_boot()
        self._left_at = None
        self._is_leave_sent = False
        self._is_announcing = True
        self._tasks.supervise(self._send_heartbeats, name="host heartbeats")
        self._tasks.supervise(self._watch_challenges, name="challenge watch")
        (self.renewal or self.guard).start()
        await self.nats.start()
        if self._handle_signals:
            self._leave_on_signal.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._shut_down()
        finally:
            self._leave_on_signal.stop()

    async def leave(self) -> None:
        """Leave the rotation for good, and return when the server can stop accepting requests.

        This takes about a second. Requests in progress continue, and so does the write guard.
        """
        await self._withdraw()
        if self.responder.signed_at is not None:  # otherwise, no gateway routes to this host
            await asyncio.sleep(LEAVE_PROPAGATION_SECONDS)

    async def hand_over(self) -> None:
        """Stop announcing without leaving the rotation, because a newer process is this host."""
        self._is_leave_sent = True
        self._is_announcing = False
        await self._tasks.stop()

    async def _withdraw(self) -> None:
        self._is_announcing = False
        await self._tasks.stop()
        if self._left_at is None:
            self._left_at = time.monotonic()
        if not self._is_leave_sent:
            await self._send_leave()
            self._is_leave_sent = self.nats.connected

    async def _shut_down(self) -> None:
        await self._withdraw()
        await (self.renewal or self.guard).stop()
        try:
            async with asyncio.timeout(LEAVE_TIMEOUT):
                await self.nats.stop()  # flushes published messages first
        except Exception as close_error:
            _log.warning("the NATS connection did not close cleanly: %r", close_error)

    async def _send_leave(self) -> None:
        """Send the leave message, and resend it through another server if there is no response."""
        self._send(MessageKind.LEAVE)
        if len(self.nats.configured) == 1 and not self.nats.advertised:
            return
        try:
            async with asyncio.timeout(LEAVE_TIMEOUT / 4):
                await self.nats.ping()
        except TimeoutError, NatsUnavailable:
            self.nats.reconnect()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEAVE_TIMEOUT):
                    await self.nats.wait_connected()
            self._send(MessageKind.LEAVE)

    def _on_skew(self, gateway: str, seconds: float) -> None:
        direction = "behind" if seconds > 0 else "ahead of"
        text = (
            f"this host's clock is {abs(seconds):.0f} s {direction} the clock of gateway {gateway}"
        )
        self._log(
            logging.WARNING,
            "skew",
            f"{text}, so the gateway ignores its messages; synchronize the clock",
        )

    def _on_nats_state(self, connected: bool) -> None:
        if connected and self._is_announcing:
            self._send(MessageKind.ANNOUNCE)
        elif not connected and self.renewal is not None:
            self.guard.poll_soon()  # the credentials may have been revoked with their issuer

    async def _send_heartbeats(self) -> None:
        while True:
            # Add jitter so that hosts started together do not stay in sync. Never exceed the
            # interval, because three missed heartbeats expire the lease.
            await asyncio.sleep(self._heartbeat * random.uniform(0.9, 1.0))
            if python_changed() != self._description.python_changed:
                self._description = replace(self._description, python_changed=python_changed())
            if self._machine.detect_move():
                self._begin_boot()
            self._send(MessageKind.HEARTBEAT)

    async def _watch_challenges(self) -> None:
        """Warn when no gateway challenges this host, which means it gets no requests."""
        watch = ChallengeWatch(time.monotonic())
        while True:
            await asyncio.sleep(WATCH_INTERVAL)
            signed_at = self.responder.signed_at
            if signed_at is not None:
                self._machine.confirm()
            if signed_at is not None and watch.record_challenge(signed_at):
                _log.info("a gateway has challenged this host")
            connected = self.nats.connected
            elapsed = watch.overdue_seconds(time.monotonic(), connected=connected)
            if elapsed is not None:
                causes, command = self.diagnose()
                text = f"no gateway has challenged this host for {elapsed:.0f} s; {causes}"
                if connected and not self.responder.declined:
                    text += (
                        "\nif `smartgw status` reports that this host is running twice, this "
                        f"process waits until the other one stops; {COPY_FIX}"
                    )
                # The `copy` extra lets the log formatter print the command verbatim for copying.
                _log.warning(
                    "%s", f"{text}\n\n{command}" if command else text, extra={"copy": command}
                )

    def diagnose(self) -> tuple[str, str]:
        """Return the likely causes of missing challenges, and the enrollment command or ""."""
        if self.renewal is not None and not self.responder.declined:
            if not self.nats.connected:
                return self.nats.last_error or "it has no NATS credentials yet", ""
            address = self._description.address
            return (
                f"check that gateways can connect to {address}: "
                f"{shell(t'smartgw hosts show {self._host_id}')}",
                "",
            )
        return diagnose_missing_challenges(
            host_id=self._host_id,
            key=self._identity.public_key,
            cluster=self._cluster,
            apps=self._description.apps,
            nats=", ".join(self.nats.addresses),
            connected=self.nats.connected,
            declined=self.responder.declined,
        )

    def _send(self, kind: MessageKind) -> None:
        """Send a message without buffering, because a delayed message would be stale."""
        if self.nats.connected:
            try:
                self.nats.publish(*self._encode(kind))
            except Exception as error:
                _log.warning("failed to send the %s message: %r", kind, error)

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
