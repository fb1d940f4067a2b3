"""Serves the installer's files to anyone, and its command to authenticated callers."""

import asyncio
import logging
import math
import sys
import time
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Final

from aiohttp import web
from pydantic import Field

from smartgw.base.build import installer, native, record
from smartgw.base.clock import SECOND
from smartgw.base.fair_share import connection_key
from smartgw.control.api.models import Model
from smartgw.control.api.operations import ApiRequest, Endpoints, OperationScope, Reply, endpoint
from smartgw.control.api.quotas import CLIENT
from smartgw.control.api.responses import ApiError, StaticResponse
from smartgw.control.context import Context
from smartgw.features.distribution.downloads import Downloads, install_command, load_downloads
from smartgw.features.hosts.tunnels.addresses import ClusterAddresses
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import Table

MAX_MIB_PER_MINUTE: Final = 100
"""What one client address may download from one gateway."""
_MINUTE: Final = Span.of(60)
_MAX_CLIENTS: Final = 10_000
_CHUNK_BYTES: Final = 64 << 10

_log = logging.getLogger(__name__)


class InstallerCommand(Model):
    """How a machine installs the version that this gateway runs."""

    installer: str | None = Field(
        examples=['python3 -Ic "..." 9f86d081... "https://203.0.113.11"'],
        description=(
            "A command that installs or upgrades `smartgw`, and then runs it with any arguments "
            "that you append. On Windows, replace `python3` with `py`. Null if this gateway was "
            "not installed with the installer, or has no `hostnames`."
        ),
    )


class DistributionApi(Endpoints, tag="enrollments"):
    """Distributes the bundle from which this gateway was installed."""

    def __init__(self, context: Context, addresses: ClusterAddresses) -> None:
        self._addresses = addresses
        self._context = context
        self._usage = Table(_MINUTE, _MAX_CLIENTS)

    @cached_property
    def _loading(self) -> asyncio.Future[Downloads | None]:
        # Once is enough, because an upgrade or a finished build replaces this process.
        return asyncio.get_running_loop().run_in_executor(None, _load)

    @endpoint(
        "GET", "/api/v3/installer", InstallerCommand, scope=OperationScope.TENANTS, for_apps=True
    )
    async def read_installer(self, call: ApiRequest) -> Reply:
        """Get the installation command.

        The command contains no secret. On a host that has already joined, it upgrades the host.
        """
        call.require_permission()
        return Reply({"installer": await self.command()})

    async def command(self, urls: Sequence[str] = ()) -> str | None:
        """Return the installation command, or None if this gateway serves no bundle.

        Args:
            urls: The gateways to try before those of this cluster.
        """
        downloads = await asyncio.shield(self._loading)
        if downloads is None or not self._context.settings.hostnames:
            return None
        own_urls, _ = self._addresses.address_of(self._context.settings.cluster)
        return install_command(downloads.checksum, (*urls, *own_urls))

    async def serve_file(self, request: web.Request) -> web.StreamResponse:
        """Serve a file by its digest. The data path limits the number of unfinished responses."""
        downloads = await asyncio.shield(self._loading)
        file = None if downloads is None else downloads.files.get(request.match_info["digest"])
        if file is None:
            raise ApiError(
                404, "not_found", "this gateway runs another version; create a new invitation"
            )
        headers = {"Content-Type": "application/octet-stream"}
        if isinstance(file, bytes):
            self._charge(request[CLIENT], len(file))
            return StaticResponse(request, file, headers)
        self._charge(request[CLIENT], file.stat().st_size)
        return web.FileResponse(file, _CHUNK_BYTES, headers=headers)

    def _charge(self, client: str, size: int) -> None:
        now = time.monotonic_ns() // 1000
        window = self._usage.find(("download", connection_key(client)), now)
        if wait := window.charge(now, math.ceil(size / 1024), MAX_MIB_PER_MINUTE * 1024, _MINUTE):
            message = f"one address may download {MAX_MIB_PER_MINUTE} MiB per minute"
            raise ApiError(
                429, "rate_limited", message, headers={"Retry-After": str(math.ceil(wait / SECOND))}
            )


def _load() -> Downloads | None:
    bundle = Path(sys.prefix, installer.BUNDLE)
    if not bundle.is_dir():
        return None
    try:
        installed = record.read()
        is_local_build = native.active() and installed is not None and not installed.compiled
        return load_downloads(bundle, native.build_dir() if is_local_build else None)
    except (OSError, ValueError, KeyError) as error:
        _log.warning("invitations cannot install smartgw, because %s is damaged: %s", bundle, error)
        return None
