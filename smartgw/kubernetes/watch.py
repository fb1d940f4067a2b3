"""Keeps a local copy of every Kubernetes object that the controller reads."""

import asyncio
import re
from collections.abc import Callable, Collection, Mapping
from functools import partial
from http import HTTPStatus
from typing import Final

from smartgw.kubernetes.objects import KINDS, Key, Manifest, Objects, Observed, parse
from smartgw_hosts.containers.kubernetes.client import ApiError, Client, Resource
from smartgw_hosts.containers.kubernetes.mirror import Mirror

RESOURCES: Final = {
    name: Resource(kind.api_version, name, kind.plural) for name, kind in KINDS.items()
}

_QUERIES: Final = {"Secret": {"fieldSelector": "type=kubernetes.io/tls"}}
_CONCURRENT_READS: Final = 8
_OBJECT_NAME: Final = re.compile(r"[a-z0-9][a-z0-9.-]{0,252}")


class Watch:
    """The mirrors of all kinds. A kind whose CRD is not installed has no objects."""

    def __init__(self, client: Client, *, on_change: Callable[[], None]) -> None:
        self._client = client
        self._mirrors = {
            kind: Mirror(
                resource,
                parse=partial(parse, kind),
                on_change=on_change,
                query=_QUERIES.get(kind),
                optional=resource.api_version.startswith("gateway."),
            )
            for kind, resource in RESOURCES.items()
        }
        self._secrets: dict[Key, Manifest | None] = {}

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

    async def secrets(self, keys: Collection[Key], *, reread: bool) -> dict[Key, Manifest]:
        """Return those of the named Secrets that exist. Raises ApiError.

        Only TLS Secrets are mirrored, so that the cluster's other Secrets never enter this process
        unless an object names them.
        """
        self._secrets = {key: self._secrets[key] for key in keys if key in self._secrets}
        due = [key for key in keys if reread or key not in self._secrets]
        for start in range(0, len(due), _CONCURRENT_READS):
            batch = due[start : start + _CONCURRENT_READS]
            secrets = await asyncio.gather(*map(self._read_secret, batch))
            self._secrets.update(zip(batch, secrets, strict=True))
        return {key: secret for key, secret in self._secrets.items() if secret is not None}

    async def _read_secret(self, key: Key) -> Manifest | None:
        # The name comes from an annotation, and must not lead to another path.
        if not all(map(_OBJECT_NAME.fullmatch, key)):
            return None
        try:
            item = await self._client.request("GET", RESOURCES["Secret"].path(*key))
        except ApiError as error:
            if error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):
                return None
            if error.status == HTTPStatus.INTERNAL_SERVER_ERROR:
                # One Secret that cannot be decrypted must not block all other objects.
                return self._secrets.get(key)
            raise
        return parse("Secret", item).manifest
