"""Sends the calls of a model to the server of their deployment (contract 13.18)."""

from collections.abc import Mapping
from typing import Final

from smartgw_hosts.guard import DEPLOYMENT_FIELD
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.protocol.addresses import AddressRefused, parse_address
from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import AppPool

ANY: Final = "{id}"
"""Stands for the id in an address for all deployments."""
_MOST_POOLS: Final = 256


class DeploymentPool(AppPool):
    """The connections to an app, and to the servers of deployments.

    `servers` has the address of each deployment by its id. That of `ANY` is for all others, with
    their id in it. Calls without a server go to the app. `provider` is for these only.
    """

    def __init__(
        self, host: str, port: int, servers: Mapping[str, str], provider: Provider | None
    ) -> None:
        super().__init__(host, port, provider=provider)
        self._servers = servers
        self._pools: dict[str, AppPool] = {}

    def serving(self, request: RequestHead) -> AppPool:
        deployment = _deployment_of(request)
        if deployment is None:
            return self
        return self._pools.get(deployment) or self._add(deployment)

    def _add(self, deployment: str) -> AppPool:
        url = self._servers.get(deployment)
        if url is None and ANY in self._servers:
            url = self._servers[ANY].replace(ANY, deployment)
        try:
            address = parse_address(url or "")
        except AddressRefused:  # not every id can stand in a hostname
            return self
        if len(self._pools) >= _MOST_POOLS:
            self._pools = {name: pool for name, pool in self._pools.items() if pool.in_use}
        pool = self._pools[deployment] = AppPool(address.host, address.port)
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
    """Return the pool for the app at a host and port, with these servers of deployments."""
    if servers:
        return DeploymentPool(*to, servers, provider)
    return AppPool(*to, http2=http2, provider=provider)


def read_server(text: str) -> tuple[str, str]:
    """Parse `canary=http://127.0.0.1:8001`, or `http://model-{id}:8000` for all deployments.

    Return id and address. Raises ValueError.
    """
    deployment, equals, url = text.partition("=")
    if not equals:
        deployment, url = ANY, text
        if ANY not in text:
            raise ValueError(f"{text[:80]!a} must be ID=URL, or a URL with {ANY} in it")
    else:
        check_id("deployment", deployment)
    if parse_address(url.replace(ANY, "x")).scheme != "http":
        raise ValueError(f"{text[:80]!a}: must be http, since models are near")
    return deployment, url


def _deployment_of(request: RequestHead) -> str | None:
    for line in request.lines:
        name, _, value = line.partition(b":")
        if name.lower() == DEPLOYMENT_FIELD:
            try:
                return check_id("deployment", value.strip(b" \t").decode("latin-1"))
            except ValueError:
                return None
    return None
