"""Parses DNS queries (RFC 1035 4.1, RFC 6891, RFC 7873, RFC 8945).

A fast path handles the common case: one question and an optional OPT record with a cookie.
dnspython is not used, because it takes tens of milliseconds on some 400-byte packets.
"""

import struct
from dataclasses import dataclass

import dns.edns
import dns.flags
import dns.rcode
import dns.rdataclass
import dns.rdatatype

from smartgw_dns.zones.zone import MAX_NAME_BYTES, RECORD_HEAD, ROOT

NOERROR, FORMERR = int(dns.rcode.NOERROR), int(dns.rcode.FORMERR)
NOTIMP, NOTAUTH = int(dns.rcode.NOTIMP), int(dns.rcode.NOTAUTH)
BADVERS = int(dns.rcode.BADVERS)
IN = int(dns.rdataclass.IN)
HEADER = 12  # octets, RFC 1035 4.1.1
_ONE_QUESTION = bytes((0, 1, 0, 0, 0, 0))
_OPT_PREFIX = bytes((0, 0, int(dns.rdatatype.OPT)))
OPT_BYTES = 11  # size of an OPT record without options, RFC 6891 6.1.2
TYPE_AND_CLASS = 4  # bytes of a question after its name
_IXFR = int(dns.rdatatype.IXFR)
# Upper bounds for a legitimate query, including padding, a cookie and a signature.
_MAX_QUERY_BYTES, _MAX_QUERY_RECORDS = 1_232, 8
_COUNTS = struct.Struct("!4H")
_TYPE_AND_CLASS = struct.Struct("!HH")  # also fits an option's code and length
_ANSWER, _AUTHORITY = 1, 2  # sections of a message
_NO_QUESTION = b"", 0, 0
_OPT, _TSIG = int(dns.rdatatype.OPT), int(dns.rdatatype.TSIG)
_ANY_CLASS = int(dns.rdataclass.ANY)
_SIGNED_BYTES = 8  # TSIG time signed and fudge, RFC 8945 4.2
_BADKEY = int(dns.rcode.BADKEY).to_bytes(2, "big")
_COOKIE_CODE = int(dns.edns.OptionType.COOKIE)
_SUBNET_CODE = int(dns.edns.OptionType.ECS)
_SUBNETS = {b"\0\1": 32, b"\0\2": 128}  # family -> bits of an address
_COOKIE = _COOKIE_CODE.to_bytes(2, "big")
# Query flags that are copied to the response; CD is not (RFC 4035 3.1.6).
_OPCODE, _RD = 0x7800, int(dns.flags.RD)


@dataclass(frozen=True, slots=True)
class Edns:
    """The content of an OPT record (RFC 6891 6.1).

    Attributes:
        payload: maximum size of a UDP response.
        dnssec_ok: the DO bit, which is returned.
        cookie: the client's cookie, with our server cookie if it has one; empty without a cookie
            (RFC 7873 4).
    """

    payload: int
    dnssec_ok: bool
    cookie: bytes = b""


@dataclass(frozen=True, slots=True)
class Query:
    """A parsed query, which may be invalid.

    Attributes:
        ident: the 2-byte message ID.
        flags: the query's opcode and RD flag.
        qname: the name in wire format with its original case, or empty if there is no question.
        qtype, qclass: the query type and class.
        edns: the OPT record, or None.
        error: the response code if the query is invalid, otherwise 0.
        tsig: the TSIG record with which the response reports an unknown key.
    """

    ident: bytes
    flags: int
    qname: bytes
    qtype: int
    qclass: int
    edns: Edns | None
    error: int = NOERROR
    tsig: bytes = b""


def read(packet: bytes) -> Query | None:
    """Parse a packet.

    Return None if the packet must be ignored because it is a response or has an incomplete header.
    """
    return parse_simple(packet) or parse_general(packet)


def parse_simple(packet: bytes) -> Query | None:
    """Parse a common query on the fast path. Return None for any other packet."""
    size = len(packet)
    if size < HEADER + 5 or packet[2] & 0xFE or packet[4:10] != _ONE_QUESTION:
        return None
    at = HEADER
    while length := packet[at]:
        at += length + 1
        if length > 63 or at + 5 > size:
            return None
    at += 1
    if at - HEADER > MAX_NAME_BYTES:
        return None
    edns = None
    additional = packet[10:12]
    rest = at + TYPE_AND_CLASS
    if additional == b"\0\1":
        edns = _plain_opt(packet, rest)
        if edns is None:
            return None
    elif additional != b"\0\0" or rest != size:
        return None
    return Query(
        ident=packet[:2],
        flags=packet[2] << 8 & _RD,
        qname=packet[HEADER:at],
        qtype=packet[at] << 8 | packet[at + 1],
        qclass=packet[at + 2] << 8 | packet[at + 3],
        edns=edns,
    )


def _plain_opt(packet: bytes, at: int) -> Edns | None:
    """Parse a trailing EDNS0 OPT record whose only option, if any, is a cookie.

    Return None for anything else.
    """
    options = at + OPT_BYTES
    if packet[at : at + 3] != _OPT_PREFIX or len(packet) < options:
        return None
    length = packet[at + 9] << 8 | packet[at + 10]
    if packet[at + 6] or options + length != len(packet):
        return None
    cookie = b""
    if length:
        cookie = packet[options + 4 :]
        option_length = packet[options + 2] << 8 | packet[options + 3] if length >= 4 else -1
        if (
            packet[options : options + 2] != _COOKIE
            or option_length != len(cookie)
            or not _is_valid_cookie_length(cookie)
        ):
            return None
    head = _opt_head(packet, at)
    return None if head is None else Edns(head.payload, head.dnssec_ok, cookie)


def _is_valid_cookie_length(cookie: bytes) -> bool:
    """Return whether a cookie has a valid length (RFC 7873 4)."""
    return len(cookie) == 8 or 16 <= len(cookie) <= 40


def parse_general(packet: bytes) -> Query | None:
    """Parse a packet that the fast path cannot handle. Return None if it must be ignored.

    Records that have no meaning in a query are skipped.
    """
    if len(packet) < HEADER or packet[2] & 0x80:
        return None
    header_flags = packet[2] << 8 | packet[3]
    flags = header_flags & (_OPCODE | _RD)
    error = NOTIMP if header_flags & _OPCODE else NOERROR
    counts = _COUNTS.unpack_from(packet, 4)
    if len(packet) > _MAX_QUERY_BYTES or sum(counts) > _MAX_QUERY_RECORDS:
        return Query(
            ident=packet[:2],
            flags=flags,
            qname=b"",
            qtype=0,
            qclass=0,
            edns=None,
            error=error or FORMERR,
        )
    parsed = _ParsedPacket()
    try:
        _read(packet, counts, parsed)
        malformed = False
    except _MalformedPacket, IndexError, struct.error:
        malformed = True
    error = error or parsed.error
    tsig = b""
    if not malformed and parsed.tsig:
        error, tsig = error or NOTAUTH, parsed.tsig
    qname, qtype, qclass = parsed.question if parsed.questions == 1 else _NO_QUESTION
    edns = parsed.edns
    if malformed and edns is None:
        edns = _opt_head(packet, HEADER + len(qname) + TYPE_AND_CLASS)
    if error != NOTIMP and (
        malformed
        or counts[_ANSWER]
        or (counts[_AUTHORITY] and qtype != _IXFR)
        # A query without a question can only request a cookie (RFC 7873 5.4).
        or (not qname and (counts[0] or edns is None or not edns.cookie))
    ):
        error, tsig = FORMERR, b""
    return Query(
        ident=packet[:2],
        flags=flags,
        qname=qname,
        qtype=qtype,
        qclass=qclass,
        edns=edns,
        error=error,
        tsig=tsig,
    )


class _MalformedPacket(Exception):
    """The packet is malformed."""


@dataclass(slots=True)
class _ParsedPacket:
    """The parsed parts of a packet."""

    question: tuple[bytes, int, int] = _NO_QUESTION
    questions: int = 0
    edns: Edns | None = None
    error: int = NOERROR
    tsig: bytes = b""


def _read(packet: bytes, counts: tuple[int, ...], parsed: _ParsedPacket) -> None:
    """Parse a packet. Raises _MalformedPacket, IndexError or struct.error if it is malformed."""
    at = HEADER
    for _ in range(counts[0]):
        qname, at = _name(packet, at)
        qtype, qclass = _TYPE_AND_CLASS.unpack_from(packet, at)
        at += TYPE_AND_CLASS
        parsed.question = qname, qtype, qclass
        parsed.questions += 1
    last = sum(counts[1:]) - 1
    for number in range(last + 1):
        owner, begin = at, skip_name(packet, at)
        rdtype, rdclass, _, size = RECORD_HEAD.unpack_from(packet, begin)
        at = begin + RECORD_HEAD.size + size
        if at > len(packet):
            raise _MalformedPacket
        additional = number >= counts[_ANSWER] + counts[_AUTHORITY]
        if rdtype == _OPT:
            if not additional or parsed.edns is not None:
                raise _MalformedPacket
            _read_opt(packet, owner, at, parsed)
        elif rdtype == _TSIG:
            if not additional or number != last or rdclass != _ANY_CLASS:
                raise _MalformedPacket
            key_name = _name(packet, owner)[0]
            parsed.tsig = _unknown_key(key_name, packet, begin, at)
    if at != len(packet):
        raise _MalformedPacket


def _name(packet: bytes, at: int) -> tuple[bytes, int]:
    """Return the uncompressed name at an offset, and the offset after it.

    Pointers must lead backwards.
    """
    labels: list[bytes] = []
    end = size = 0
    while length := packet[at]:
        if length >= 0xC0:
            target = (length & 0x3F) << 8 | packet[at + 1]
            end = end or at + 2
            if target >= at or target < HEADER:
                raise _MalformedPacket
            at = target
            continue
        size += length + 1
        if length > 63 or size >= MAX_NAME_BYTES:
            raise _MalformedPacket
        labels.append(packet[at : at + length + 1])
        at += length + 1
    return b"".join(labels) + ROOT, end or at + 1


def skip_name(packet: bytes, at: int) -> int:
    """Return the offset after a name, without following its pointers."""
    while length := packet[at]:
        if length >= 0xC0:
            return at + 2
        if length > 63:
            raise _MalformedPacket
        at += length + 1
    return at + 1


def _read_opt(packet: bytes, at: int, end: int, parsed: _ParsedPacket) -> None:
    """Parse an OPT record (RFC 6891 6.1). Only the cookie option has an effect."""
    edns = parsed.edns = _opt_head(packet, at)
    if edns is None:
        raise _MalformedPacket
    if packet[at + 6]:
        parsed.error = BADVERS
        return
    at += OPT_BYTES
    cookie = b""
    while at < end:
        code, size = _TYPE_AND_CLASS.unpack_from(packet, at)
        begin, at = at + _TYPE_AND_CLASS.size, at + _TYPE_AND_CLASS.size + size
        if at > end or (code == _SUBNET_CODE and not _is_subnet(packet[begin:at])):
            raise _MalformedPacket
        if code == _COOKIE_CODE and not cookie:
            cookie = packet[begin:at]
            if not _is_valid_cookie_length(cookie):
                parsed.error = FORMERR
                return
    parsed.edns = Edns(edns.payload, edns.dnssec_ok, cookie)


def _is_subnet(option: bytes) -> bool:
    """Return whether an option is a valid client subnet (RFC 7871 6)."""
    bits = _SUBNETS.get(option[:2], -1)
    return len(option) >= 4 and option[2] <= bits and len(option) == 4 + -(-option[2] // 8)


def _opt_head(packet: bytes, at: int) -> Edns | None:
    """Return the fixed part of an OPT record, even if its options are invalid.

    Its sender supports EDNS, so the response uses it too (RFC 6891 7).
    """
    if packet[at : at + 3] != _OPT_PREFIX or len(packet) < at + OPT_BYTES:
        return None
    return Edns(packet[at + 3] << 8 | packet[at + 4], bool(packet[at + 7] & 0x80))


def _unknown_key(owner: bytes, packet: bytes, begin: int, end: int) -> bytes:
    """Build the TSIG record that reports an unknown key: BADKEY, no MAC (RFC 8945 5.2.1)."""
    algorithm, at = _name(packet, begin + RECORD_HEAD.size)
    signed, at = packet[at : at + _SIGNED_BYTES], at + _SIGNED_BYTES
    at += 2 + int.from_bytes(packet[at : at + 2], "big")
    ident, at = packet[at : at + 2], at + 4
    if at + 2 + int.from_bytes(packet[at : at + 2], "big") != end:
        raise _MalformedPacket
    rdata = algorithm + signed + b"\0\0" + ident + _BADKEY + b"\0\0"
    return owner + packet[begin : begin + 8] + len(rdata).to_bytes(2, "big") + rdata
