"""Polls the cluster directory and checks the writes that a host receives (contract 4.8)."""

import asyncio
import logging
import random
import ssl
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from smartgw_hosts.guard import (
    DEPLOYMENT_FIELD,
    GRACE,
    Accept,
    Guard,
    NotOwner,
    app_of,
    is_write,
)
from smartgw_hosts.ownership.source import ClustersSource, Listed, NoList, Without
from smartgw_hosts.protocol.addresses import AddressRefused, parse_address
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import end

INTERVAL: Final = 5.0
"""Maximum seconds between polls. Jitter shortens each interval by up to 10%."""
AGAIN: Final = 1.0
"""Minimum seconds between polls. A rejected write triggers an early poll, because its sender may
have a newer list.
"""

_log = logging.getLogger(__name__)


class WriteGuard:
    """Checks writes for a host in `cluster`. `apps()` returns the apps that the host serves.

    Args:
        gateways: URLs of this cluster's gateways, such as `http://10.0.0.2:9080` (internal
            listener) or `https://gateway.example` (own hostname). The first one that returns a
            cluster list is used. Without any, every write is processed and flagged.
        tls: the TLS context for `https` URLs. The default uses the system's CAs.

    Raises:
        ValueError: if a URL is invalid.
    """

    def __init__(
        self,
        cluster: str,
        apps: Callable[[], Collection[str]],
        gateways: Sequence[str] = (),
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._guard = Guard(cluster)
        self._apps = apps
        self._sources = _sources(gateways, tls)
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._told: object = None
        self._log = RateLimitedLogger(60.0, _log)

    # ---- queries ----

    @property
    def counters(self) -> dict[str, int]:
        """Counts of `refused` writes and of `unsure` writes, whose owner was unknown."""
        return dict(self._guard.counters)

    def owner_of(self, app_id: str) -> str | None:
        """Return the cluster that owns an app, or None if it is unknown.

        Raises ValueError for an invalid app id.
        """
        return self._guard.owner_of(app_id, time.monotonic())

    def check(self, app_id: str) -> bool:
        """Check a write that did not arrive over HTTP, such as a function call.

        Return True if this cluster is the owner, and False if the owner is unknown: then the write
        is allowed too. Raises NotOwner if it must not be processed here.
        """
        judged = self._judge(app_id)
        if isinstance(judged, NotOwner):
            raise judged
        return judged is Accept.SURE

    def judge(self, method: str, fields: Iterable[tuple[bytes, bytes]]) -> Accept | NotOwner:
        """Check an HTTP request based on its method and headers.

        Reads are always allowed, and so are model calls, whose apps have no owner.
        """
        if not is_write(method):
            return Accept.SURE
        fields = [*fields]
        if any(name.lower() == DEPLOYMENT_FIELD for name, _ in fields):
            return Accept.SURE
        return self._judge(app_of(fields, self._apps()))

    def _judge(self, app_id: str | None) -> Accept | NotOwner:
        judged = self._guard.judge(app_id, time.monotonic())
        if isinstance(judged, NotOwner):
            self._log(logging.WARNING, "refused", f"a write for {app_id!a} was refused: {judged}")
            self._wake.set()
        elif judged is Accept.UNSURE and self._sources:
            text = (
                f"a write for {app_id!a} was processed without knowing which cluster owns the app"
            )
            self._log(logging.WARNING, "unsure", text)
        return judged

    # ---- the list ----

    def start(self) -> None:
        """Start polling the cluster list in the background."""
        if self._sources:
            self._task = asyncio.create_task(self._follow(), name="smartgw-host-clusters")
        else:
            _log.info(
                "no gateway is configured for ownership checks, so this host accepts all writes"
            )

    async def stop(self) -> None:
        """Stop polling. The current list stays active."""
        task, self._task = self._task, None
        await end(task)

    async def _follow(self) -> None:
        while True:
            try:
                await self._poll()
            except Exception as error:
                # Retry on the next poll. The grace period keeps running.
                self._guard.failed()
                text = "failed to update the cluster list; retrying"
                self._log(logging.ERROR, "fault", text, error=error)
            await asyncio.sleep(AGAIN)
            try:
                async with asyncio.timeout(INTERVAL * random.uniform(0.9, 1.0) - AGAIN):
                    await self._wake.wait()
            except TimeoutError:
                pass
            self._wake.clear()

    async def _poll(self) -> None:
        found: Without | None = None
        for source in self._sources:
            try:
                answer = await source.ask()
                if isinstance(answer, Listed):
                    if answer.age >= GRACE:
                        raise NoList(f"its list was last confirmed {answer.age:g} s ago")
                    self._guard.take(answer.clusters, time.monotonic(), answer.age)
                    self._tell(answer.clusters.epoch, f"from {source.name}")
                    return
            except NoList as fault:
                text = f"no list of clusters from {source.name}: {fault}"
                self._log(logging.WARNING, source.name, text)
            else:
                found = found or answer
        match found:
            case Without.ALONE:
                self._guard.alone()
                self._tell(found, "there is none, this cluster is the only one")
            case Without.UNKNOWN:
                self._guard.forget()
                self._tell(found, "the gateways have none, so no write is refused")
            case None:
                self._guard.failed()
                self._told = None

    def _tell(self, what: object, text: str) -> None:
        if what != self._told:
            self._told = what
            shown = f" {what}" if isinstance(what, str) else ""
            _log.info("list of clusters%s: %s", shown, text)


def _sources(gateways: Sequence[str], tls: ssl.SSLContext | None) -> tuple[ClustersSource, ...]:
    addresses = []
    for text in gateways:
        try:
            addresses.append(parse_address(text))
        except AddressRefused as refused:
            raise ValueError(f"gateway {text[:80]!a} {refused}") from None
    if tls is None and any(address.scheme == "https" for address in addresses):
        tls = ssl.create_default_context()
    return tuple(ClustersSource(address, tls) for address in addresses)
