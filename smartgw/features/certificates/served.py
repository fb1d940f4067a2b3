"""Tells commands, pages and statuses which certificate a handshake gets."""

from collections.abc import Callable, Collection, Iterable
from typing import Literal

from smartgw.base.hostnames import is_wildcard
from smartgw.control.context import Context
from smartgw.features.apps.queries import name_holder, serving_app
from smartgw.features.certificates.supplied.records import SUPPLIED_CERTIFICATES
from smartgw_certs.selection import Certificate, rank
lazy from smartgw.features.certificates.data.trust import trust_of
lazy from smartgw.features.certificates.service import CertificateService
lazy from smartgw_certs.trust import Trust

type Source = Literal["ordered", "uploaded", "file"]


class ServedCertificates:
    """The certificates on `listen.https`. `orders` returns None if no CA is configured."""

    def __init__(self, context: Context, orders: Callable[[], CertificateService | None]) -> None:
        self._context = context
        self._orders = orders

    def find(self, hostname: str) -> Certificate | None:
        """Return the certificate that the handshake chooses for a hostname."""
        certificates = self._context.data_plane.local.listeners.certificates
        return None if certificates is None else certificates.find_any(hostname)

    def is_shadowed(self, certificate: Certificate, now: float) -> bool:
        """Return whether the handshake prefers another certificate for each of its hostnames."""

        def has_better(name: str) -> bool:
            chosen = self.find(name)
            # The handshake may not know yet that the record has changed.
            if chosen is None or (chosen.record and chosen.record == certificate.record):
                return False
            return rank(chosen, name, now) > rank(certificate, name, now)

        return all(map(has_better, certificate.names))

    def app_of(self, hostname: str) -> str | None:
        """Return the app that gets the requests for a hostname."""
        state = self._context.state
        label, _, parent = hostname.partition(".")
        if parent in self._context.settings.base_domains and not is_wildcard(hostname):
            return serving_app(state, hostname) or name_holder(state, label)
        return serving_app(state, hostname)

    def is_in_use(self, hostnames: Iterable[str]) -> bool:
        """Return whether the gateways accept a handshake for one of the hostnames."""
        settings = self._context.settings
        own = (*settings.hostnames, *settings.base_domains)
        return any(name in own or self.app_of(name) for name in hostnames)

    def ordered_names(self) -> Collection[str]:
        """Return the names of the certificates that the gateways renew."""
        orders = self._orders()
        return () if orders is None else orders.view.names()

    def is_built_in(self, certificate: Certificate) -> bool:
        """Return whether the built-in CA issued a certificate."""
        orders = self._orders()
        is_ordered = source_of(certificate) == "ordered"
        return is_ordered and orders is not None and orders.view.is_built_in(certificate.record)


def is_supplied(certificate: Certificate) -> bool:
    """Return whether a certificate was uploaded without renewal."""
    return certificate.record.startswith(f"{SUPPLIED_CERTIFICATES.prefix}.")


def source_of(certificate: Certificate) -> Source:
    """Return where a certificate came from."""
    if not certificate.record:
        return "file"
    return "uploaded" if certificate.uploaded or is_supplied(certificate) else "ordered"


def trust_in(certificate: Certificate) -> Trust | None:
    """Return who accepts an upload or a loaded file. An ordered chain needs no assessment."""
    if source_of(certificate) == "ordered" or not certificate.chain:
        return None
    return trust_of(certificate.chain)
