"""Keeps a local copy of all objects of one kind."""

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Final

from smartgw_hosts.backoff import Backoff
from smartgw_hosts.containers.kubernetes.client import ApiError, Client, Object, Resource
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

logger = logging.getLogger(__name__)

Key = tuple[str, str]
"""An object's namespace, which is empty if it has none, and its name."""

_MIN_DELAY: Final = 0.5
_MAX_DELAY: Final = 8.0


class Mirror[T]:
    """Lists and watches a resource, and lists it again after any failure.

    Each list replaces the whole set, because a watch does not report what was deleted while it was
    disconnected. While the API server is unavailable, the last known objects remain.

    Args:
        parse: reduces an object to what the caller needs, or returns None to leave it out.
        on_change: called after the first list, and whenever `objects` has changed.
        query: a `labelSelector` or `fieldSelector`.
        namespace: the only namespace to watch, or empty for all.
        optional: whether a resource that the server does not know counts as having no objects.

    Attributes:
        objects: the results of `parse`.
        listed: whether `objects` has been filled at least once.
        failing: whether `objects` may be outdated because of an error.
    """

    def __init__(
        self,
        resource: Resource,
        *,
        parse: Callable[[Object], T | None],
        on_change: Callable[[], None],
        query: Mapping[str, str] | None = None,
        namespace: str = "",
        optional: bool = False,
    ) -> None:
        self.objects: dict[Key, T] = {}
        self.listed = False
        self.failing = False
        self._resource = resource
        self._parse = parse
        self._on_change = on_change
        self._query = query or {}
        self._namespace = namespace
        self._optional = optional
        self._version = ""
        self._log = RateLimitedLogger(60, logger)

    async def run(self, client: Client) -> None:
        """Keep `objects` current until canceled."""
        backoff = Backoff(_MIN_DELAY, _MAX_DELAY)
        while True:
            try:
                await self._list(client)
                if self.failing:
                    logger.info("listed Kubernetes %s again", self._resource.plural)
                    self.failing = False
                while True:
                    await self._watch(client)
                    backoff.reset()
                    await asyncio.sleep(0.05)  # A proxy might end every watch immediately.
            except ApiError as error:
                if self._optional and error.status == HTTPStatus.NOT_FOUND:
                    self.failing = False
                    self._replace({})
                elif error.status != HTTPStatus.GONE:  # An expired version is routine.
                    self.failing = True
                    self._log(logging.WARNING, str(error.status), self._describe(error))
            # The jitter keeps the agents of all nodes from listing at the same moment.
            await asyncio.sleep(backoff.next_delay() * random.uniform(0.5, 1))

    async def _list(self, client: Client) -> None:
        objects = {}
        async for page in client.pages(self._resource.path(self._namespace), self._query):
            self._version = page["metadata"]["resourceVersion"]
            for item in page["items"] or ():
                if (value := self._parse(item)) is not None:
                    objects[_key(item)] = value
        self._replace(objects)

    def _replace(self, objects: dict[Key, T]) -> None:
        if not self.listed or objects != self.objects:
            self.objects = objects
            self.listed = True
            self._on_change()

    async def _watch(self, client: Client) -> None:
        changes = client.watch(
            self._resource.path(self._namespace), self._query, version=self._version
        )
        async with contextlib.aclosing(changes):
            async for change, item in changes:
                self._version = item["metadata"]["resourceVersion"]
                if change != "BOOKMARK":
                    self._store(_key(item), None if change == "DELETED" else self._parse(item))

    def _store(self, key: Key, value: T | None) -> None:
        if value == self.objects.get(key):
            return
        if value is None:
            del self.objects[key]
        else:
            self.objects[key] = value
        self._on_change()

    def _describe(self, error: ApiError) -> str:
        plural = self._resource.plural
        if error.status == HTTPStatus.FORBIDDEN:
            role = f"a Role in namespace {self._namespace}" if self._namespace else "a ClusterRole"
            advice = f"grant this account list and watch on {plural} with {role}"
        elif error.status == HTTPStatus.UNAUTHORIZED:
            advice = "check that the token or client certificate is still valid"
        else:
            advice = "retrying, and keeping the last known state" if self.listed else "retrying"
        return f"cannot watch Kubernetes {plural}: {error}; {advice}"


def _key(item: Object) -> Key:
    return item["metadata"].get("namespace", ""), item["metadata"]["name"]
