"""Sends a remote gateway's usage to its sources, and fetches the spending of its tenants."""

import logging
import secrets
from typing import Final

from smartgw.features.credentials.remote.client import SourceClient, SourceUnavailable
from smartgw.features.models.usage import UsageUnavailable
from smartgw.features.models.usage_book import UsageBook
from smartgw.settings.gateway import Settings
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_REJECTED: Final = (400, 409, 413)
"""The statuses after which sending the same document again would not help."""

_log = logging.getLogger(__name__)


class UsageUploader:
    """Uploads usage documents. Create it on its event loop, and `close` it."""

    def __init__(self, settings: Settings) -> None:
        self._client = SourceClient(settings)
        self._source_count = len(settings.state.sources)
        self._run = secrets.token_hex(8)
        self._log = RateLimitedLogger(600.0, _log)

    async def upload(self, book: UsageBook) -> None:
        """Send the parts that have changed. A part that no source has received stays changed."""
        for part in book.take_changed():
            is_done = False
            try:
                await self._send(part.day, part.number, part.encode())
                is_done = True
            except SourceUnavailable as error:
                is_done = error.status in _REJECTED
                if not is_done:
                    self._log(logging.INFO, "retry", f"usage: will retry {part.day}: {error}")
                    return
                self._log(logging.WARNING, "rejected", f"usage: {part.day} was rejected: {error}")
            finally:
                if not is_done:  # includes cancellation at shutdown, which then uploads again
                    book.changed.add(part)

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

    async def _send(self, day: str, number: int, document: bytes) -> None:
        """Try each source once. Raises SourceUnavailable."""
        query: dict[str, str | int] = {"day": day, "run": self._run, "number": number}
        for remaining in reversed(range(self._source_count)):
            try:
                await self._client.submit_usage(query, document)
                return
            except SourceUnavailable as error:
                self._client.next_source()
                if not remaining or error.status in _REJECTED:
                    raise
