"""Serves the installer's files to anyone, and its command to authenticated callers."""

import asyncio
import logging
import math
import ssl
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
from smartgw.features.distribution import commands
from smartgw.features.distribution.downloads import Downloads, load_downloads
from smartgw.features.hosts.tunnels.addresses import ClusterAddresses
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.settings.values import split_host_port
from smartgw_hosts.verified_tls import verified_tls
from smartgw_hosts.version import own_release

MAX_MIB_PER_MINUTE: Final = 100
"""What one client address may download from one gateway."""
_MINUTE: Final = Span.of(60)
_MAX_CLIENTS: Final = 10_000
_CHUNK_BYTES: Final = 64 << 10
_HANDSHAKE_SECONDS: Final = 2.0
_LOOPBACK: Final = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}

_log = logging.getLogger(__name__)


class InstallerCommand(Model):
    """How a machine installs the version that this gateway runs."""

    installer: str | None = Field(
        examples=['sh -c "{ $(curl -fsS https://api.example.com/install) }" -'],
        description=(
            "A command that installs or upgrades `smartgw`, and then runs it with any arguments "
            "that you append. It equals `checksum_installer` unless the API hostname has a "
            "trusted certificate. Null if this gateway was not installed with the installer, or "
            "has no `hostnames`."
        ),
    )
    checksum_installer: str | None = Field(
        examples=["sh -c 'sum=9f86d081...' -"],
        description="The form of `installer` that needs neither DNS nor a certificate.",
    )
    windows_installer: str | None = Field(
        examples=['& { $sum = "9f86d081..." }'],
        description="The form of `checksum_installer` for PowerShell.",
    )

    @property
    def is_short(self) -> bool:
        """Whether `installer` relies on the API hostname."""
        return self.installer != self.checksum_installer


class VersionedInstaller(InstallerCommand):
    """The installation command, and what it installs."""

    version: str = Field(examples=["0.1.0"], description="The version that this gateway runs.")


class DistributionApi(Endpoints, tag="enrollments"):
    """Distributes the bundle from which this gateway was installed."""

    def __init__(self, context: Context, addresses: ClusterAddresses) -> None:
        self._addresses = addresses
        self._context = context
        self._usage = WindowTable(_MINUTE, _MAX_CLIENTS)

    @cached_property
    def _loading(self) -> asyncio.Future[Downloads | None]:
        # Once is enough, because an upgrade or a finished build replaces this process.
        return asyncio.get_running_loop().run_in_executor(None, _load)

    @cached_property
    def _trust(self) -> asyncio.Future[ssl.SSLContext]:
        return asyncio.get_running_loop().run_in_executor(None, verified_tls)

    @endpoint(
        "GET", "/api/v3/installer", VersionedInstaller, scope=OperationScope.TENANTS, for_apps=True
    )
    async def read_installer(self, call: ApiRequest) -> Reply:
        """Get the installation command.

        The command contains no secret. On a host that has already joined, it upgrades the host.
        """
        call.require_permission()
        return Reply({**(await self.command()).model_dump(), "version": own_release()})

    async def command(self, urls: Sequence[str] = (), *, by_name: bool = True) -> InstallerCommand:
        """Return the forms of the installation command.

        Args:
            urls: The gateways to try before those of this cluster.
            by_name: Whether the command may rely on the API hostname.
        """
        downloads = await asyncio.shield(self._loading)
        if downloads is None or not self._context.settings.hostnames:
            return InstallerCommand(installer=None, checksum_installer=None, windows_installer=None)
        urls = (*urls, *self._cluster_urls())
        command = commands.checksum_command(downloads.checksum, urls)
        is_short = by_name and await self._has_trusted_certificate()
        return InstallerCommand(
            installer=commands.short_command(self._api_url()) if is_short else command,
            checksum_installer=command,
            windows_installer=commands.windows_command(downloads.checksum, urls),
        )

    def _cluster_urls(self) -> Sequence[str]:
        return self._addresses.address_of(self._context.settings.cluster)[0]

    def _api_url(self) -> str:
        settings = self._context.settings
        return f"https://{settings.hostnames[0]}:{split_host_port(settings.listen.https[0])[1]}"

    async def _has_trusted_certificate(self) -> bool:
        """Return whether this machine's CAs accept what clients of the API hostname get."""
        settings = self._context.settings
        if not settings.listen.https:
            return False
        host, port = split_host_port(settings.listen.https[0])
        trust = await asyncio.shield(self._trust)
        try:
            async with asyncio.timeout(_HANDSHAKE_SECONDS):
                _, writer = await asyncio.open_connection(
                    _LOOPBACK.get(host, host),
                    port,
                    ssl=trust,
                    server_hostname=settings.hostnames[0],
                )
        except OSError:
            return False
        writer.close()
        return True

    async def serve_script(self, request: web.Request) -> web.StreamResponse:
        """Serve the script that the short form of the command runs."""
        downloads = await asyncio.shield(self._loading)
        settings = self._context.settings
        if downloads is None or not (settings.hostnames and settings.listen.https):
            raise ApiError(404, "not_found", "this gateway serves no installer")
        # Anyone can read the script, so it does not list the gateways' addresses.
        script = commands.install_script(downloads.checksum, [self._api_url()]).encode()
        self._charge(request[CLIENT], len(script))
        return StaticResponse(request, script, {"Content-Type": "text/plain; charset=utf-8"})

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
