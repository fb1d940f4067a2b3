"""Monitors every NATS server and the replicas of the buckets.

A client only notices the failure of the server that it is connected to. So the monitor keeps one
connection to each server of a NATS cluster, and sends test messages between these connections to
detect partitions. With a single server it opens no connection.

NATS copies each JetStream request, including the sender's credentials, to every server. The
replicas are therefore checked rarely, unless something suggests that they have changed.
"""

import asyncio
import logging
import math
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import asdict
from functools import partial
from typing import Any, Final

from smartgw.control.health.nats import (
    BucketStatus,
    Observation,
    ServerState,
    ServerStatus,
    evaluate_servers,
    isolated,
    replica_findings,
    server_finding,
)
from smartgw.settings.gateway import Settings
from smartgw.state import jetstream
from smartgw.state.jetstream import JetStreamError
from smartgw.state.nats_connection import create_nats_client
from smartgw.state.store import JetStreamStore
from smartgw.telemetry.problem import Finding
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.nats_client.connection import NatsAddress
from smartgw_hosts.tasks import Tasks
from smartgw_hosts.ticks import next_tick

ROUND_SECONDS: Final = 1.0
"""Time between two checks. Durations are counted in rounds, which stop while the gateway is
frozen, so that the gateway does not blame NATS for its own stall."""
MISSED_ROUNDS: Final = 4
"""Rounds without a test message after which two servers count as partitioned."""
REPORT_ROUNDS: Final = 3
"""Consecutive failed checks before a problem is reported, so that a reconnect is not reported."""
FORGET_ROUNDS: Final = 3600
"""Rounds after which an unreachable server is forgotten, unless it is in `nats.servers`."""
MOVE_ROUNDS: Final = 15
"""Minimum rounds between two attempts to leave a partitioned server."""
MAX_ADVERTISED: Final = 16
"""Maximum number of monitored addresses that are not in `nats.servers`."""
POLL_SECONDS: Final = 2.0
"""Time between two checks of the replicas while anything is wrong or a message is late."""
IDLE_POLL_SECONDS: Final = 60.0
_REFRESH_TIMEOUT: Final = 1.0

_GENERATED_NAME: Final = re.compile(r"N[A-Z2-7]{55}")
"""The id that a server without `server_name` uses as its name. It changes with each start."""

_log = logging.getLogger(__name__)


class _Probe:
    """A connection to one address. `last_seen` has the round of each server's last test message."""

    def __init__(self, client: NatsClient, address: str, *, configured: bool) -> None:
        self.client = client
        self.address = address
        self.configured = configured
        self.name = address
        self.reached = False
        self.down_rounds = 0
        self.last_seen: dict[str, int] = {}

    @property
    def error(self) -> str:
        """Why there is no connection, or ""."""
        if not self.down_rounds:
            return ""
        failure = self.client.dial_errors.get(self.address)
        if failure is None or failure.timed_out:
            return "no response"
        return "connection refused" if failure.refused else failure.text


class NatsMonitor:
    """Creates the gateway's NATS connections, and tracks the health of the servers behind them."""

    def __init__(self, settings: Settings) -> None:
        self.buckets = [settings.state.bucket]
        """The buckets whose replicas are monitored. Features add theirs."""
        self._settings = settings
        inbox = f"_INBOX.smartgw.{settings.cluster}.{settings.gateway}"
        self._subject = f"{inbox}.monitor.{secrets.token_hex(8)}"
        self._may_test_routes = True
        self._connections: list[NatsClient] = []
        self._probes: dict[str, _Probe] = {}
        self._round = 0
        self._moved_in_round = -MOVE_ROUNDS
        self._servers: list[ServerStatus] = []
        self._buckets: dict[str, BucketStatus] = {}
        self._server_failures: dict[str, int] = {}
        self._replica_failures: dict[str, int] = {}
        self._query: Callable[[str], Awaitable[None]] | None = None
        self._queried_at = -math.inf
        self._is_suspect = False
        self._tasks = Tasks()

    def connection(self, purpose: str, on_state: Callable[[bool], None]) -> NatsClient:
        """Create a NATS connection that automatically moves away from partitioned servers."""
        client = create_nats_client(self._settings, purpose, on_state)
        self._connections.append(client)
        return client

    def start(self, client: NatsClient, store: JetStreamStore | None) -> None:
        """Start monitoring the servers that `client` knows, and the buckets if there is a store."""
        self._tasks.every(ROUND_SECONDS, lambda: self._check_servers(client), name="NATS servers")
        if store is not None:
            self._tasks.supervise(lambda: self._watch_buckets(client, store), name="NATS buckets")

    async def stop(self) -> None:
        """Stop monitoring. The connections from `connection` stay open."""
        await self._tasks.stop()
        await asyncio.gather(*(probe.client.stop() for probe in self._probes.values()))

    def degraded(self) -> bool:
        """Return whether NATS may be losing heartbeats although the gateway is connected."""
        return bool(self._server_failures) or any(
            bucket_status.degraded for bucket_status in self._buckets.values()
        )

    def check_soon(self) -> None:
        """Check the replicas within `POLL_SECONDS`, because a message through NATS is late."""
        self._is_suspect = True

    async def refresh(self) -> None:
        """Bring the replicas in `status` up to date, unless NATS takes too long to respond."""
        is_outdated = time.monotonic() >= self._queried_at + POLL_SECONDS
        if is_outdated and self._is_idle():
            try:
                async with asyncio.timeout(_REFRESH_TIMEOUT):
                    await self._query_buckets()
            except TimeoutError:
                self.check_soon()

    def status(self) -> dict[str, Any]:
        """Return the `nats` section of the status."""
        return {
            "degraded": self.degraded(),
            "servers": [asdict(server) for server in self._servers],
            "buckets": [asdict(bucket) for _, bucket in sorted(self._buckets.items())],
        }

    def findings(self) -> Iterator[Finding]:
        """Yield findings for unhealthy servers and bucket replicas."""
        for server in self._servers:
            if self._server_failures.get(server.name, 0) >= REPORT_ROUNDS:
                yield server_finding(server)
        for name, finding in replica_findings(self._buckets.values()):
            if self._replica_failures.get(name, 0) >= REPORT_ROUNDS:
                yield finding

    # ---- servers ----

    async def _check_servers(self, client: NatsClient) -> None:
        self._round += 1
        await self._update_probes(client)
        if self._probes:
            self._servers = evaluate_servers(self._observe())
        else:
            address = client.addresses[0]
            name = _display_name(client.server_name, address)
            error = "" if client.connected else "no connection"
            self._servers = evaluate_servers([Observation(name, address, error)])
            return  # the only server's failure is reported as nats_down
        # After a full outage, reset the failure counts to give the monitor's own connections time
        # to reconnect.
        earlier = self._server_failures if client.connected else {}
        self._server_failures = {
            server.name: earlier.get(server.name, 0) + 1
            for server in self._servers
            if server.state is not ServerState.UP
        }
        self._leave_isolated_servers()

    async def _update_probes(self, client: NatsClient) -> None:
        """Connect to new addresses, and close the probes of long-unreachable servers."""
        probes = self._probes.values()
        if self._may_test_routes and any(
            "permissions violation" in p.client.last_error for p in probes
        ):
            self._may_test_routes = False
            _log.warning(
                "partitions between NATS servers are only detected through bucket replicas; allow "
                "the gateway's NATS user to publish and subscribe to %s.*",
                self._subject.rpartition(".")[0],
            )
            for probe in probes:
                # A denied subscription prevents the connection from being established.
                if not probe.client.connected:
                    await probe.client.stop()
                    probe.client = client.pinned_to(probe.client.configured[0])
                    await probe.client.start()
        for probe in list(self._probes.values()):
            if not probe.configured and probe.down_rounds > FORGET_ROUNDS:
                await self._probes.pop(probe.address).client.stop()
        advertised = client.advertised
        if len(client.configured) == 1 and not advertised:
            return
        for address in client.configured:
            await self._add_probe(client, address, configured=True)
        for address in advertised:
            if len(self._probes) < len(client.configured) + MAX_ADVERTISED:
                await self._add_probe(client, address, configured=False)

    async def _add_probe(
        self, client: NatsClient, address: NatsAddress, *, configured: bool
    ) -> None:
        if str(address) in self._probes:
            return
        probe = _Probe(client.pinned_to(address), str(address), configured=configured)
        self._probes[probe.address] = probe
        if self._may_test_routes:
            probe.client.subscribe(self._subject, partial(self._received, probe), limit=1000)
        await probe.client.start()

    def _received(self, probe: _Probe, subject: str, payload: bytes) -> None:
        sender = payload.decode(errors="replace")
        if sender in probe.last_seen:
            probe.last_seen[sender] = self._round

    def _observe(self) -> Iterator[Observation]:
        """Send this round's test messages, and yield what is known about each address."""
        senders: dict[str, _Probe] = {}
        for probe in self._probes.values():
            if probe.client.connected:
                probe.name = _display_name(probe.client.server_name, probe.address)
                probe.reached = True
                probe.down_rounds = 0
                senders.setdefault(probe.client.server_name, probe)
            else:
                probe.down_rounds += 1
        names = {probe.name for probe in senders.values()} if self._may_test_routes else set()
        for probe in self._probes.values():
            if probe.down_rounds:
                probe.last_seen.clear()
                # A server may advertise addresses that were never meant for this gateway.
                if probe.reached or (probe.configured and probe.client.dial_errors):
                    yield Observation(probe.name, probe.address, probe.error)
            elif probe in senders.values():
                probe.last_seen = {name: probe.last_seen.get(name, self._round) for name in names}
                oldest = self._round - MISSED_ROUNDS
                missing = frozenset(name for name, at in probe.last_seen.items() if at < oldest)
                if probe.name in missing:
                    # The server does not even echo its own message, so this is not a routing
                    # problem.
                    yield Observation(probe.name, probe.address, "no response")
                else:
                    yield Observation(probe.name, probe.address, missing=missing)
                if self._may_test_routes:
                    probe.client.publish(self._subject, probe.name.encode())

    def _leave_isolated_servers(self) -> None:
        """Reconnect elsewhere, because an isolated server delivers no changes or revocations."""
        if self._round < self._moved_in_round + MOVE_ROUNDS:
            return
        names = isolated(self._servers)
        ids = {probe.client.server_name for probe in self._probes.values() if probe.name in names}
        for client in self._connections:
            if client.connected and client.server_name in ids:
                self._moved_in_round = self._round
                client.reconnect()

    # ---- buckets ----

    async def _watch_buckets(self, client: NatsClient, store: JetStreamStore) -> None:
        while not store.loaded:  # noqa: ASYNC110
            await asyncio.sleep(ROUND_SECONDS)
        self._query = partial(self._query_bucket, client, store)
        connection = client.counters["generations"]
        while True:
            # After a reconnection, the buckets may be on other servers.
            has_reconnected = client.counters["generations"] != connection
            connection = client.counters["generations"]
            interval = IDLE_POLL_SECONDS if self._is_idle() else POLL_SECONDS
            remaining = self._queried_at + interval - time.monotonic()
            if has_reconnected or remaining < ROUND_SECONDS / 2:
                await self._query_buckets()
            await next_tick(ROUND_SECONDS)

    def _is_idle(self) -> bool:
        """Return whether nothing suggests that the replicas are changing."""
        if self._is_suspect or self._server_failures or self._replica_failures:
            return False
        return bool(self._buckets) and not any(bucket.error for bucket in self._buckets.values())

    async def _query_buckets(self) -> None:
        if self._query is None:
            return
        self._queried_at = time.monotonic()
        self._is_suspect = False
        await asyncio.gather(*map(self._query, self.buckets))
        self._replica_failures = {
            name: self._replica_failures.get(name, 0) + 1
            for name, _ in replica_findings(self._buckets.values())
        }

    async def _query_bucket(self, client: NatsClient, store: JetStreamStore, name: str) -> None:
        try:
            response = await store.requests.request(jetstream.bucket_info_subject(name))
            info = jetstream.parse_response(response.payload)
            self._buckets[name] = BucketStatus.parse(name, info, client.server_name)
        except (NatsUnavailable, JetStreamError) as error:
            if isinstance(error, JetStreamError) and error.code == jetstream.NOT_FOUND:
                self._buckets.pop(name, None)
            elif (previous := self._buckets.get(name)) is not None:
                self._buckets[name] = BucketStatus(name, previous.configured, error=str(error))
        except KeyError, TypeError, ValueError, AttributeError:
            self._buckets[name] = BucketStatus(name, 0, error="malformed response")


def _display_name(server_name: str, address: str) -> str:
    return address if not server_name or _GENERATED_NAME.fullmatch(server_name) else server_name
