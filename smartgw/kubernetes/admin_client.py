"""The controller's client for the gateways' API."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlencode

from smartgw.base.permissions import TENANT_HEADER
from smartgw.client.client import LIST_PAGE_SIZE, ApiClient, ApiResponse, Body, send_api_request
from smartgw.client.errors import CommandError
from smartgw.features.apps.records import injects_secrets

logger = logging.getLogger(__name__)

_TIMEOUT: Final = 45.0


class Unavailable(Exception):
    """The API cannot be used at the moment. A write may or may not have been applied."""


class AdminClient:
    """Runs the command line's API client in a thread.

    Args:
        connect: Creates the client. It is called for each request, which rereads the token.
    """

    def __init__(self, connect: Callable[[], ApiClient], timeout: float = _TIMEOUT) -> None:
        self._connect = connect
        self._timeout = timeout

    def with_timeout(self, seconds: float) -> AdminClient:
        return AdminClient(self._connect, seconds)

    async def request(
        self,
        method: str,
        path: str,
        body: Body = None,
        headers: Mapping[str, str] | None = None,
        *,
        tenant: str | None = None,
    ) -> ApiResponse:
        """Send a request, log its warnings, and return the response.

        Args:
            tenant: The tenant whose permissions and quotas apply. Its 429 is returned like any
                other refusal, because it must not hold up the other tenants.

        Raises:
            Unavailable: There was no response, or its status is 401, 429 or at least 500.
        """
        if tenant is not None:
            headers = {**(headers or {}), TENANT_HEADER: tenant}
        try:
            gateway = self._connect().with_timeout(self._timeout).gateway
            response = await asyncio.to_thread(
                send_api_request, gateway, method, path, body, headers
            )
        except CommandError as error:
            raise Unavailable(str(error)) from None
        for warning in response.warnings if method != "GET" else ():
            logger.warning("%s", warning["message"])
        is_limited = response.status == HTTPStatus.TOO_MANY_REQUESTS and tenant is None
        if is_limited or response.status == HTTPStatus.UNAUTHORIZED or response.status >= 500:
            raise _unavailable(method, path, response)
        return response

    async def get(self, path: str) -> Any:
        """Return the body of a resource that must exist. Raises Unavailable."""
        response = await self.request("GET", path)
        if response.status != HTTPStatus.OK:
            raise _unavailable("GET", path, response)
        return response.body

    async def find(self, path: str) -> Any:
        """Return the body of a resource, or None if it does not exist. Raises Unavailable."""
        response = await self.request("GET", path)
        if response.status == HTTPStatus.NOT_FOUND:
            return None
        if response.status != HTTPStatus.OK:
            raise _unavailable("GET", path, response)
        return response.body

    async def list_all(
        self, path: str, key: str, filters: Mapping[str, str] | None = None
    ) -> list[Any]:
        """Return the items under `key` from all pages of a list. Raises Unavailable."""
        items = []
        cursor: str | None = ""
        while cursor is not None:
            query = urlencode({"limit": LIST_PAGE_SIZE, **(filters or {}), "cursor": cursor})
            page = await self.get(f"{path}?{query}")
            items += page[key]
            cursor = page["next_cursor"]
        return items

    async def named_policies(self) -> dict[tuple[str, str], bool]:
        """Return the value for `TranslationSettings.named_policies`. Raises Unavailable."""
        return {
            (item["tenant"], item["name"]): injects_secrets(item["plugins"])
            for item in await self.list_all("/api/v3/policies", "policies")
        }


def _unavailable(method: str, path: str, response: ApiResponse) -> Unavailable:
    resource = path.partition("?")[0]
    return Unavailable(f"{method} {resource} returned {response.status}: {response.error}")
