"""Keeps the certificates of one process up to date with files, settings and the shared state (9.4).

It is imported only with `listen.https`, because the libraries take 7 MiB.
"""

import asyncio
import logging
import ssl
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from smartgw.base.settings.load import Settings
from smartgw.base.telemetry.problem import PartFault
from smartgw.base.vault import make_vault
from smartgw.features.certificates.data.files import POLL_SECONDS, FollowedCertificates
from smartgw.features.certificates.settings import CertificateFiles, CertsConfig
from smartgw.features.probes.findings import fingerprint
from smartgw.proxy.https import HttpsRules
from smartgw.proxy.proxy import Proxy
from smartgw.transport.downstream.certificates import ServerCertificates
from smartgw.transport.downstream.https import HttpsServer
from smartgw.transport.downstream.listener import Listener
from smartgw_certs.choice import Certificate
from smartgw_certs.pending import PendingOrder
from smartgw_hosts.tasks import end

if TYPE_CHECKING:
    from smartgw.features.certificates.data.cache import SleepingCertificates

_log = logging.getLogger(__name__)


class Https:
    """The HTTPS server and its certificates.

    Create it in its loop, `start` it, then accept with `server.protocol`.
    """

    def __init__(self, settings: Settings, listening: Listener, proxy: Proxy) -> None:
        self._files = settings.section(CertsConfig).files
        self._followed = _read(self._files)
        self._certificates = ServerCertificates(
            settings.base_domains[0],
            lambda name: proxy.router.snapshot.serves(name.encode()),
            _PROTOCOLS,
        )
        self._brought: Sequence[Certificate] = ()
        self._ordered: SleepingCertificates | None = None
        self._ordering: dict[str, PendingOrder] = {}
        self._vault = partial(make_vault, settings)
        self._use()
        self._task: asyncio.Task[None] | None = None
        self.server = HttpsServer(listening, self._certificates)
        self._rules = HttpsRules(self._certificates.has_valid)
        self.configure(settings)
        proxy.filters.serve_https(self._rules)

    def start(self) -> None:
        """Start to follow the certificate files."""
        sys.unraisablehook = _unraisable
        self._task = asyncio.create_task(self._follow(), name="certificates")

    async def stop(self) -> None:
        """Stop following the files."""
        await end(self._task)
        if self._ordered is not None:
            self._ordered.close()

    def configure(self, settings: Settings) -> None:
        """Apply settings to new connections. Other certificate files follow within a second."""
        certs = settings.section(CertsConfig)
        port = certs.redirect_port or int(settings.listen.https[0].rpartition(":")[2])
        self._rules.configure(redirect=certs.redirect, port=port)
        self.server.hsts = certs.hsts
        self._certificates.base_domain = settings.base_domains[0]
        self._files = certs.files

    def serve(self, records: Path, changes: Mapping[str, PendingOrder | None]) -> None:
        """Serve the gateways' own certificates in the file `records`.

        Apply changed orders for new ones, by their keys. None removes one.
        """
        # Late, for gateways with certificates of their own only.
        from smartgw.features.certificates.data.cache import SleepingCertificates

        if self._ordered is None or self._ordered.path != records:
            if self._ordered is not None:
                self._ordered.close()
            vault = self._vault()
            assert vault is not None, "the settings name a key"
            self._ordered = SleepingCertificates(records, vault)
            self._certificates.search(self._ordered.find)
        for key, order in changes.items():
            self._ordering.pop(key, None)
            if order is not None:
                self._ordering[key] = order
        self._rules.expect(self._ordering.values())

    @property
    def brought(self) -> Sequence[Certificate]:
        """The operator's certificates."""
        return self._brought

    def fingerprint(self, hostname: str) -> str | None:
        """Return the SHA-256 of a hostname's certificate in hex, or None without a valid one."""
        found = self._certificates.valid(hostname)
        if found is not None and found.wake is not None:
            found = found.wake()
        if found is None:
            return None
        first, end, _ = found.chain.decode().partition("-----END CERTIFICATE-----")
        return fingerprint(ssl.PEM_cert_to_DER_cert(first + end))

    def _use(self) -> None:
        before, self._brought = self._brought, self._followed.current
        gone, come = set(before), set(self._brought)
        self._certificates.replace(gone - come, come - gone)

    def faults(self) -> Iterator[PartFault]:
        """Yield what is wrong now."""
        return self._followed.faults()

    async def _follow(self) -> None:
        files = self._files
        while True:
            await asyncio.sleep(POLL_SECONDS)
            try:
                # In a thread: traffic would wait for thousands of files.
                if self._files != files:
                    files = self._files
                    self._followed = await asyncio.to_thread(_read, files)
                    self._use()
                elif await asyncio.to_thread(self._followed.poll):
                    self._use()
            except Exception:  # an error of ours must not leave the next change unseen
                _log.exception("the certificates could not be read again")


def _unraisable(unraisable: "sys.UnraisableHookArgs") -> None:
    """Suppress the traceback that `ssl` writes for each server name with non-ASCII characters.

    Such a client gets its TLS alert in any case.
    """
    if not isinstance(unraisable.exc_value, UnicodeDecodeError):
        sys.__unraisablehook__(unraisable)


def _read(files: Iterable[CertificateFiles]) -> FollowedCertificates:
    return FollowedCertificates((each.certificate, each.key) for each in files)


_PROTOCOLS = ("h2", "http/1.1")
