"""Connects the certificates feature to the gateway."""

import asyncio
import sqlite3
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.extensions import Extensions
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.control.health.problems import SETTING_MISSING
from smartgw.features.certificates.api.access import CertificateAccess
from smartgw.features.certificates.api.dns_providers import DnsProviders
from smartgw.features.certificates.api.reads import CertificateReads
from smartgw.features.certificates.api.renewals import CertificateRenewals
from smartgw.features.certificates.api.uploads import CertificateUploads
from smartgw.features.certificates.bucket_file import FILE, RecordReader
from smartgw.features.certificates.coverage import Coverage
from smartgw.features.certificates.data.extension import ORDERS, RECORDS_FILE, SOURCE_PLAN
from smartgw.features.certificates.data.source_plan import SourcePlan
from smartgw.features.certificates.data.validity import CERTIFICATE_NEEDED
from smartgw.features.certificates.listing import is_stored_as
from smartgw.features.certificates.problems import CERTIFICATE_SYNC_FAILING
from smartgw.features.certificates.remote.api import RemoteCertificatesApi
from smartgw.features.certificates.served import ServedCertificates, is_supplied, trust_in
from smartgw.features.certificates.settings import AcmeConfig, CertsConfig
from smartgw.features.certificates.summaries import OrderSummaries
from smartgw.features.certificates.supplied.records import SUPPLIED_CERTIFICATES
from smartgw.features.certificates.supplied.service import SuppliedCertificates
from smartgw.features.dns.feature import DnsFeature
from smartgw.settings.keys import load_encryptor
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.nats_connection import bucket_findings
from smartgw.telemetry.metrics import Family
from smartgw.telemetry.problem import Finding
from smartgw_certs.selection import Certificate
from smartgw_hosts.keyfile import KeyFileError
lazy from smartgw.features.certificates.remote.receiver import CertificateReceiver
lazy from smartgw.features.certificates.service import CertificateService
lazy from smartgw_certs.pending import PendingOrder

_WORKER_POLL_SECONDS: Final = 0.01


class CertificatesFeature(Feature):
    """TLS certificates: uploaded files, ACME orders and renewal."""

    api_tags = (Tag("certificates", "Ordered, uploaded and file certificates."),)
    path_parameters = (
        PathParameter(
            "hostname",
            "A hostname. A certificate that is not renewed can have a name without dots instead.",
            example="smart-app.example",
            max_length=255,
        ),
    )
    data = "smartgw.features.certificates.data.extension"
    problems = (CERTIFICATE_NEEDED, CERTIFICATE_SYNC_FAILING)

    service: CertificateService | None = None
    """None unless both an ACME directory and an HTTPS listener are configured."""

    def __init__(self, context: Context, dns: DnsFeature) -> None:
        super().__init__(context)
        self._dns = dns
        self._receiver: CertificateReceiver | None = None
        self._receiver_error = ""
        self._has_run_without_ca = False
        self.on_change: list[Callable[[str], None]] = []
        """Callbacks that get a hostname, a wildcard or "*" whose `coverage` may have changed."""
        self._served = ServedCertificates(context, lambda: self.service)
        self._summaries = OrderSummaries(self._served)
        self.on_change.append(self._summaries.forget)
        self._supplied = SuppliedCertificates(context, self._served.is_shadowed)
        context.heartbeat.reporters.append(lambda: {"certificates": self._revision()})

    def _revision(self) -> int | None:
        """Return up to which revision this gateway has the certificate bucket, if it needs it."""
        if self._receiver is not None:
            return self._receiver.revision
        if not self._enabled:
            return None
        bucket = None if self.service is None else self.service.inventory.bucket
        return bucket.position[1] if bucket is not None and bucket.loaded else 0

    def extend(self, extensions: Extensions) -> None:
        extensions.answers_dns_challenge = self._answers_dns_challenge

    def _answers_dns_challenge(self, name: str) -> bool:
        return self.service is not None and self.service.answers_dns_challenge(name)

    def routes(self) -> Iterable[BoundOperation]:
        context, served = self.context, self._served
        access = CertificateAccess(lambda: self.service, served, context)
        remote = RemoteCertificatesApi(
            self.context, lambda: None if self.service is None else self.service.remote
        )
        return (
            *CertificateReads(context, served, access, self._summaries).routes(),
            *CertificateRenewals(served, access).routes(),
            *CertificateUploads(context, served, access).routes(),
            *DnsProviders(context, access).routes(),
            *remote.routes(),
        )

    async def start(self) -> None:
        if self.context.settings.listen.https:
            self._start_receiver()
        if (served := self.context.data_plane.local.listeners.certificates) is not None:
            served.on_change.append(self._notify)

    def coverage(self, hostname: str) -> Coverage | None:
        """Describe the certificate that clients get, or return None if the name needs none."""
        if self.context.data_plane.local.listeners.certificates is None:
            return None
        stored = Coverage(managed=self._enabled or self._receiver is not None)
        if self.service is not None:
            stored = self.service.view.coverage(hostname)
            if self.service.scheduler.is_planning:
                stored = replace(stored, managed=True)
        # The next process may store records with a newer key, and loading one would log an error.
        if self.context.is_replaced:
            return stored
        chosen = self._served.find(hostname)
        if chosen is None:
            if not stored.managed and hostname.endswith(".localhost"):
                return None  # browsers treat plain HTTP as secure for these names
            return stored if stored.key_error else replace(stored, not_before=0, not_after=0)
        actual = replace(
            stored,
            not_before=chosen.not_before,
            not_after=chosen.not_after,
            key_error="",
            trust=trust_in(chosen),
        )
        if not actual.is_valid(time.time()):
            return stored if stored.key_error else actual
        if not stored.error and self._has_own_order(hostname, chosen):
            self._summaries.note_valid(hostname, chosen.not_after)
        # An order replaces an expiring file, but is not served in place of a supplied certificate.
        is_pinned = is_supplied(chosen) and chosen.uploaded
        return replace(actual, managed=False, error="") if is_pinned else actual

    def _has_own_order(self, hostname: str, chosen: Certificate) -> bool:
        """Return whether an app's hostname gets its own certificate, whose last order succeeded."""
        service = self.service
        if service is None or chosen.uploaded or not is_stored_as(chosen, hostname):
            return False
        return bool(service.view.app_of(hostname)) and service.scheduler.overview.is_valid(hostname)

    def _notify(self, pattern: str) -> None:
        for listener in self.on_change:
            listener(pattern)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        if self.service is not None:
            self.service.apply(state, changed)
        if keys := changed.of(SUPPLIED_CERTIFICATES.prefix):
            self._supplied.publish(state, keys)

    def configure(self) -> None:
        if keys := list(self._supplied.undecryptable):
            self._supplied.publish(self.context.state, keys)

    async def check(self, now: float) -> Sequence[Finding]:
        drain = self.context.drain
        if self.service is not None and await self.service.can_return_to_disk() and not drain.final:
            await self._stop_ordering()
            if not drain.final:
                await self.reload()
        return self._supplied.check(now)

    async def reload(self) -> None:
        """Start, reconfigure or stop ordering. Existing certificates stay in use."""
        if not self._enabled:
            self._has_run_without_ca |= self.context.resolver.shared is not None
            await self._stop_ordering()
        elif self.service is not None:
            self.service.configure()
        elif (state := self.context.state) is not None:
            self.service = self._make_service()
            self.service.scheduler.on_change.append(self._notify)
            bucket = f"{self.context.settings.state.bucket}-certs"
            if bucket not in self.context.nats.buckets:
                self.context.nats.buckets.append(bucket)
            self.service.scheduler.add_all(state)
            self._notify("*")
            await self.service.start()

    async def unreadable_records(self, keys: Iterable[str]) -> Mapping[str, str]:
        newer = () if self.service is None else self.service.inventory.newer
        return dict.fromkeys(newer, "a certificate in a newer format")

    async def release_files(self) -> None:
        if self.service is not None:
            await self.service.hand_over()
        if self._receiver is not None:
            await self._receiver.hand_over()

    async def stop(self) -> None:
        await self._stop_ordering()
        if self._receiver is not None:
            await self._receiver.stop()

    async def _stop_ordering(self) -> None:
        # Cleared first, because the API reports the status while the service stops.
        service = self.service
        self.service = None
        if service is not None:
            await service.stop()

    def findings(self) -> Iterable[Finding]:
        if self._receiver_error:
            return [Finding(CERTIFICATE_SYNC_FAILING, {"why": self._receiver_error})]
        if self._receiver is not None:
            return self._receiver.findings()
        if self._lacks_source:
            facts = {
                "setting": "acme.directories",
                "example": "letsencrypt",
                "effect": "It has no certs.files either, so listen.https has no certificate.",
            }
            return [Finding(SETTING_MISSING, facts)]
        service = self.service
        if service is None:
            return ()
        faults = service.faults(is_awaited=not self._has_run_without_ca)
        return bucket_findings(self.context.nats_client, faults)

    def missing(self) -> Sequence[str]:
        if self._receiver is not None:
            reason = self._receiver.missing()
        elif not self._enabled or self._has_run_without_ca:
            # Choosing a CA must not make all gateways of a working installation unready at once.
            reason = ""
        else:
            reason = "starting" if self.service is None else self.service.missing()
        return (f"certificates: {reason}",) if reason else ()

    def is_ready_for_handover(self) -> bool:
        return not self.missing()

    async def status(self) -> Mapping[str, Any]:
        return {"certificates": None if self.service is None else self.service.status()}

    def metrics(self) -> Iterable[Family]:
        return () if self.service is None else self.service.families()

    def encrypted_with(self, key_id: str) -> list[str] | None:
        """Return the keys in the certificate bucket that need an encryption key. Blocks.

        Returns None if that is not known yet. Raises OSError or sqlite3.Error.
        """
        settings = self.context.settings
        if self._enabled:
            service = self.service
            path = None if service is None else service.records_file
        elif settings.listen.https and settings.state.dir and (settings.state.dir / FILE).exists():
            # Without a CA, earlier certificates stay stored, but cannot be re-encrypted.
            path = settings.state.dir / FILE
        else:
            return []
        if path is None:
            return None
        with closing(RecordReader(path)) as reader:
            keys = reader.encrypted_with(key_id)
            if not keys:
                reader.sync()  # The caller may now delete the key.
            return keys

    @property
    def _enabled(self) -> bool:
        settings = self.context.settings
        return bool(settings.listen.https and settings.section(AcmeConfig).directories)

    @property
    def _lacks_source(self) -> bool:
        settings = self.context.settings
        if self.context.resolver.shared is None or not settings.listen.https:
            return False
        return not self._enabled and not settings.section(CertsConfig).files

    def _make_service(self) -> CertificateService:
        context = self.context
        encryptor = load_encryptor(context.settings)
        shared = context.shared
        server_certificates = context.data_plane.local.listeners.certificates
        assert server_certificates is not None, "an HTTPS listener must be configured"
        assert encryptor is not None, "an encryption key must be configured"
        return CertificateService(
            settings=lambda: context.settings,
            encryptor=encryptor,
            make_nats=partial(context.connect, "certificates"),
            nameserver=lambda: self._dns.nameserver,
            state=lambda: shared.source.state,
            uploaded=lambda: server_certificates.from_files,
            serve=self._serve,
            sync_barrier=partial(context.data_plane.delivered, ORDERS),
            is_member=context.is_member,
        )

    def _start_receiver(self) -> None:
        """On a remote gateway, start receiving certificates from its sources."""
        state = self.context.settings.state
        if not state.sources:
            return
        publish_plan = partial(self.context.data_plane.publish, SOURCE_PLAN)
        if state.dir is None:
            publish_plan(SourcePlan(orders=False))
            return
        try:
            self._receiver = CertificateReceiver(
                self.context.settings,
                state.dir / FILE,
                self._serve,
                self._wait_for_workers,
                publish_plan,
            )
        except (OSError, sqlite3.Error, KeyFileError) as error:
            # The gateway can still serve `certs.files`, and the apps that allow plain HTTP.
            self._receiver_error = f"{error}; fix this and restart the gateway"
        else:
            self._receiver.start()

    async def _wait_for_workers(self) -> None:
        is_delivered = self.context.data_plane.delivered(ORDERS)
        while not is_delivered():  # noqa: ASYNC110 - no cross-process event to wait on
            await asyncio.sleep(_WORKER_POLL_SECONDS)

    def _serve(self, records: Path, changes: Mapping[str, PendingOrder | None]) -> None:
        self.context.data_plane.publish(RECORDS_FILE, records)
        self.context.data_plane.publish(ORDERS, changes)
