"""Collects an upload before it goes to the app, so that a slow visitor occupies no worker."""

import asyncio
import re
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.sidecar.app_connection import AppConnection
from smartgw_hosts.sidecar.upstream import DOWN_PROBE_INTERVAL, AppPool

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

    def begin(self, pool: AppPool, request: RequestHead, head: bytes) -> Upload | None:
        """Return the upload that collects a request's body, or None if the body is streamed."""
        if not 0 < request.length <= MAX_UPLOAD_BYTES:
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
        self._length = request.length
        self._began_at = time.monotonic()
        self._body = bytearray()
        self._charged = 0
        self._probe: asyncio.Task[AppConnection] | None = None

    def check_app(self, on_result: Callable[[bool], None]) -> None:
        """Report whether to go on collecting, unless the upload is forwarded or released first.

        A quiet app may have stopped unnoticed, and a gateway can take a large or invited upload to
        another host only if the refusal comes at its start.
        """
        is_resendable = not self._is_invited and self._length <= _RESENDABLE_BYTES
        # An open connection shows that the app runs, and a TLS handshake is too costly for this.
        if is_resendable or self.pool.in_use or self.pool.tls is not None:
            on_result(True)
        else:
            self._probe = asyncio.create_task(self.pool.connect())
            self._probe.add_done_callback(partial(self._on_probed, on_result))

    def _on_probed(
        self, on_result: Callable[[bool], None], probe: asyncio.Task[AppConnection]
    ) -> None:
        if probe.cancelled():
            return
        is_up = probe.exception() is None
        if is_up:
            probe.result().release(clean=False)  # an idle connection would occupy a worker
        if self.is_collecting:
            on_result(is_up or self._charged > _RESENDABLE_BYTES)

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
        self.is_collecting = False
        if self._probe is not None:
            self._probe.cancel()
        self._budget.free += self._charged
        self._charged = 0
