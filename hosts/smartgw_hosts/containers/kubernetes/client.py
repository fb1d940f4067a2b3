"""A client for any resource of the Kubernetes API. Objects are plain decoded JSON."""

import contextlib
import hashlib
import json
import random
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any, Final, Self

import aiohttp
from aiohttp.http import HttpProcessingError

from smartgw_hosts.containers.kubernetes.credentials import Credentials

type Object = dict[str, Any]

_TIMEOUT: Final = 30
_WATCH_SECONDS: Final = (30, 60)
"""The range of a watch's duration. Short watches reveal a connection that has silently died."""
_PAGE_SIZE: Final = 500
_MAX_OBJECT_BYTES: Final = 8 << 20
_MAX_EVENT_MESSAGE: Final = 1024


class ApiError(Exception):
    """A request failed. `status` is the HTTP status, or 0 if there was no usable response."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class Resource:
    """A kind of object, such as `Resource("coordination.k8s.io/v1", "Lease", "leases")`."""

    api_version: str
    kind: str
    plural: str

    def path(self, namespace: str = "", name: str = "") -> str:
        """Return the path of all objects, of those in a namespace, or of one object."""
        root = "apis" if "/" in self.api_version else "api"
        scope = f"namespaces/{namespace}" if namespace else ""
        return "/" + "/".join(filter(None, (root, self.api_version, scope, self.plural, name)))


SERVICES: Final = Resource("v1", "Service", "services")
ENDPOINT_SLICES: Final = Resource("discovery.k8s.io/v1", "EndpointSlice", "endpointslices")
CONFIG_MAPS: Final = Resource("v1", "ConfigMap", "configmaps")
EVENTS: Final = Resource("v1", "Event", "events")


class Client:
    """Sends requests to an API server. Use it with `async with`. All methods raise `ApiError`."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._credentials.tls),
            headers={"User-Agent": "smartgw"},
            read_bufsize=_MAX_OBJECT_BYTES // 2,  # A line may be twice as long as the buffer.
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def request(
        self,
        method: str,
        path: str,
        body: Object | None = None,
        *,
        query: Mapping[str, str] | None = None,
    ) -> Object:
        """Send a request and return the response. The body of a PATCH is a JSON merge patch."""
        async with self._send(method, path, body=body, query=query) as response:
            result: Object = json.loads(await response.read())
            return result

    async def patch(self, path: str, changes: Object) -> Object:
        """Merge changes into an object (RFC 7386). Append `/status` to change its status.

        If the changes include `metadata.resourceVersion`, a concurrent write causes status 409.
        """
        return await self.request("PATCH", path, changes)

    async def pages(self, path: str, query: Mapping[str, str]) -> AsyncIterator[Object]:
        """Yield the pages of a consistent list. Each has `items` and `metadata.resourceVersion`."""
        query = {**query, "limit": str(_PAGE_SIZE)}
        while True:
            page = await self.request("GET", path, query=query)
            yield page
            if not (token := page["metadata"].get("continue")):
                return
            query = {**query, "continue": token}

    async def watch(
        self, path: str, query: Mapping[str, str], *, version: str
    ) -> AsyncGenerator[tuple[str, Object]]:
        """Yield the type and object of each change after `version`, for up to a minute."""
        seconds = random.randint(*_WATCH_SECONDS)
        query = {
            **query,
            "watch": "true",
            "resourceVersion": version,
            "allowWatchBookmarks": "true",
            "timeoutSeconds": str(seconds),
        }
        async with self._send("GET", path, query=query, seconds=seconds + 10) as response:
            async for line in response.content:
                event = json.loads(line)
                if event["type"] == "ERROR":
                    raise ApiError(event["object"]["code"], event["object"]["message"])
                yield event["type"], event["object"]

    async def warn(
        self, resource: Resource, metadata: Mapping[str, Any], *, reason: str, message: str
    ) -> None:
        """Record a warning Event about the object with this `namespace`, `name` and `uid`.

        The Event's name is derived from its content, so that repeating a warning, even from other
        nodes, has no effect until the Event expires.
        """
        target = {key: metadata[key] for key in ("namespace", "name", "uid") if key in metadata}
        digest = hashlib.sha256(f"{target['uid']} {reason} {message}".encode()).hexdigest()
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        event = {
            "metadata": {"name": f"smartgw.{digest[:32]}"},
            "involvedObject": {"apiVersion": resource.api_version, "kind": resource.kind, **target},
            "type": "Warning",
            "reason": reason,
            "message": message[:_MAX_EVENT_MESSAGE],
            "source": {"component": "smartgw"},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }
        try:
            await self.request("POST", EVENTS.path(target.get("namespace", "default")), event)
        except ApiError as error:
            if error.status != HTTPStatus.CONFLICT:
                raise

    @contextlib.asynccontextmanager
    async def _send(
        self,
        method: str,
        path: str,
        *,
        body: Object | None = None,
        query: Mapping[str, str] | None = None,
        seconds: float = _TIMEOUT,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        server = self._credentials.server
        media_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        try:
            async with self._session.request(
                method,
                server + path,
                params=query,
                json=body,
                headers={**self._credentials.headers(), "Content-Type": media_type},
                server_hostname=self._credentials.server_name,
                timeout=aiohttp.ClientTimeout(total=seconds, sock_connect=5),
                allow_redirects=False,
            ) as response:
                if response.status >= HTTPStatus.MULTIPLE_CHOICES:
                    raise ApiError(response.status, await _error_message(response))
                yield response
        except (aiohttp.ClientError, HttpProcessingError, OSError, ValueError) as error:
            detail = str(error) or type(error).__name__
            raise ApiError(0, f"the request to {server} failed: {detail}") from error


async def _error_message(response: aiohttp.ClientResponse) -> str:
    try:
        message = json.loads(await response.read())["message"]
    except KeyError, TypeError, ValueError:
        message = response.reason
    return f"HTTP {response.status}: {message}"
