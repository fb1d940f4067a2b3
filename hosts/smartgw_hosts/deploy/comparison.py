"""Collects the evidence for a `Verdict`: the answers of an app's two versions to the same reads.

The old version answers every visitor meanwhile. The new version gets the host's own request for
`/`, and copies of a few reads. A read is copied only after the old version has answered it, so that
the copy can neither delay a visitor nor use up a one-time link. A read that was redirected is not
copied, because that is how a GET that changes something, such as a login's callback, usually ends.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import urlsplit

from smartgw_hosts.deploy.reads import get_home_page, send_read
from smartgw_hosts.deploy.verdict import Answer, ComparedRead, is_decided, is_file
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tasks import cancel_and_wait, wait_at_most

MAX_PAGES: Final = 10
MAX_FILES: Final = 5
"""Files have their own limit, so that the assets of one page do not crowd out other pages."""
COPY_SECONDS: Final = 3.0
"""How long the comparison waits for visitors."""
OLD_VERSION_TIMEOUT: Final = 20.0
_SOCKET_IO_POLL: Final = re.compile(rb"[?&]EIO=")


def may_repeat(request: RequestHead) -> bool:
    """Return whether a request is a read that can be sent again without harming its visitor."""
    is_read = request.method in (b"GET", b"HEAD") and not (request.length or request.upgrade)
    # A second poll would take the visitor's messages, or end the session.
    return is_read and _SOCKET_IO_POLL.search(request.target) is None


async def compare(
    old: AppPool | None, new: AppPool, *, url: str, timeout: float
) -> list[ComparedRead]:
    """Try a new version with reads until the verdict is certain, and return the finished ones.

    Args:
        old: The pool that is serving the visitors, if there is an old version.
        url: The app's public URL, or "" if it has none.
        timeout: Seconds that the new version has for each read. Its first page may be slow.
    """
    assert new.provider is not None
    comparison = _Comparison(old, new, timeout)
    # Visitors may use another of the app's hostnames, and the app may allow only that one.
    served_host = "" if old is None else old.served_host.decode("latin-1")
    host = served_host or urlsplit(url).netloc or new.provider.own_host
    try:
        comparison.request_home_page(host)
        if old is not None and old.ready and not (old.http2 or new.http2):
            await comparison.copy_reads(old)
        return await comparison.finish()
    finally:
        await cancel_and_wait(*comparison.tasks)


class _Comparison:
    def __init__(self, old: AppPool | None, new: AppPool, timeout: float) -> None:
        self.tasks: list[asyncio.Task[ComparedRead]] = []
        self._old = old
        self._new = new
        self._timeout = timeout
        self._check_path = ((new.provider and new.provider.check) or "").partition("?")[0]
        self._pages = 0
        self._files = 0
        self._has_enough = asyncio.Event()

    def request_home_page(self, host: str) -> None:
        self._start("/", lambda version, limit: get_home_page(version, host, limit), is_own=True)

    async def copy_reads(self, old: AppPool) -> None:
        old.on_served = self._copy
        try:
            await wait_at_most(self._has_enough, COPY_SECONDS)
        finally:
            old.on_served = None

    async def finish(self) -> list[ComparedRead]:
        while True:
            reads = [task.result() for task in self.tasks if task.done()]
            pending = [task for task in self.tasks if not task.done()]
            if is_decided(reads, len(pending)):
                return reads
            await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)

    def _copy(self, request: RequestHead, head: bytes) -> None:
        path = request.target.partition(b"?")[0].decode("latin-1")
        is_health_check = path != "/" and path == self._check_path
        if is_health_check or not may_repeat(request):
            return
        if is_file(path):
            if self._files == MAX_FILES:
                return
            self._files += 1
        else:
            if self._pages == MAX_PAGES:
                return
            self._pages += 1
            if self._pages == MAX_PAGES:
                self._has_enough.set()
        self._start(path, lambda version, limit: send_read(version, request, head, limit))

    def _start(
        self,
        path: str,
        send: Callable[[AppPool, float], Awaitable[Answer]],
        *,
        is_own: bool = False,
    ) -> None:
        async def read() -> ComparedRead:
            new, old = await send(self._new, self._timeout), None
            # Even after a visitor's success, because something that both use may have failed since.
            if not new.is_good and self._old is not None:
                old = await send(self._old, min(self._timeout, OLD_VERSION_TIMEOUT))
            return ComparedRead(path=path, new=new, old=old, is_own=is_own)

        self.tasks.append(asyncio.create_task(read(), name="sidecar-comparison"))
