"""Connects the certificates feature to the gateway."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from smartgw.base.encryption import load_encryptor
from smartgw.base.telemetry.metrics import Family
from smartgw.base.telemetry.problem import Finding
from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.certificates.api import CertificateControl
from smartgw.features.certificates.data.extension import ORDERS, RECORDS_FILE
from smartgw.features.certificates.data.files import CERTIFICATE_EXPIRING
from smartgw.features.certificates.problems import (
    CERTIFICATE_MISSING,
    CERTIFICATE_RATE_LIMITED,
    NO_WILDCARD_CERTIFICATE,
)
from smartgw.features.certificates.settings import AcmeConfig, CertsConfig
from smartgw.features.dns.feature import DnsFeature
from smartgw.features.labels.feature import LabelsFeature
from smartgw.features.probes.feature import ProbesFeature
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.nats_connection import bucket_findings

if TYPE_CHECKING:
    from smartgw.features.certificates.service import CertificateService
    from smartgw_certs.pending import PendingOrder


class CertificatesFeature(Feature):
    """TLS certificates: uploaded files, ACME orders and renewal."""

    api_tags = (Tag("certificates", "Managed TLS certificates."),)
    path_parameters = (
        PathParameter(
            "hostname",
            "A hostname. Certificates are identified by their first hostname.",
            example="smart-app.example",
            max_length=255,
        ),
    )
    data = "smartgw.features.certificates.data.extension"
    problems = (
        CERTIFICATE_EXPIRING,
        CERTIFICATE_MISSING,
        CERTIFICATE_RATE_LIMITED,
        NO_WILDCARD_CERTIFICATE,
    )

    service: "CertificateService | None" = None
    """None unless both an ACME directory and an HTTPS listener are configured."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._enrolled: Collection[str] = ()
        self._labeled: Collection[str] = ()
        if self._enabled:
            context.nats.buckets.append(f"{context.settings.state.bucket}-certs")
        probes = context.feature(ProbesFeature)
        probes.https_port = lambda: context.settings.section(CertsConfig).redirect_port

    def routes(self) -> Iterable[BoundOperation]:
        return CertificateControl(lambda: self.service, self.context).bounds

    async def load(self) -> None:
        if self._enabled:
            self.service = self._make_service()
            self._enrolled = ()
            self._labeled = ()

    async def start(self) -> None:
        if self.service is not None:
            await self.service.start()

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        if self.service is not None:
            self.service.apply(state, changed)

    async def reload(self) -> None:
        """Start, reconfigure or stop ordering. Existing certificates stay in use."""
        if not self._enabled:
            await self.stop()
        elif self.service is not None:
            self.service.scheduler.configure()
        elif (state := self.context.state) is not None:
            await self.load()
            self.apply(state, state.full_diff())
            await self.start()

    async def release_files(self) -> None:
        if self.service is not None:
            await self.service.hand_over()

    async def stop(self) -> None:
        # Cleared first, because the API reports the status while the service stops.
        service = self.service
        self.service = None
        if service is not None:
            await service.stop()

    def findings(self) -> Iterable[Finding]:
        service = self.service
        return (
            () if service is None else bucket_findings(self.context.nats_client, service.faults())
        )

    async def check(self, now: float) -> Sequence[Finding]:
        enrolled = self.context.readiness.declared
        labeled = self.context.feature(LabelsFeature).service.apps
        changed = enrolled is not self._enrolled or labeled is not self._labeled
        if self.service is not None and changed:
            self._enrolled = enrolled
            self._labeled = labeled
            self.service.scheduler.set_enrolled_apps({*enrolled, *labeled})
        return ()

    async def status(self) -> Mapping[str, Any]:
        return {"certificates": None if self.service is None else self.service.status()}

    def metrics(self) -> Iterable[Family]:
        return () if self.service is None else self.service.families()

    @property
    def _enabled(self) -> bool:
        settings = self.context.settings
        return bool(settings.listen.https and settings.section(AcmeConfig).directories)

    def _make_service(self) -> "CertificateService":
        # Imported lazily, because the `acme` package uses a lot of memory.
        from smartgw.features.certificates.service import CertificateService

        context = self.context
        encryptor = load_encryptor(context.settings)
        shared = context.shared
        server_certificates = context.data_plane.local.listeners.certificates
        assert server_certificates is not None, "an HTTPS listener must be configured"
        assert encryptor is not None, "an encryption key must be configured"
        assert shared is not None, "a state bucket must be configured"
        return CertificateService(
            settings=lambda: context.settings,
            encryptor=encryptor,
            make_nats=partial(context.connect, "certificates"),
            nameserver=lambda: context.feature(DnsFeature).nameserver,
            state=lambda: shared.source.state,
            uploaded=lambda: server_certificates.from_files,
            serve=self._serve,
            sync_barrier=partial(context.data_plane.delivered, ORDERS),
        )

    def _serve(self, records: Path, changes: "Mapping[str, PendingOrder | None]") -> None:
        self.context.data_plane.publish(RECORDS_FILE, records)
        self.context.data_plane.publish(ORDERS, changes)
        if (probes := self.context.feature(ProbesFeature).service) is not None:
            probes.orders_changed(changes)
