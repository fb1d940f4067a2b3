"""Keeps a joined host's NATS credentials and cluster list current."""

import asyncio
import logging
import random
import ssl
import time
from collections.abc import Callable
from typing import Final

from smartgw_hosts.joining.client import CheckInClient, describe_failure
from smartgw_hosts.joining.messages import CheckInResponse
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.nats_client.credentials import NatsCredentials
from smartgw_hosts.ownership import clusters
from smartgw_hosts.ownership.source import FetchedList, NoListReason
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks
from smartgw_hosts.tunnel.dial import TunnelRefused
from smartgw_hosts.write_guard import POLL_INTERVAL, WriteGuard

_SWITCH_GATEWAY_SECONDS: Final = 8.0
"""Time without NATS after which the host requests its credentials from another gateway."""
_RESTART_SECONDS: Final = 15.0
"""How long an ordinary restart of a gateway may take."""
_MAX_BACKOFF_SECONDS: Final = 5.0
"""With the poll interval, this equals the longest pause of a tunnel host."""

_log = logging.getLogger(__name__)


def extra_pause(failing_for: float, spread: float) -> float:
    """Return the seconds to add to the poll interval after `failing_for` seconds of failures.

    `spread` is a random number from 0 to 1.
    """
    return spread * min(max(0.0, failing_for - _RESTART_SECONDS), _MAX_BACKOFF_SECONDS)


class Renewal:
    """Checks in every few seconds, and passes the results to the NATS client and the write guard.

    The NATS user's key is derived from the host's, so no NATS secret is stored or transmitted.

    Attributes:
        app_url: The URL of the host's first app, or "" if it has none or is not known yet.
    """

    def __init__(
        self,
        client: CheckInClient,
        nats: NatsClient,
        guard: WriteGuard,
        apps: Callable[[], tuple[str, ...]],
    ) -> None:
        self.app_url = ""
        self._tasks = Tasks()
        self._app_refusal = ""
        self._client = client
        self._nats = nats
        self._guard = guard
        self._apps = apps
        self._key = client.nats_key
        self._connected_at = time.monotonic()
        self._renew_at = float("-inf")
        self._gateways: tuple[str, ...] = ()
        self._clusters: tuple[str, clusters.ClusterList] | None = None
        self._log = RateLimitedLogger(30.0, _log)

    def start(self) -> None:
        self._tasks.supervise(self._run, name="host check-in")

    async def stop(self) -> None:
        await self._tasks.stop()
        self._client.close()

    async def check_in(self) -> None:
        """Check in once. Raises OSError or TunnelRefused."""
        # NATS disconnects a host whose issuer was removed or whose servers have changed.
        connected, now = self._nats.connected, time.monotonic()
        if connected:
            self._connected_at = now
        elif now >= self._connected_at + _SWITCH_GATEWAY_SECONDS:
            # A gateway that was removed without noticing still issues credentials.
            self._connected_at = now
            self._client.prefer_another_gateway()
        user = self._key.public_key if not connected or now >= self._renew_at else None
        response = await self._client.check_in(self._apps(), user)
        self.app_url = response.app_url
        if response.app_refusal not in ("", self._app_refusal):
            _log.warning("%s", response.app_refusal)
        self._app_refusal = response.app_refusal
        if (access := response.nats) is not None:
            self._nats.reconfigure(
                access.servers,
                credentials=NatsCredentials(access.jwt, self._key),
                tls=ssl.create_default_context(cadata=access.roots),
            )
            self._renew_at = time.monotonic() + access.lifetime / 2
        elif response.gateways != self._gateways:
            self._renew_at = now  # learn the new NATS servers before the current one fails
        self._gateways = response.gateways
        self._guard.update(await self._cluster_list(response), "the gateways")

    async def has_substitute(self) -> bool | None:
        """After `stop`, return whether other hosts serve this one's apps, or None if unknown."""
        try:
            return (await self._client.check_in(self._apps(), None)).has_substitute
        except OSError, TunnelRefused:
            return None
        finally:
            self._client.close()

    async def _cluster_list(self, response: CheckInResponse) -> FetchedList | NoListReason:
        text = response.clusters
        if not text:
            return NoListReason.UNKNOWN
        if self._clusters is None or self._clusters[0] != text:
            # Parse in a thread, because a long list would block the app's event loop.
            self._clusters = text, await asyncio.to_thread(clusters.parse, text.encode())
        return FetchedList(self._clusters[1], response.clusters_age)

    async def _run(self) -> None:
        succeeded_at = time.monotonic()
        while True:
            try:
                await self.check_in()
                succeeded_at = time.monotonic()
            except (OSError, TunnelRefused) as error:
                self._guard.update(None)
                text = describe_failure(error)
                self._log(logging.WARNING, text, f"cannot check in: {text}")
                wait = error.wait if isinstance(error, TunnelRefused) else 0.0
                failing_for = time.monotonic() - succeeded_at - POLL_INTERVAL
                await asyncio.sleep(wait + extra_pause(failing_for, random.random()))
            except Exception:
                self._guard.update(None)
                raise
            await self._guard.wait_for_next_poll()
