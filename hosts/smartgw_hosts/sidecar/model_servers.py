"""Routes each model call to the server for its deployment."""

import asyncio
from collections.abc import Mapping
from typing import Final

from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.protocol.addresses import quote_url
from smartgw_hosts.protocol.headers import DEPLOYMENT_HEADER
from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.sidecar.options import expand_port, read_app_address
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tasks import Tasks

ANY_DEPLOYMENT: Final = "{id}"
"""Placeholder for the deployment id in a URL template."""
_MAX_POOLS: Final = 256


class DeploymentPool(AppPool):
    """Connection pools for an app and for its deployment servers.

    `servers` maps deployment ids to addresses. The `ANY_DEPLOYMENT` entry is a template for all
    other ids. Calls without a server go to the app. The options in `provider` apply to every
    server. Each server has its own health state: the host rejects calls for a failed server as
    unsent, so that the gateway tries elsewhere, and stays ready as long as any server is up.
    """

    def __init__(
        self, host: str, port: int, servers: Mapping[str, str], provider: Provider | None
    ) -> None:
        super().__init__(host, port, provider=provider)
        self._servers = servers
        self._pools: dict[str, AppPool] = {}
        self._tasks = Tasks()
        self._watches: dict[AppPool, asyncio.Task[None]] = {}

    @property
    def ready(self) -> bool:
        # The servers behind a template are unknown until they are called, so any of them may be up.
        return (
            self.up
            or ANY_DEPLOYMENT in self._servers
            or any(pool.up for pool in self._pools.values())
        )

    async def watch(self) -> None:
        self.fails_fast = True
        try:
            for deployment in self._servers:
                if deployment != ANY_DEPLOYMENT and deployment not in self._pools:
                    self._add(deployment)
            await self._tasks.supervise(super().watch, name="app checks")
        finally:
            await self._tasks.stop()

    def for_request(self, request: RequestHead) -> AppPool:
        deployment = _requested_deployment(request)
        if deployment is None:
            return self
        return self._pools.get(deployment) or self._add(deployment)

    def _add(self, deployment: str) -> AppPool:
        url = self._servers.get(deployment)
        if url is None and ANY_DEPLOYMENT in self._servers:
            url = self._servers[ANY_DEPLOYMENT].replace(ANY_DEPLOYMENT, deployment)
        try:
            address = read_app_address(url or "")
        except ValueError:  # not every id is valid in a hostname
            return self
        if len(self._pools) >= _MAX_POOLS:
            for name, unused in list(self._pools.items()):
                if not unused.in_use and name not in self._servers:
                    del self._pools[name]
                    if watch := self._watches.pop(unused, None):
                        watch.cancel()
        provider = Provider(address) if self.provider is None else self.provider.for_server(address)
        pool = self._pools[deployment] = AppPool(address.host, address.port, provider=provider)
        if provider.check is not None or deployment in self._servers:
            # A templated server is discovered only when a request needs it, so assume that it is up
            # instead of rejecting that request.
            if deployment not in self._servers:
                pool.first_result.set()
            pool.fails_fast = True
            pool.on_change = lambda _: self.on_change(self.ready)
            self._watches[pool] = self._tasks.supervise(pool.watch, name="deployment checks")
        return pool

    def close(self) -> None:
        super().close()
        for pool in self._pools.values():
            pool.close()


def pool_for(
    to: tuple[str, int],
    servers: Mapping[str, str] | None,
    provider: Provider | None,
    *,
    http2: bool,
) -> AppPool:
    """Create the pool for the app at `to`, including any deployment servers."""
    if servers:
        return DeploymentPool(*to, servers, provider)
    return AppPool(*to, http2=http2, provider=provider)


def read_server(text: str) -> tuple[str, str]:
    """Parse `canary=http://127.0.0.1:8001`, or `http://model-{id}:8000` for all deployments.

    Return id and address. Raises ValueError.
    """
    deployment, equals, url = text.partition("=")
    if not equals or ":" in deployment:  # that = is part of the URL
        deployment, url = ANY_DEPLOYMENT, text
        if ANY_DEPLOYMENT not in text:
            raise ValueError(
                f"{quote_url(text)} must be ID=URL, or a URL with {ANY_DEPLOYMENT} in it"
            )
    else:
        check_id("deployment", deployment)
        url = expand_port(url.replace(ANY_DEPLOYMENT, deployment))
    try:
        read_app_address(url.replace(ANY_DEPLOYMENT, "x"))
    except ValueError as error:
        raise ValueError(f"{quote_url(text)} {error}") from None
    return deployment, url


def _requested_deployment(request: RequestHead) -> str | None:
    for line in request.lines:
        name, _, value = line.partition(b":")
        if name.lower() == DEPLOYMENT_HEADER:
            try:
                return check_id("deployment", value.strip(b" \t").decode("latin-1"))
            except ValueError:
                return None
    return None
