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
        self._valid_until: dict[str, float] = {}
        """The expiries that `note_valid` got."""

    def note_valid(self, name: str, not_after: float) -> None:
        """Note that a name is served the certificate that was ordered for it, and all is well.

        The status of each hostname finds that out anyway, so even the first list describes few.
        """
        self._valid_until[name] = not_after

    def get(self, view: CertificateStatus, name: str) -> Summary:
        """Return the summary of `describe_order`."""
        now = time.time()
        if now < (not_after := self._valid_until.get(name, 0)):
            return Summary("valid", not_after)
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
        suffix = pattern.removeprefix("*")
        for table in (self._known, self._valid_until):
            covered = [] if suffix == pattern else [name for name in table if name.endswith(suffix)]
            for name in (pattern, *covered):
                table.pop(name, None)
