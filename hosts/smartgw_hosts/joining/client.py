"""Checks in with any gateway of a host's cluster."""

import asyncio
import hashlib
import ssl
import time
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from smartgw_hosts import keyfile
from smartgw_hosts.joining.identity import beside, pin_file_for
from smartgw_hosts.joining.messages import CheckInResponse
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.machine import LocalMachine
from smartgw_hosts.nats_client.credentials import NKey
from smartgw_hosts.protocol.addresses import Address, parse_address
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import Description, Message, MessageKind
from smartgw_hosts.race import HEAD_START_SECONDS, STALL_SECONDS
from smartgw_hosts.system import state_directory
from smartgw_hosts.tunnel.dial import GatewayConnection, GatewayDialer, TunnelRefused
from smartgw_hosts.tunnel.handshake import Greeting, HandshakeReason, encode_handshake
from smartgw_hosts.tunnel.known_gateways import KnownGateways
from smartgw_hosts.tunnel.pins import KeyNotPinned, PinnedKeys

CONNECT_TIMEOUT: Final = 3.0
"""Short, so that a host finds another gateway before its lease expires."""
COMMAND_TIMEOUT: Final = 20.0
"""For a command, which has no lease and must not fail because a gateway is busy."""
RESPONSE_TIMEOUT: Final = 10.0
"""Allows for storing the enrollment of a new host."""
_MAX_STALLS: Final = 3
"""The number of stalled addresses that one attempt to connect has time to pass."""
_REUSE_SECONDS: Final = 8.0
"""How long a connection may be idle, because its nonce expires after 10 s."""


class _Session(NamedTuple):
    """An open connection with the greeting for its next request."""

    url: str
    connection: GatewayConnection
    greeting: Greeting
    greeted_at: float


class CheckInClient:
    """Enrolls a host and keeps track of its cluster's gateways and keys.

    Args:
        read_only: Do not store gateways and keys, because another client of the host does that.
        timeout: Seconds for a gateway to accept a connection, and to greet.

    Raises:
        ValueError: The stored cluster keys are unreadable.
        keyfile.KeyFileError: The key file cannot be used.
    """

    def __init__(
        self,
        token: JoinToken,
        *,
        host_id: str,
        key_file: Path,
        tls: ssl.SSLContext | None = None,
        read_only: bool = False,
        timeout: float = CONNECT_TIMEOUT,
    ) -> None:
        self._timeout = timeout
        self._read_only = read_only
        self._token = token
        self._host_id = host_id
        self._identity = keyfile.load(key_file)
        fallback = state_directory() / f"{self._identity.public_key.key_id}.pins"
        self._pins = PinnedKeys(token.pins, pin_file_for(key_file) or fallback)
        self._known = KnownGateways(beside(key_file, "gateways"), token.urls)
        self._machine = LocalMachine(beside(key_file, "boot")).id
        self._dialer = GatewayDialer(self._pins, tls)
        self._session: _Session | None = None
        self._failed_at: dict[str, float] = {}
        self._dial_count = 0
        self._enrolled = False
        self._leaving = False
        self._listed_keys: frozenset[PublicKey] = frozenset()

    @property
    def nats_key(self) -> NKey:
        """The key of the host's NATS user. Gateways accept only one, so it survives restarts."""
        name = f"{self._token.cluster}.{self._host_id}".encode()
        return NKey("U", hashlib.sha256(self._identity.secret(b"nats-user") + name).digest())

    def trusts(self, key: PublicKey | None) -> bool:
        """Return whether a key is the cluster's, or that of a remote gateway for this host."""
        return key in self._listed_keys or key in self._pins.keys

    async def leave(self) -> None:
        """Revoke this host and close the client. Raises the same errors as `check_in`."""
        self._leaving = True
        try:
            await self.check_in((), None)
        finally:
            self.close()

    async def check_in(self, apps: tuple[str, ...], nats_user: str | None) -> CheckInResponse:
        """Check in with the first gateway that responds.

        Args:
            apps: Empty for a container agent.
            nats_user: The public NKey to request NATS credentials for, or None.

        Raises:
            TunnelRefused: A gateway rejected the host, and no other gateway accepted it.
            OSError: No gateway responded.
        """
        # The token's order applies, except that departed gateways come last.
        listed = [url for url in self._token.urls if url in self._known.urls]
        urls = dict.fromkeys((*listed, *self._known.urls, *self._token.urls))
        self._failed_at = {url: at for url, at in self._failed_at.items() if url in urls}
        ordered = sorted(urls, key=lambda url: self._failed_at.get(url, float("-inf")))
        if self._session is not None:
            ordered = list(dict.fromkeys((self._session.url, *ordered)))
            if time.monotonic() >= self._session.greeted_at + _REUSE_SECONDS:
                self.close()
        errors: dict[str, Exception] = {}
        refusal = None
        while ordered:
            if self._session is not None:
                connection = self._session.connection
            elif (opened := await self._connect(ordered, errors)) is not None:
                connection = opened
                ordered = [url for url in ordered if parse_address(url) != connection.url]
            else:
                break
            url = str(connection.url)
            try:
                return await self._check_in_at(connection, apps, nats_user)
            except TunnelRefused as refused:
                self._enrolled = False
                # Only a gateway's own trouble is a reason to try the next one.
                if refused.fix:
                    self._failed_at[url] = time.monotonic()
                    raise
                refusal = refused
            except (OSError, ValueError) as error:
                errors[url] = error
            self._failed_at[url] = time.monotonic()
        raise refusal or _combined_error(errors)

    def prefer_another_gateway(self) -> None:
        """Try the current gateway last from now on."""
        if self._session is not None:
            self._failed_at[self._session.url] = time.monotonic()
            self.close()

    def close(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            session.connection.transport.abort()

    async def _check_in_at(
        self, connection: GatewayConnection, apps: tuple[str, ...], nats_user: str | None
    ) -> CheckInResponse:
        session = self._session
        reused = session is not None
        try:
            if session is None:
                session = await self._greet(connection)
            message = self._message(session, apps, nats_user)
            async with asyncio.timeout(max(self._timeout, 0 if reused else RESPONSE_TIMEOUT)):
                body, nonce = await connection.check_in(connection.url, message)
            response = CheckInResponse.parse(body)
        except BaseException:
            connection.abort()
            self._session = None
            raise
        self._enrolled = True
        self._listed_keys = frozenset((*response.keys, *response.remote_keys))
        self._session = session._replace(
            greeting=replace(session.greeting, nonce=nonce), greeted_at=time.monotonic()
        )
        if self._read_only:
            return response
        # A gateway with TLS must not be able to send this host to an unauthenticated address.
        self._known.save(url for url in response.gateways if url.startswith("https:"))
        if session.connection.key is not None and response.keys:
            self._pins.replace(frozenset(response.keys))
            if session.connection.key not in self._pins.keys:
                self.close()  # the key that authenticated this connection has been retired
        return response

    async def _connect(
        self, urls: list[str], errors: dict[str, Exception]
    ) -> GatewayConnection | None:
        """Connect to the first URL that answers, or else add the reasons to `errors`."""
        addresses = list(map(parse_address, urls))
        failures: dict[Address, OSError] = {}
        self._dial_count += 1
        others = len(urls) - 1
        delays = HEAD_START_SECONDS * others + STALL_SECONDS * min(others, _MAX_STALLS)
        try:
            async with asyncio.timeout(self._timeout + delays):
                return await self._dialer.connect(addresses, self._dial_count, failures)
        except OSError as error:
            if isinstance(error, TimeoutError):
                self._failed_at[urls[0]] = time.monotonic()  # the last URLs may have had no turn
            errors.update({str(url): failures.get(url, TimeoutError()) for url in addresses})
            return None

    async def _greet(self, connection: GatewayConnection) -> _Session:
        async with asyncio.timeout(self._timeout):
            greeting = await connection.greet(connection.url)
        if self._token.cluster not in ("", greeting.cluster):
            raise OSError(f"it is in cluster {greeting.cluster}, not {self._token.cluster}")
        return _Session(str(connection.url), connection, greeting, time.monotonic())

    def _message(self, session: _Session, apps: tuple[str, ...], nats_user: str | None) -> bytes:
        key = self._identity.public_key
        message = Message(
            kind=MessageKind.ANNOUNCE,
            host_id=self._host_id,
            boot=1,
            sequence=1,
            time_ms=max(0, time.time_ns() // 1_000_000),
            description=Description(
                session.url, apps, key, 100, "", "", agent=not apps, machine=self._machine
            ),
        )
        return encode_handshake(
            message,
            session.greeting,
            self._identity,
            token=None if self._enrolled or self._leaving else self._token.secret,
            pins=self._pins.stored,
            nats_user=nats_user,
            leave=self._leaving,
        )


def _combined_error(errors: dict[str, Exception]) -> OSError:
    """Return one error for the failures at these URLs, which gives each cause once."""
    urls_by_cause: dict[str, list[str]] = {}
    for url, error in errors.items():
        urls_by_cause.setdefault(str(error) or "timed out", []).append(url)
    details = "; ".join(f"{', '.join(urls)}: {cause}" for cause, urls in urls_by_cause.items())
    if any(isinstance(error, KeyNotPinned) for error in errors.values()):
        return KeyNotPinned(details)
    return OSError(f"no gateway is reachable ({details})")


def describe_failure(error: OSError | TunnelRefused) -> str:
    """Return why a check-in failed, and how to fix that."""
    if isinstance(error, KeyNotPinned):
        return str(error)
    if not isinstance(error, TunnelRefused):
        return f"{error}; check that the gateways are running and that no firewall blocks them"
    if error.reason == HandshakeReason.UPGRADE_REQUIRED:
        return "the gateway is too old to issue credentials; upgrade it, or use a tunnel"
    return f"the gateway rejected this host: {error}; {error.fix or 'try again'}"
