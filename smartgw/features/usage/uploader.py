"""Sends a remote gateway's usage to its sources, and fetches the spending of its tenants."""

import logging
import secrets
from typing import Final

from smartgw.features.credentials.remote.client import SourceClient, SourceUnavailable
from smartgw.features.usage.book import Part
from smartgw.features.usage.formats import UsageUnavailable
from smartgw.settings.gateway import Settings
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_REJECTED: Final = (400, 409, 413)
"""The statuses after which sending the same document again would not help."""
_KEY_FIELDS: Final = ("day", "run", "number")

_log = logging.getLogger(__name__)


class UsageUploader:
    """Uploads usage documents. Create it on its event loop, and `close` it."""

    def __init__(self, settings: Settings) -> None:
        self._client = SourceClient(settings)
        self._source_count = len(settings.state.sources)
        self._run = secrets.token_hex(8)
        self._log = RateLimitedLogger(600.0, _log)

    def key_of(self, part: Part) -> str:
        """Return the key under which this process submits a part."""
        return f"{part.day}.{self._run}.{part.number}"

    async def upload(self, key: str, document: bytes) -> None:
        """Submit a document, even one of an earlier process.

        Raises:
            UsageUnavailable: It should be submitted again later.
        """
        try:
            await self._send(key, document)
        except SourceUnavailable as error:
            if error.status not in _REJECTED:
                raise UsageUnavailable(str(error)) from None
            self._log(logging.WARNING, "rejected", f"usage: {key} was rejected: {error}")

    async def fetch_spending(self, cursor: str) -> bytes:
        """Return the totals that have changed since `cursor`. Raises UsageUnavailable."""
        url = self._client.url
        try:
            return await self._client.fetch_spending(cursor)
        except SourceUnavailable as error:
            if self._client.url == url:  # otherwise an upload has already switched
                self._client.next_source()
            raise UsageUnavailable(str(error)) from None

    async def close(self) -> None:
        """Close the connections."""
        await self._client.close()

    async def _send(self, key: str, document: bytes) -> None:
        """Try each source once. Raises SourceUnavailable."""
        query: dict[str, str | int] = dict(zip(_KEY_FIELDS, key.split("."), strict=False))
        for remaining in reversed(range(self._source_count)):
            try:
                await self._client.submit_usage(query, document)
                return
            except SourceUnavailable as error:
                self._client.next_source()
                if not remaining or error.status in _REJECTED:
                    raise
