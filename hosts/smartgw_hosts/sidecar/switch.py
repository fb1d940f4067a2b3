"""Moves a running host from one version of its app to another, without losing a request."""

import asyncio
from collections.abc import Callable, Mapping

from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.sidecar.deployments import pool_for
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tasks import cancel_and_wait


class BrokenVersion(Exception):
    """The new version must not replace the old one. The message says why."""


class SwitchablePool:
    """An `Upstream` that sends all requests to one version of the app at a time.

    Attributes:
        current: the version that gets the requests.
    """

    def __init__(
        self, provider: Provider, servers: Mapping[str, str] | None = None, http2: bool = False
    ) -> None:
        self.current = self.new_version(provider, servers, http2)
        self.first_result = self.current.first_result
        self.on_change: Callable[[bool], None] = lambda _: None
        self._watches: dict[AppPool, asyncio.Task[None]] = {}

    @property
    def ready(self) -> bool:
        return self.current.ready

    @property
    def reason(self) -> str:
        return self.current.reason

    def for_request(self, request: RequestHead) -> AppPool:
        return self.current.for_request(request)

    async def watch(self) -> None:
        self.start_checks(self.current)
        try:
            await asyncio.Event().wait()
        finally:
            await cancel_and_wait(*self._watches.values())

    def close(self) -> None:
        for version in {self.current, *self._watches}:
            version.close()

    def new_version(
        self, provider: Provider, servers: Mapping[str, str] | None = None, http2: bool = False
    ) -> AppPool:
        """Create the pool of a version, which gets no requests yet."""
        version = pool_for(
            (provider.address.host, provider.address.port), servers, provider, http2=http2
        )
        version.on_change = lambda _: self.on_change(self.ready)
        return version

    def start_checks(self, version: AppPool) -> None:
        """Check a version's health until `stop_checks`."""
        self._watches[version] = asyncio.create_task(version.watch(), name="sidecar-version")

    def stop_checks(self, version: AppPool) -> None:
        """Forget a version. The requests that it still has are left to finish."""
        if watch := self._watches.pop(version, None):
            watch.cancel()

    def switch_to(self, version: AppPool) -> None:
        """Send all new requests to a version."""
        self.current = version
        self.on_change(self.ready)
