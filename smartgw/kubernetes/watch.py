"""Keeps a local copy of every Kubernetes object that the controller reads."""

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Final

from smartgw.kubernetes.objects import (
    GATEWAY_GROUP,
    KINDS,
    OBJECT_NAME,
    Key,
    Manifest,
    Objects,
    Observed,
    parse,
)
from smartgw_hosts.containers.kubernetes.client import ApiError, Client, Resource
from smartgw_hosts.containers.kubernetes.mirror import Mirror

RESOURCES: Final = {
    name: Resource(kind.api_version, name, kind.plural) for name, kind in KINDS.items()
}

_QUERIES: Final = {
    "Secret": {"fieldSelector": "type=kubernetes.io/tls"},
    # The slices of pods change all the time, and only the agents need them.
    "EndpointSlice": {
        "labelSelector": "endpointslice.kubernetes.io/managed-by!=endpointslice-controller.k8s.io"
    },
}
_ALPHA_TLS_POLICIES: Final = replace(
    RESOURCES["BackendTLSPolicy"], api_version=f"{GATEWAY_GROUP}/v1alpha3"
)
"""The only version before Gateway API 1.4. Ignoring these policies would mean sending plaintext."""
_CONCURRENT_READS: Final = 8


class Watch:
    """The mirrors of all kinds. A kind whose CRD is not installed has no objects."""

    def __init__(self, client: Client, *, on_change: Callable[[], None]) -> None:
        self._client = client
        self._mirrors = {
            kind: Mirror(
                resource,
                parse=partial(parse, resource.kind),
                on_change=on_change,
                query=_QUERIES.get(kind),
                optional=resource.api_version.startswith("gateway."),
            )
            for kind, resource in {"alpha": _ALPHA_TLS_POLICIES, **RESOURCES}.items()
            if kind != "ConfigMap"
        }
        self._named: dict[str, dict[Key, Manifest | None]] = {"Secret": {}, "ConfigMap": {}}

    async def run(self) -> None:
        """Keep the copy current until canceled."""
        async with asyncio.TaskGroup() as tasks:
            for mirror in self._mirrors.values():
                tasks.create_task(mirror.run(self._client))

    @property
    def complete(self) -> bool:
        """Whether every kind has been listed, and no watch has failed since."""
        return all(mirror.listed and not mirror.failing for mirror in self._mirrors.values())

    def observed(self, kind: str) -> Mapping[Key, Observed]:
        """Return the objects of one kind. The mapping may change at any `await`."""
        return self._mirrors[kind].objects

    def objects(self) -> Objects:
        """Return a snapshot of all objects."""
        return Objects.of(
            observed.manifest
            for mirror in self._mirrors.values()
            for observed in mirror.objects.values()
        )

    async def named(self, kind: str, keys: Collection[Key], *, reread: bool) -> dict[Key, Manifest]:
        """Return those of the named Secrets or ConfigMaps that exist. Raises ApiError.

        Only TLS Secrets are mirrored, so that the cluster's other Secrets and its ConfigMaps never
        enter this process unless an object names them.
        """
        known = {key: item for key, item in self._named[kind].items() if key in keys}
        self._named[kind] = known
        due = [key for key in keys if reread or key not in known]
        for start in range(0, len(due), _CONCURRENT_READS):
            batch = due[start : start + _CONCURRENT_READS]
            items = await asyncio.gather(*(self._read(kind, key) for key in batch))
            known.update(zip(batch, items, strict=True))
        return {key: item for key, item in known.items() if item is not None}

    async def _read(self, kind: str, key: Key) -> Manifest | None:
        # The name comes from an annotation, and must not lead to another path.
        if not all(map(OBJECT_NAME.fullmatch, key)):
            return None
        try:
            item = await self._client.request("GET", RESOURCES[kind].path(*key))
        except ApiError as error:
            if error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):
                return None
            if error.status == HTTPStatus.INTERNAL_SERVER_ERROR:
                # One Secret that cannot be decrypted must not block all other objects.
                return self._named[kind].get(key)
            raise
        return parse(kind, item).manifest
