"""Remembers what a list needs to filter and sort certificates, which take long to describe."""

import time
from typing import Final, NamedTuple

from smartgw.features.certificates.listing import describe_order
from smartgw.features.certificates.served import ServedCertificates
lazy from smartgw.features.certificates.acme.status import CertificateStatus

_MAX_AGE_SECONDS: Final = 3_600
"""Nothing announces that a certificate has become valid, or that its issuer has expired."""


class Summary(NamedTuple):
    """A certificate's `state`, and its expiry in Unix seconds, or 0 if it has none."""

    state: str
    not_after: float


class OrderSummaries:
    """The summaries of the certificates that the gateways order."""

    def __init__(self, served: ServedCertificates) -> None:
        self._served = served
        self._known: dict[str, tuple[Summary, float]] = {}
        """Each name's summary, and the Unix time until which it holds."""

    def get(self, view: CertificateStatus, name: str) -> Summary:
        """Return the summary of `describe_order`."""
        now = time.time()
        if (known := self._known.get(name)) is not None and now < known[1]:
            return known[0]
        order = describe_order(self._served, view, name)
        summary = Summary(order["state"], order["not_after"] or 0)
        # The others depend on more than the certificates of their own name.
        if view.is_needed(name) and order["hostnames"] == [name]:
            until = now + _MAX_AGE_SECONDS
            if summary.not_after > now:
                until = min(until, summary.not_after)
            self._known[name] = summary, until
        return summary

    def forget(self, pattern: str) -> None:
        """Note that the certificate of a hostname, a wildcard or "*" may have changed."""
        if pattern.startswith("*"):
            self._known.clear()
        self._known.pop(pattern, None)
