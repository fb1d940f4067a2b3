"""A server's DNS response, reduced to the fields that record checks need."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class DnsAnswer:
    """The answer of one server to one question.

    Attributes:
        rcode: the response code as text, "timeout" without an answer.
        texts: the joined strings of each TXT record.
        target: target of the name's CNAME, or None.
        addresses: the addresses at the end of the aliases, if they were requested.
        caa: flags, tag and value of each CAA record.
        authoritative: False if the server does not have the zone.
        without_checks: after a resolver's SERVFAIL, the response code without DNSSEC validation.
        serial: that of the name's SOA, or None.
        ds, ds_ttl: the rdata of its DS records in wire format, and their TTL.
    """

    rcode: str = "NOERROR"
    texts: tuple[bytes, ...] = ()
    target: str | None = None
    addresses: tuple[str, ...] = ()
    authoritative: bool = True
    without_checks: str = ""
    caa: tuple[tuple[int, str, str], ...] = ()
    serial: int | None = None
    ds: tuple[bytes, ...] = ()
    ds_ttl: int = 0

    @property
    def is_definitive(self) -> bool:
        """Whether the response is a definitive positive or negative answer."""
        return self.rcode in ("NOERROR", "NXDOMAIN") and self.authoritative
