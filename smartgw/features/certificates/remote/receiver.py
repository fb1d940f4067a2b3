"""Keeps a remote gateway's certificates in sync with its sources.

Certificates are stored like those of any gateway, so workers load them on demand and they survive a
restart without sources. Their private keys are encrypted with a key that never leaves the machine.
"""

import asyncio
import contextlib
import logging
import secrets
import sqlite3
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter

from smartgw.base.os import disk
from smartgw.base.os.saved_value import SavedValue
from smartgw.features.certificates.bucket_file import RecordCache, is_corruption
from smartgw.features.certificates.data.cache import LOOKUP_TTL_SECONDS
from smartgw.features.certificates.data.records import (
    CertificateRecord,
    certificate_key,
    hostname_from_key,
)
from smartgw.features.certificates.data.source_plan import SourcePlan
from smartgw.features.certificates.problems import CERTIFICATE_SYNC_FAILING
from smartgw.features.certificates.remote.messages import (
    MAX_NAMES,
    CertificateRequest,
    CertificateResponse,
    SealedCertificate,
)
from smartgw.features.credentials.remote.client import SourceClient, SourceUnavailable
from smartgw.settings.gateway import Settings
from smartgw.state.config_state import KeyValueEntry
from smartgw.telemetry.problem import Finding
from smartgw_certs.pending import PendingOrder
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks

_POLL_PAUSE: Final = 0.02
_RETRY_SECONDS: Final = 1.0
_UNSUPPORTED_RETRY_SECONDS: Final = 15.0
"""Seconds between requests to sources that order no certificates."""
_REPORT_AFTER_SECONDS: Final = 30.0
"""How long an unavailable source is tolerated before it is reported as a problem."""
_PLAN: Final = TypeAdapter(SourcePlan)

_log = logging.getLogger(__name__)


class CertificateReceiver:
    """Polls the sources for certificates and ACME challenges. Create it on its event loop.

    Args:
        path: The file that stores the records.
        serve: Passes the record file and changed orders to all processes.
        wait_served: Waits until all processes have applied what `serve` passed to them.
        publish_plan: Tells all processes which certificates they can expect.

    Attributes:
        revision: The revision of the sources' bucket up to which all certificates have arrived, or
            None if the sources do not say.

    Raises:
        OSError, sqlite3.Error, keyfile.KeyFileError: The files cannot be used.
    """

    def __init__(
        self,
        settings: Settings,
        path: Path,
        serve: Callable[[Path, Mapping[str, PendingOrder | None]], None],
        wait_served: Callable[[], Awaitable[None]],
        publish_plan: Callable[[SourcePlan], None],
    ) -> None:
        self.revision: int | None = 0
        self._gateway = settings.gateway
        self._trusted_keys = [*map(PublicKey.parse, settings.state.public_keys)]
        self._records = RecordCache(path)
        self._client = SourceClient(settings)
        self._own_key = self._client.identity.public_key
        if self._records.known[0] != self._own_key.key_id:
            self._clear()  # any stored private keys were encrypted for another key
        self._usable_from: float | None = None
        if self._records.known[1] or len(self._records):
            self._usable_from = 0.0
        self._serve = serve
        self._wait_served = wait_served
        self._publish_plan = publish_plan
        self._plan = SavedValue(
            path.with_suffix(".plan"),
            "the certificate plan",
            default=SourcePlan(),
            decode=_PLAN.validate_json,
            encode=_PLAN.dump_json,
        )
        self._plan.load()
        self._index_version = ""
        self._orders_version = ""
        self._orders: Mapping[str, PendingOrder] = {}
        self._missing: dict[str, None] = {}
        self._requested: set[str] = set()
        self._fault = ""
        self._report_at = 0.0
        self._tasks = Tasks()
        self._log = RateLimitedLogger(60.0, _log)

    def start(self) -> None:
        """Serve the stored certificates, and start polling."""
        self._serve(self._records.path, {})
        self._publish_plan(self._plan.value)
        self._tasks.supervise(self._run, name="remote certificates")

    async def hand_over(self) -> None:
        """Stop writing the file, so that the next process can take over."""
        await self._tasks.stop()
        await self._plan.close()

    async def stop(self) -> None:
        """Stop polling and close the file."""
        await self.hand_over()
        await self._client.close()
        self._records.close()

    def findings(self) -> Iterator[Finding]:
        """Yield a finding while certificates cannot be received."""
        if self._fault and time.monotonic() >= self._report_at:
            yield Finding(CERTIFICATE_SYNC_FAILING, {"why": self._fault})

    def missing(self) -> str:
        """Return why a gateway that started without a copy lacks its certificates, or ""."""
        if self._usable_from is not None and time.monotonic() >= self._usable_from:
            return ""
        return self._fault or "still receiving the certificates"

    def _mark_complete(self) -> None:
        if self._usable_from is None:
            # Every process briefly remembers that it found no certificate for a name.
            self._usable_from = time.monotonic() + (LOOKUP_TTL_SECONDS if len(self._records) else 0)
            # The revision tells the next process that an empty file is a complete copy too.
            with contextlib.suppress(sqlite3.Error):
                self._records.set_position(self._own_key.key_id, 1)

    async def _run(self) -> None:
        while True:
            try:
                pause = await self._sync()
                self._fault = ""
            except SourceUnavailable as error:
                pause = _RETRY_SECONDS
                if error.status == 404:
                    self.revision = None
                    self._fault = ""
                    await self._apply_plan(SourcePlan(orders=False))
                    self._mark_complete()
                    pause = _UNSUPPORTED_RETRY_SECONDS
                else:
                    self._failed(str(error), is_temporary=error.status != 409)
                if error.status == 409 and self._usable_from is None:
                    # Waiting cannot fix a refused key, and `certs.files` can still be served.
                    self._usable_from = 0.0
                self._client.next_source()
            except ValueError as error:
                pause = _RETRY_SECONDS
                self._failed(f"the response from {self._client.url} was rejected: {error}")
                self._client.next_source()
            except sqlite3.Error as error:
                pause = _RETRY_SECONDS
                self._failed(f"cannot write {self._records.path}: {error}", is_temporary=True)
                if is_corruption(error):
                    with contextlib.suppress(sqlite3.Error):
                        self._clear()
            except Exception:
                self._failed("internal error")
                raise
            await asyncio.sleep(pause)

    async def _sync(self) -> float:
        """Send one request and apply its response. Return the pause before the next request."""
        request = CertificateRequest(
            public_key=self._own_key.text,
            nonce=secrets.token_hex(16),
            index_version=self._index_version,
            orders_version=self._orders_version,
            names=list(islice(self._missing, MAX_NAMES)),
        )
        data = await self._client.poll_certificates(request.model_dump_json().encode())
        response = CertificateResponse.verified(
            data, self._trusted_keys, gateway=self._gateway, nonce=request.nonce
        )
        await self._apply_orders(response)
        await self._apply_plan(response.plan)
        for certificate in response.certificates:
            self._store(certificate)
            self._missing.pop(certificate.names[0], None)
            await asyncio.sleep(0)
        withheld = [name for name in request.names if name in self._missing]
        for name in withheld:
            # Move it to the end, so that it does not hold up the other certificates.
            self._missing[name] = self._missing.pop(name)
        if response.index is not None:
            await self._apply_index(response.index)
            self._index_version = response.index_version
        if response.index is not None or response.certificates:
            await disk.run(self._records.checkpoint)
        if self._usable_from is None:
            self._requested.update(request.names)
            # A certificate that the source withholds must not keep all others from being served.
            if self._index_version and self._requested.issuperset(self._missing):
                self._requested.clear()
                self._mark_complete()
        if not self._missing:
            self.revision = response.revision
        return _RETRY_SECONDS if withheld else _POLL_PAUSE

    async def _apply_plan(self, plan: SourcePlan) -> None:
        """Publish a changed plan, and save it for a start without sources."""
        if plan != self._plan.value:
            self._plan.save(plan)
            self._publish_plan(plan)

    async def _apply_orders(self, response: CertificateResponse) -> None:
        if response.orders_version != self._orders_version:
            self._serve(self._records.path, dict.fromkeys(self._orders) | response.orders)
            self._orders = response.orders
            # The next request confirms this version, after which the CA may validate.
            await self._wait_served()
            self._orders_version = response.orders_version

    async def _apply_index(self, index: Mapping[str, int]) -> None:
        """Delete the withdrawn certificates, and note those that are new or have changed."""
        stored = {hostname_from_key(key): at for key, at in self._records.all_revisions().items()}
        for name in stored.keys() - index.keys():
            self._records.put(KeyValueEntry(certificate_key(name), None, revision=0, time=0.0))
            _log.info("certificates: the certificate for %s was withdrawn", name)
            await asyncio.sleep(0)
        self._missing = {name: None for name in index if stored.get(name) != index[name]}

    def _clear(self) -> None:
        self._records.reset()
        self._records.set_position(self._own_key.key_id, 0)

    def _store(self, certificate: SealedCertificate) -> None:
        key = certificate_key(certificate.names[0])
        record = CertificateRecord(
            certificate.names, chain=certificate.chain, key=certificate.sealed_key
        )
        # Workers reload a certificate when its revision changes, so the fingerprint serves as one.
        entry = KeyValueEntry(key, record.encode(), certificate.fingerprint, time.time())
        self._records.put(entry)
        _log.info("certificates: received the certificate for %s", certificate.names[0])

    def _failed(self, reason: str, *, is_temporary: bool = False) -> None:
        if not is_temporary:
            self._report_at = 0.0
        elif not self._fault:
            self._report_at = time.monotonic() + _REPORT_AFTER_SECONDS
        self._fault = reason
        # A response may have been applied only in part, so start over with the full list.
        self._index_version = ""
        self._orders_version = ""
        level = logging.INFO if is_temporary else logging.WARNING
        self._log(level, self._client.url, f"certificates: {reason}")
