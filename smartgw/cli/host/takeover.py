"""How a new process of a host's service replaces the running one, which `reload` starts it for.

1. The new process connects to the gateways, or listens on the same port as the old one.
2. It tells systemd that it is the service's main process, and sends SIGUSR1 to the old one.
3. The old process takes no more requests, finishes those that it has, and exits.
"""

import asyncio
import logging
import os
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from smartgw.base.os import notify
from smartgw.cli.host import neighbors, processes
from smartgw.cli.host.options import Direct, Host
from smartgw.cli.host.processes import Process
from smartgw.cli.host.unit import TAKEOVER_VARIABLE, TOKEN_FILE_NAME
from smartgw.cli.host.upstream import pool_from
from smartgw_hosts import system
from smartgw_hosts.deploy.control import accepting_deploys
from smartgw_hosts.sidecar.drain import Drain, describe
from smartgw_hosts.sidecar.upstream import AppPool

_POLL_SECONDS: Final = 0.01
_RETIRE_SECONDS: Final = 5.0
"""How long a tunneled process takes to learn from a gateway that it has been replaced."""

_log = logging.getLogger("smartgw.host")


def service_directory(host: Host) -> Path | None:
    """Return the directory of the service that this process belongs to, if there is one."""
    options = host.options
    is_serving = system.IS_LINUX and notify.is_expected() and not (options.install or options.check)
    has_own_token = options.join_file == host.key.with_name(TOKEN_FILE_NAME)
    return host.key.parent if is_serving and has_own_token else None


class Takeover:
    """This process's part in replacing its predecessor, and in being replaced.

    Outside a service, neither happens. Use this with `async with`.
    """

    def __init__(self, host: Host, pool: AppPool | None, drain: Drain) -> None:
        self._drain = drain
        self._is_replaced = asyncio.Event()
        self._host = host
        self._pool = pool
        self._directory = service_directory(host)
        self._stack = AsyncExitStack()
        self._reload_pipe = os.environ.pop(TAKEOVER_VARIABLE, None)
        self._old_pid = int(os.environ.get("MAINPID", 0)) if self._reload_pipe else 0
        self._old = self._others().get(self._old_pid)
        self.is_complete = False
        self._own = Process(
            pid=os.getpid(),
            options=[word for word in sys.argv if word.startswith("--")],
            apps=sorted(host.apps),
            http2=host.options.http2,
            listen_port=host.connection.listen.port
            if isinstance(host.connection, Direct)
            else None,
            app_port=None if host.provider is None else host.address.port,
        )

    @property
    def has_predecessor(self) -> bool:
        return bool(self._old_pid)

    @property
    def shares_port(self) -> bool:
        """Whether this process and its predecessor may listen on their port together."""
        return self._old is not None and self._own.can_share_port(self._old)

    @property
    def must_free_port(self) -> bool:
        """Whether this process's successor waits for the port, because it cannot share it."""
        return any(
            other.listen_port == self._own.listen_port and not self._own.can_share_port(other)
            for other in self._others().values()
        )

    def _others(self) -> dict[int, Process]:
        found = {} if self._directory is None else processes.running(self._directory)
        return {
            pid: each for pid, each in found.items() if pid != os.getpid() and not each.is_retired
        }

    async def __aenter__(self) -> Takeover:
        if self._directory is not None:
            system.on_retire_signal(self._is_replaced.set)
            self._stack.enter_context(processes.registered(self._directory, self._own))
        provider = self._host.provider
        if provider is not None and self._old and self._old.app_port != provider.address.port:
            provider.loopbacks.unsettle(provider.address.port)
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        # An interrupted drain has not counted what it leaves unfinished.
        if self._directory is not None and self._drain.is_replaced and error_type is None:
            processes.report_cut(self._directory, self._own.pid, describe(self._drain.cut.values()))
        await self._stack.aclose()

    async def complete(self, *, is_serving: bool) -> None:
        """Become the service's main process, and retire the old one. Later calls do nothing.

        Args:
            is_serving: Whether the status that the old process has reported is true of this one.
        """
        if self._reload_pipe is None or self.is_complete:
            return
        self.is_complete = True
        # If systemd missed this, it would take the old process's exit for the end of the service.
        notify.send(f"MAINPID={os.getpid()}", *([] if is_serving else ["STATUS="]), wait=True)
        with suppress(ProcessLookupError):
            await self._retire_predecessor()
        _log.info("took over from process %d", self._old_pid)

    async def _retire_predecessor(self) -> None:
        if self._old_pid:
            system.send_retire_signal(self._old_pid)
            with suppress(TimeoutError):
                async with asyncio.timeout(_RETIRE_SECONDS):
                    while self._old_pid in self._others():  # noqa: ASYNC110 - it is another process
                        await asyncio.sleep(_POLL_SECONDS)

    async def wait_until_replaced(self) -> None:
        await self._is_replaced.wait()

    def retire(self) -> None:
        """Tell the successor that this process accepts no more connections."""
        if self._directory is not None:
            processes.update(self._directory, replace(self._own, is_retired=True))

    @asynccontextmanager
    async def in_charge(self) -> AsyncIterator[None]:
        """Answer deploys and this machine's other hosts for the duration of the block.

        Entering the block ends the reload, so call `complete` first.
        """
        host, pool = self._host, self._pool
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(neighbors.discoverable(host))
            if self._directory is not None and pool is not None:
                new_version = partial(pool_from, serving=host.provider)
                deploys = accepting_deploys(host.id, self._directory, pool, new_version)
                await stack.enter_async_context(deploys)
            if self._reload_pipe is not None:
                with suppress(OSError), open(int(self._reload_pipe), "wb") as pipe:  # noqa: ASYNC230
                    pipe.write(b"\n")
            yield
