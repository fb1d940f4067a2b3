"""Chooses the certificate for a hostname in a TLS handshake."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from ipaddress import ip_address


@dataclass(frozen=True, slots=True, eq=False)
class Certificate:
    """A certificate with its chain and private key.

    Attributes:
        names: Lowercase hostnames. A leading `*.` matches exactly one label.
        not_before, not_after: The validity period in Unix seconds.
        chain: The PEM chain, leaf first and without the root.
        key: The PEM private key.
        uploaded: Whether an operator supplied it, which gives it priority over ACME.
        record: The key of the record that stores it, or "" for a file.
        load: Set when the chain and key have not been loaded yet. Returns the fully loaded
            certificate, or None if it is invalid.
    """

    names: frozenset[str]
    not_before: float
    not_after: float
    chain: bytes = field(default=b"", repr=False)
    key: bytes = field(default=b"", repr=False)
    uploaded: bool = False
    record: str = ""
    load: Callable[[], Certificate | None] | None = field(default=None, repr=False)

    def covers(self, hostname: str) -> bool:
        """Return whether the certificate is valid for a lowercase hostname."""
        return hostname in self.names or "*." + hostname.partition(".")[2] in self.names


class CertificateIndex:
    """Certificates indexed by hostname. `find_more` supplies additional candidates."""

    def __init__(self, certificates: Iterable[Certificate] = ()) -> None:
        self._by_name: dict[str, tuple[Certificate, ...]] = {}
        self.find_more: Callable[[str], Iterable[Certificate]] = lambda _: ()
        for certificate in certificates:
            self.add(certificate)

    def add(self, certificate: Certificate) -> None:
        for name in certificate.names:
            self._by_name[name] = (*self._by_name.get(name, ()), certificate)

    def remove(self, certificate: Certificate) -> None:
        """Remove a certificate if it is in the index."""
        for name in certificate.names:
            remaining = tuple(
                candidate
                for candidate in self._by_name.pop(name, ())
                if candidate is not certificate
            )
            if remaining:
                self._by_name[name] = remaining

    def best(self, hostname: str, now: float) -> Certificate | None:
        """Return the best certificate for a lowercase hostname, or None."""
        return self.best_with(self.find_more(hostname), hostname, now)

    def best_with(
        self, more: Iterable[Certificate], hostname: str, now: float
    ) -> Certificate | None:
        """Like `best`, but with these additional candidates instead of those from `find_more`."""
        candidates = [*self._by_name.get(hostname, ()), *more]
        candidates += self._by_name.get("*." + hostname.partition(".")[2], ())
        return max(candidates, key=lambda found: rank(found, hostname, now), default=None)


def rank(candidate: Certificate, hostname: str, now: float) -> tuple[bool, bool, bool, float]:
    """Order the certificates for a hostname. The highest one is served.

    An expired certificate is used as a last resort: the client gets a warning, but the connection
    is still encrypted.
    """
    if candidate.not_before <= now <= candidate.not_after:
        return True, candidate.uploaded, hostname in candidate.names, candidate.not_after
    return False, False, candidate.not_before <= now, candidate.not_after


def choose(
    index: CertificateIndex,
    server_name: str | None,
    base_domain: str,
    is_served: Callable[[str], bool],
    now: float,
) -> Certificate | None:
    """Return the certificate for an SNI name, or None to send an `unrecognized_name` alert.

    If the name is missing or is an IP address, the first base domain's certificate is used.
    """
    if not server_name or _is_address(server_name):
        return index.best(base_domain, now)
    hostname = server_name.lower()
    return index.best(hostname, now) if is_served(hostname) else None


def _is_address(text: str) -> bool:
    if ":" not in text and not text[-1].isdigit():
        return False  # fast path, about ten times cheaper than parsing
    try:
        ip_address(text)
    except ValueError:
        return False
    return True
