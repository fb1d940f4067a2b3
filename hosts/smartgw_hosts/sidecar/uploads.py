"""Collects an upload before it goes to the app, so that a slow visitor occupies no worker."""

import asyncio
import re
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from smartgw_hosts.http.heads import CHUNKED, RequestHead
from smartgw_hosts.sidecar.app_connection import AppConnection, Client
from smartgw_hosts.sidecar.spool import Spool, SpoolSpace
from smartgw_hosts.sidecar.upstream import DOWN_PROBE_INTERVAL, AppPool

MAX_UPLOAD_BYTES: Final = 16 << 20
BUDGET_BYTES: Final = 64 << 20
DISK_BUDGET_BYTES: Final = 1 << 30
CHUNKED_SECONDS: Final = 1.0
"""A chunked body that stays open for longer may be a stream, whose sender waits for answers."""
STALE_SECONDS: Final = 10.0
"""After this much silence, a visitor may have sent an upload again over another connection."""
RESTART_WAIT_SECONDS: Final = 10.0
"""How long an upload that its gateway cannot send again waits for a restarting app."""
_SLOW_SECONDS: Final = 1.0
_RESENDABLE_BYTES: Final = 65_536
"""A gateway keeps a copy of a body up to this size."""
_STREAMED: Final = re.compile(
    rb"\r\n(?:content-type:[ \t]*application/grpc"
    # Resumable uploads: tus, the IETF's drafts, Google's protocol, and parts with a byte range.
    rb"|(?:tus-resumable|upload-(?:offset|complete|incomplete)|x-goog-upload-command|content-range):)",
    re.IGNORECASE,
)
_CODING_LINE: Final = re.compile(rb"\r\ntransfer-encoding:[^\r]*", re.IGNORECASE)


class UploadBudget(SpoolSpace):
    """A host's uploads, and the room that they share.

    Attributes:
        collecting: the uploads that have not been forwarded, each with the function that does so.
        deliveries: the tasks that take abandoned uploads to the app.
    """

    def __init__(self) -> None:
        super().__init__(BUDGET_BYTES, DISK_BUDGET_BYTES)
        self.collecting: dict[Upload, Callable[[], None]] = {}
        self.deliveries: set[asyncio.Task[AppConnection]] = set()

    def begin(
        self, pool: AppPool, request: RequestHead, head: bytes, forward: Callable[[], None]
    ) -> Upload | None:
        """Return the upload that collects a request's body, or None if the body is streamed.

        Args:
            head: the request head for the app.
            forward: called once, when the request must go to the app.
        """
        if request.length != CHUNKED and not 0 < request.length <= MAX_UPLOAD_BYTES:
            return None
        # A prompt refusal lets the gateway try another host.
        if not pool.up or request.upgrade or _STREAMED.search(head):
            return None
        upload = Upload(self, pool, request, head)
        self.collecting[upload] = forward
        return upload

    def collecting_for(self, pool: AppPool) -> list[Upload]:
        """Return the uploads that are being collected for a pool."""
        return [upload for upload in self.collecting if upload.pool is pool]


class Upload:
    """A request whose body is being collected.

    It ends with `send_to`, `withdraw`, `abandon` or `release`.
    """

    def __init__(
        self, budget: UploadBudget, pool: AppPool, request: RequestHead, head: bytes
    ) -> None:
        self._budget = budget
        self._pool = pool
        self._request = request
        self._head = head
        self._is_invited = request.expect  # by a 100 response, after which no gateway retries
        self._began_at = self._received_at = time.monotonic()
        self._spool = Spool(budget)
        self._is_complete = False
        self._probe: asyncio.Task[AppConnection] | None = None
        self._timer: asyncio.TimerHandle | None = None
        if request.length == CHUNKED:
            self._timer = asyncio.get_running_loop().call_later(CHUNKED_SECONDS, self.forward)

    @property
    def is_collecting(self) -> bool:
        """Whether the request has not been forwarded yet."""
        return self in self._budget.collecting

    @property
    def pool(self) -> AppPool:
        """Where the request goes, which changes if its container is replaced."""
        return self._pool.for_request(self._request)

    def check_app(self, on_result: Callable[[bool], None]) -> None:
        """Report whether to go on collecting, unless the upload is forwarded or released first.

        A quiet app may have stopped unnoticed, and a gateway can take a large or invited upload to
        another host only if the refusal comes at its start.
        """
        is_resendable = not self._is_invited and 0 < self._request.length <= _RESENDABLE_BYTES
        # An open connection shows that the app runs, and a TLS handshake is too costly for this.
        if is_resendable or self._pool.in_use or self._pool.tls is not None:
            on_result(True)
        else:
            self._probe = asyncio.create_task(self._pool.connect())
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
            on_result(is_up or self._spool.size > _RESENDABLE_BYTES)

    def add(self, payload: bytes) -> None:
        """Keep a part of the body. Without room for more, forward the request as it is."""
        self._received_at = time.monotonic()
        self._spool.append(payload)
        if self._spool.size > MAX_UPLOAD_BYTES or not self._spool.make_room():
            self.forward()

    def end(self, payload: bytes, trailers: list[bytes]) -> None:
        """Add the last part of the body, and forward the request."""
        self._spool.append(payload)
        self._is_complete = True
        request = self._request
        # Many WSGI apps take a body without a length for an empty one. Trailers need chunks.
        if request.length == CHUNKED and not trailers:
            self._request = request.copy(
                request.method, request.target, request.authority, request.lines
            )
            self._request.length = self._spool.size
            self._head = _CODING_LINE.sub(b"\r\nContent-Length: %d" % self._spool.size, self._head)
        self.forward()

    def forward(self) -> None:
        """Stop collecting. The rest of the body is streamed."""
        if (forward := self._stop_collecting()) is not None:
            forward()

    def _stop_collecting(self) -> Callable[[], None] | None:
        if self._timer is not None:
            self._timer.cancel()
        return self._budget.collecting.pop(self, None)

    async def connect(self) -> AppConnection:
        """Open a connection to the app. Raises OSError."""
        was_slow = time.monotonic() - self._began_at > _SLOW_SECONDS
        if not (self._is_invited or (was_slow and self._spool.size > _RESENDABLE_BYTES)):
            return await self.pool.connect()
        # The app may have restarted or become busy meanwhile, and a refusal may lose the upload.
        deadline = time.monotonic() + RESTART_WAIT_SECONDS
        while True:
            pool = self.pool
            try:
                _, connection = await pool.dial(partial(AppConnection, pool))
            except OSError:
                if pool.is_closed or time.monotonic() >= deadline:
                    raise
                await asyncio.sleep(DOWN_PROBE_INTERVAL)
            else:
                return connection

    def send_to(self, app: AppConnection, client: Client | None) -> None:
        """Send the head and what was collected. The response goes to `client`."""
        app.send_request(client, self._request, self._head)
        app.send_spool(self._spool)

    def abandon(self) -> None:
        """Give the app what has arrived from a visitor who has left, so that it can resume there.

        After a long silence, that could overwrite what the visitor has sent again in the meantime.
        A Unix socket has no reset to mark the body as incomplete. A complete request is canceled,
        like any other.
        """
        provider = self._pool.provider
        can_reset = provider is None or not provider.address.socket
        is_recent = time.monotonic() - self._received_at < STALE_SECONDS
        is_partial = not self._is_complete and self._spool.size not in (0, self._request.length)
        if not (is_partial and is_recent and can_reset):
            self.release()
            return
        self._stop_collecting()
        delivery = asyncio.create_task(self.pool.connect())
        self._budget.deliveries.add(delivery)
        delivery.add_done_callback(self._deliver_abandoned)

    def _deliver_abandoned(self, delivery: asyncio.Task[AppConnection]) -> None:
        self._budget.deliveries.discard(delivery)
        if delivery.cancelled() or delivery.exception() is not None:
            self.release()
        else:
            self.send_to(delivery.result(), None)
            delivery.result().break_off()

    def withdraw(self) -> Spool:
        """End the upload without the app, and return what was collected."""
        self._stop_collecting()
        if self._probe is not None:
            self._probe.cancel()
        return self._spool

    def release(self) -> None:
        """Discard the request."""
        self.withdraw().close()
