"""Collects an upload before it goes to the app, so that a slow visitor occupies no worker."""

import asyncio
import re
import time
from typing import Final

from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.sidecar.upstream import DOWN_PROBE_INTERVAL, AppConnection, AppPool

SMALL_BODY_BYTES: Final = 1_024
"""A body up to this size fits in one packet, so it does not trickle in."""
MAX_UPLOAD_BYTES: Final = 16 << 20
BUDGET_BYTES: Final = 64 << 20
RESTART_WAIT_SECONDS: Final = 10.0
"""How long an upload that its gateway cannot send again waits for a restarting app."""
_SLOW_SECONDS: Final = 1.0
_RESENDABLE_BYTES: Final = 65_536
"""A gateway keeps a copy of a body up to this size."""
_GRPC: Final = re.compile(rb"\r\ncontent-type:[ \t]*application/grpc", re.IGNORECASE)


class UploadBudget:
    """The memory for a host's uploads. Only received bytes count, as declaring a size is free."""

    def __init__(self) -> None:
        self.free = BUDGET_BYTES

    def begin(self, pool: AppPool, request: RequestHead, head: bytes) -> "Upload | None":
        """Return the upload that collects a request's body, or None if the body is streamed."""
        if not SMALL_BODY_BYTES < request.length <= MAX_UPLOAD_BYTES:
            return None
        # A prompt refusal lets the gateway try another host.
        if not pool.up or request.upgrade or _GRPC.search(head):
            return None
        return Upload(self, pool, request)


class Upload:
    """The collected part of a request body. Call `release` when the app has read it, or never will.

    Attributes:
        pool: where the request goes.
        is_collecting: the request has not been forwarded yet.
    """

    def __init__(self, budget: UploadBudget, pool: AppPool, request: RequestHead) -> None:
        self.pool = pool
        self.is_collecting = True
        self._budget = budget
        self._is_invited = request.expect  # by a 100 response, after which no gateway retries
        self._began_at = time.monotonic()
        self._body = bytearray()
        self._charged = 0

    def add(self, payload: bytes) -> bool:
        """Keep a part of the body. Return False if the request must be forwarded without the rest.

        No upload holds more than it leaves free, so large uploads leave room for smaller ones.
        """
        self._body += payload
        self._charged += len(payload)
        self._budget.free -= len(payload)
        return self._charged <= self._budget.free

    async def connect(self) -> AppConnection:
        """Open a connection to the app. Raises OSError."""
        was_slow = time.monotonic() - self._began_at > _SLOW_SECONDS
        if not (self._is_invited or (was_slow and self._charged > _RESENDABLE_BYTES)):
            return await self.pool.connect()
        # The app may have restarted or become busy meanwhile, and a refusal would lose the upload.
        deadline = time.monotonic() + RESTART_WAIT_SECONDS
        while True:
            try:
                _, connection = await self.pool.dial(lambda: AppConnection(self.pool))
            except OSError:
                if time.monotonic() >= deadline:
                    raise
                await asyncio.sleep(DOWN_PROBE_INTERVAL)
            else:
                return connection

    def send_to(self, app: AppConnection) -> None:
        """Send what was collected. It stays charged while it waits for a busy app."""
        body, self._body = bytes(self._body), bytearray()
        app.send_body(body)
        if app.transport.is_closing() or not app.transport.get_write_buffer_size():
            self.release()

    def release(self) -> None:
        """Return the memory to the budget."""
        self._budget.free += self._charged
        self._charged = 0
