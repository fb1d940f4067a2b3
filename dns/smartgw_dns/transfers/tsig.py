"""Verifies a signed query and signs its responses, with dnspython (RFC 8945)."""

from typing import Any, Final

import dns.exception
import dns.name
import dns.rcode
import dns.rdata
import dns.rdataclass
import dns.rdatatype
import dns.tsig

from smartgw_dns.query import HEADER, QuerySignature
from smartgw_dns.zones.names import ROOT
from smartgw_dns.zones.zone import RECORD_HEAD

_ANY, _TSIG = dns.rdataclass.ANY, dns.rdatatype.TSIG
_FUDGE: Final = 300
"""Seconds that two clocks may differ, whatever the query allows (RFC 8945 10)."""
_library: Any = dns.tsig  # its functions have no types


def has_algorithm(packet: bytes, found: QuerySignature, algorithm: str) -> bool:
    """Return whether a query names this algorithm. dnspython takes milliseconds for a long name."""
    wanted = len(algorithm).to_bytes() + algorithm.encode() + ROOT
    return packet[found.rdata_at : found.rdata_at + len(wanted)].lower() == wanted


class TsigExchange:
    """One query that `has_algorithm` of the key. Raises ValueError for a malformed signature.

    `now` is in Unix seconds.

    Attributes:
        error: 0, BADSIG or BADTIME.
        size: octets that `sign` adds to the response to a valid query.
    """

    _asked: Any

    def __init__(self, packet: bytes, found: QuerySignature, key: dns.tsig.Key, now: int) -> None:
        self._key = key
        self._owner = found.key_name
        self._mac = self._algorithm = b""
        self.error = dns.rcode.NOERROR
        try:
            self._asked = dns.rdata.from_wire(
                _ANY, _TSIG, packet, found.rdata_at, len(packet) - found.rdata_at
            )
            # The MAC comes first, whatever the library does: BADTIME is signed (RFC 8945 5.2).
            signed_at = self._asked.time_signed
            _library.validate(packet, key, key.name, self._asked, signed_at, b"", found.at)
            if abs(signed_at - now) > min(_FUDGE, self._asked.fudge):
                self.error = dns.rcode.BADTIME
        except dns.tsig.BadSignature:
            self.error = dns.rcode.BADSIG
        except dns.exception.DNSException as error:
            raise ValueError("a malformed TSIG record") from error
        self.size = len(self._owner) + RECORD_HEAD.size + len(self._asked.to_wire())

    def sign(self, message: bytes, now: int) -> bytes:
        """Return the next response with its TSIG record."""
        wire = self._later(message, now) if self._mac else self._first(message, now)
        additional = (int.from_bytes(message[HEADER - 2 : HEADER]) + 1).to_bytes(2)
        record = self._owner + RECORD_HEAD.pack(_TSIG, _ANY, 0, len(wire)) + wire
        return b"".join((message[: HEADER - 2], additional, message[HEADER:], record))

    def _first(self, message: bytes, now: int) -> bytes:
        rdata = self._asked
        if self.error == dns.rcode.BADTIME:
            # Signed at the client's time, so that it can verify ours (RFC 8945 5.2.3).
            rdata, now = rdata.replace(error=self.error, other=now.to_bytes(6)), rdata.time_signed
        if self.error == dns.rcode.BADSIG:
            rdata = rdata.replace(error=self.error, mac=b"", other=b"")
        else:
            rdata, _ = _library.sign(message, self._key, rdata, now, self._asked.mac)
            self._mac = _sized(rdata.mac)
            self._algorithm = rdata.algorithm.to_wire()
        return bytes(rdata.to_wire())

    def _later(self, message: bytes, now: int) -> bytes:
        """RFC 8945 5.3.1. Queries wait meanwhile, and `dns.tsig.sign` takes far longer."""
        ident = self._asked.original_id.to_bytes(2)
        timers = now.to_bytes(6) + self._asked.fudge.to_bytes(2)
        context = _library.get_context(self._key)
        context.update(b"".join((self._mac, ident, message[2:], timers)))
        self._mac = _sized(context.sign())
        return b"".join((self._algorithm, timers, self._mac, ident, bytes(4)))


def _sized(mac: bytes) -> bytes:
    return len(mac).to_bytes(2) + mac
