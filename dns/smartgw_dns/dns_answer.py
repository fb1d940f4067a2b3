"""A server's DNS response, reduced to the fields that record checks need."""

from dataclasses import dataclass
from typing import Final

NO_PUBLIC_ADDRESS: Final = "no public address"
"""Why there is no answer if none of a zone's name servers has an address that may be queried."""


@dataclass(frozen=True, slots=True)
class DnsAnswer:
    """One server's response to a query.

    Attributes:
        rcode: the response code as text, or "timeout" if there was no response.
        texts: the joined strings of each TXT record.
        target: the target of the name's CNAME, or None.
        addresses: the addresses at the end of the CNAME chain, if they were requested.
        caa: the flags, tag and value of each CAA record.
        authoritative: False if the server does not have the zone.
        without_checks: after a resolver's SERVFAIL, the response code without DNSSEC validation.
    """

    rcode: str = "NOERROR"
    texts: tuple[bytes, ...] = ()
    target: str | None = None
    addresses: tuple[str, ...] = ()
    authoritative: bool = True
    without_checks: str = ""
    caa: tuple[tuple[int, str, str], ...] = ()

    @property
    def is_definitive(self) -> bool:
        """Whether the response is a definitive positive or negative answer."""
        return self.rcode in ("NOERROR", "NXDOMAIN") and self.authoritative
