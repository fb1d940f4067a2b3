"""Sends supplied certificates to the data planes, and reports those that need attention."""

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

from smartgw.base.encryption import DecryptionError, Encryptor
from smartgw.control.context import Context
from smartgw.features.certificates.coverage import Coverage
from smartgw.features.certificates.data.supplied import CERTIFICATES, ServedCertificate
from smartgw.features.certificates.data.validity import certificate_finding
from smartgw.features.certificates.supplied.records import (
    SUPPLIED_CERTIFICATES,
    SuppliedCertificate,
)
from smartgw.settings.keys import load_encryptor
from smartgw.state.config_state import ConfigState
from smartgw.telemetry.problem import Finding
from smartgw_certs.selection import Certificate
from smartgw_hosts.keyfile import KeyFileError

_CHECK_SECONDS: Final = 60.0
_MAX_FINDINGS: Final = 20


class SuppliedCertificates:
    """Publishes the supplied certificates. `is_shadowed` is that of `ServedCertificates`.

    Attributes:
        undecryptable: Why a private key cannot be decrypted, by record key.
    """

    def __init__(self, context: Context, is_shadowed: Callable[[Certificate, float], bool]) -> None:
        self._is_shadowed = is_shadowed
        self.undecryptable: dict[str, str] = {}
        self._context = context
        self._findings: Sequence[Finding] = ()
        self._check_due = 0.0

    def publish(self, state: ConfigState, keys: Collection[str]) -> None:
        """Serve the current version of the records with these keys."""
        try:
            encryptor = load_encryptor(self._context.settings)
        except KeyFileError:
            encryptor = None
        updates = {key: self._decrypt(state, key, encryptor) for key in keys}
        self._context.data_plane.publish(CERTIFICATES, updates)
        self._check_due = 0.0

    def check(self, now: float) -> Sequence[Finding]:
        """Return the findings as of the last minute. `now` is monotonic."""
        if now >= self._check_due:
            self._check_due = now + _CHECK_SECONDS
            # A tenant can let its certificate expire, which is no emergency for the operator.
            findings = islice(self._find_problems(time.time()), _MAX_FINDINGS)
            self._findings = [replace(finding, severity=None) for finding in findings]
        return self._findings

    def _decrypt(
        self, state: ConfigState, key: str, encryptor: Encryptor | None
    ) -> ServedCertificate | None:
        """Return the certificate under a key, or None if it was deleted or cannot be decrypted."""
        self.undecryptable.pop(key, None)
        record = state.get(key, SuppliedCertificate)
        if record is None:
            return None
        try:
            if encryptor is None:
                raise DecryptionError("encrypted, but this gateway cannot load an encryption key")
            private_key = encryptor.open(key, record.sealed)
        except DecryptionError as error:
            self.undecryptable[key] = str(error)
            return None
        described = record.described
        return ServedCertificate(
            listener=record.listener,
            names=described.names,
            not_before=described.not_before,
            not_after=described.not_after,
            chain=described.chain,
            key=private_key,
            uploaded=described.uploaded,
            record=key,
        )

    def _find_problems(self, now: float) -> Iterator[Finding]:
        state = self._context.state
        for record in state.listed_records(SUPPLIED_CERTIFICATES.prefix, SuppliedCertificate):
            coverage = Coverage(
                not_before=record.not_before,
                not_after=record.not_after,
                key_error=self.undecryptable.get(record.key, ""),
            )
            if not coverage.is_current(now):
                detail, fix = coverage.advice(now, for_operator=True)
                if not coverage.key_error:
                    fix = "Renew it at its source, because the gateways do not renew it."
                finding = certificate_finding(record.id, coverage, now, fix=fix, detail=detail)
                if record.listener is None and self._is_shadowed(record.described, now):
                    facts = {**finding.facts, "effect": "Visitors get another certificate."}
                    finding = replace(finding, facts=facts)
                yield finding
