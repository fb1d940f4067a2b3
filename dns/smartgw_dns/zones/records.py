"""Parses records from the API strictly. Each error names its field."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

import dns.exception
import dns.name
import dns.rdata
import dns.rdataclass
import dns.rdatatype
import dns.tokenizer

from smartgw_dns.zones.edits import Change
from smartgw_dns.zones.zone import (
    CNAME,
    DNAME,
    GATEWAYS,
    MAX_NAME_BYTES,
    RRset,
    name_of,
    rdata_of,
    text_of,
    type_text,
    wire_of,
)

TEXT_TYPES: Final = frozenset((16, 56, 99, 258, 261, 262))  # TXT, NINFO, SPF, AVC, RESINFO, WALLET
MAX_STRING_BYTES: Final = 255
ALL_GATEWAYS: Final = b"all"
PREFER_OWNER: Final = b"owner"
GATEWAY_MODES: Final = (ALL_GATEWAYS, PREFER_OWNER)
"""The valid rdata of a GATEWAYS record."""
DNSSEC_TYPES: Final = frozenset(
    map(
        dns.rdatatype.from_text,
        ("CDNSKEY", "CDS", "DNSKEY", "NSEC", "NSEC3", "NSEC3PARAM", "RRSIG"),
    )
)
"""The types that only a signed zone has."""
_PROVIDER_ALIASES: Final = frozenset(("ALIAS", "ANAME", "AWS", "AZURE"))
_PLAIN_NAME: Final = re.compile(r"(?:[\w*-]{1,63}\.)+", re.ASCII)
_GENERIC: Final = r"\#"
_ESCAPE: Final = re.compile(r"\\.", re.DOTALL)
CURLY_QUOTES: Final = ("\u201c", "\u201d", "\u201e", "\u2018", "\u2019")
NOT_A_QUOTE: Final = 'replace the curly quotes with straight ones, as in "text"'
FOREIGN_COMMENTS: Final = ("#", "//")
NOT_A_COMMENT: Final = "comments begin with ; and not with # or //"
_SPECIAL_CHARS: Final = re.compile('[";]')


@dataclass(frozen=True, slots=True)
class Strings:
    """The strings of a record after its type.

    Attributes:
        strings: in order, unescaped, of any length.
        quoted: at least one is quoted.
        comment: the text after `;`, or None.
    """

    strings: tuple[bytes, ...]
    quoted: bool
    comment: str | None


def strings(tok: dns.tokenizer.Tokenizer) -> Strings | None:
    """Parse a record's remaining strings, or return None if it uses the RFC 3597 format.

    Raises dnspython's SyntaxError.
    """
    if _is_generic(tok):
        return None
    token = tok.get()
    found, quoted = [], False
    while not token.is_eol_or_eof():
        quoted = quoted or token.is_quoted_string()
        _check_string(token)
        found.append(token.unescape_to_bytes().value)
        token = tok.get()
    if not found:
        raise dns.exception.UnexpectedEnd
    return Strings(tuple(found), quoted, token.comment)


def _check_string(token: dns.tokenizer.Token) -> None:
    """Refuse what was not meant as part of the text, such as a word processor's quotes."""
    text, is_unquoted = token.value, token.is_identifier()
    if text.startswith(CURLY_QUOTES) and (is_unquoted or text.endswith(CURLY_QUOTES)):
        raise ValueError(NOT_A_QUOTE)
    if is_unquoted and text.startswith("'") and text.endswith("'"):
        raise ValueError('replace the single quotes with double ones, as in "text"')
    if is_unquoted and text.startswith(FOREIGN_COMMENTS):
        raise ValueError(NOT_A_COMMENT)


def text_rdata(rdtype: int, found: Strings) -> dns.rdata.Rdata:
    """Build rdata from text strings, preserving the comment as dnspython does."""
    wire = b"".join(
        bytes((len(piece),)) + piece for string in found.strings for piece in _pieces(string)
    )
    rdata = rdata_of(rdtype, wire)
    return rdata.replace(rdcomment=found.comment) if found.comment is not None else rdata


def in_quotes(rdtype: int, text: str) -> str:
    """Wrap unquoted text rdata in quotes, so that it parses as a single string.

    Text that contains `;` is left unchanged, because the rest could be a comment.
    """
    if rdtype not in TEXT_TYPES or text.startswith(_GENERIC) or not text.strip():
        return text
    if _SPECIAL_CHARS.search(_ESCAPE.sub("", text)):
        return text
    return f'"{text}"'


def _pieces(string: bytes) -> list[bytes]:
    return [
        string[at : at + MAX_STRING_BYTES] for at in range(0, len(string), MAX_STRING_BYTES)
    ] or [b""]


MAX_TTL = (1 << 31) - 1  # RFC 2181 8
MAX_RDATA_BYTES = 65_535


class RecordRefused(ValueError):
    """An invalid field of a record: `name`, `type`, `ttl` or `rdata`, with the reason."""

    def __init__(self, field: str, message: str) -> None:
        super().__init__(message)
        self.field = field


class AsciiNames(dns.name.IDNACodec):
    """Rejects non-ASCII names, because their A-labels depend on the IDNA version."""

    def encode(self, label: str) -> bytes:
        """Refuse the label."""
        raise ValueError(f"{label!r} is not ASCII; write its A-label (xn--...)")


ASCII_NAMES = AsciiNames()  # type: ignore[no-untyped-call]  # its base has no types


def absolute(text: str) -> str:
    """Return an absolute name with a trailing dot.

    An escaped dot belongs to the label (RFC 1035 5.1).
    """
    before = text.removesuffix(".")
    escaped = (len(before) - len(before.rstrip("\\"))) % 2
    return text if before != text and not escaped else f"{text}."


def read_name(text: str) -> bytes:
    """Return the wire format of an absolute name. Raises RecordRefused."""
    if len(text) < MAX_NAME_BYTES and _PLAIN_NAME.fullmatch(text):
        # Most names need no escapes or error messages, for which dnspython is ten times slower.
        return b"".join([b"%c%b" % (len(label), label) for label in text.encode().split(b".")])
    if not text.isascii():
        raise RecordRefused("name", "the name is not ASCII; write its A-labels (xn--...)")
    if not all("!" <= char <= "~" for char in text):
        raise RecordRefused(
            "name", "the name has a character that must be written as an escape, such as \\032"
        )
    try:
        name = dns.name.from_text(text, None)
    except dns.exception.DNSException as error:
        raise RecordRefused(
            "name", f"{text[:300]!r} is not a name: {_error_text(error)}"
        ) from error
    if not name.is_absolute():
        raise RecordRefused("name", f"{text[:300]!r} is not absolute; end it with a dot")
    return wire_of(name)


def read_type(text: str) -> int:
    """Return the code of a record type. Raises RecordRefused."""
    if not text.isascii():
        raise RecordRefused("type", "the type must be a string such as A or TYPE65280")
    if text.upper() == type_text(GATEWAYS):
        return GATEWAYS
    if text.upper() in _PROVIDER_ALIASES:
        raise RecordRefused(
            "type", f"{text} is specific to a DNS provider; write A and AAAA records, or a CNAME"
        )
    try:
        rdtype = dns.rdatatype.from_text(text)
    except (dns.exception.DNSException, ValueError) as error:
        raise RecordRefused("type", f"there is no record type {text[:64]!r}") from error
    if rdtype in (0, 65_535) or dns.rdatatype.is_metatype(rdtype):
        raise RecordRefused(
            "type", f"{text[:64]} is a query or meta type and cannot be stored in a zone"
        )
    if rdtype in DNSSEC_TYPES:
        raise RecordRefused(
            "type",
            f"{type_text(rdtype)} records belong to a signed zone, and DNSSEC is not supported; "
            "keep the signed zone at its provider, and delegate a subdomain to the gateways with "
            "NS records and no DS record",
        )
    return int(rdtype)


@lru_cache(128)
def read_question_type(text: str) -> int:
    """Return the code of a type in a question, from its mnemonic or number. Raises RecordRefused.

    ANY is allowed. The lookup refuses types that no name can have.
    """
    try:
        number = int(text) if text.isascii() and text.isdigit() else 0
        code = number or int(dns.rdatatype.from_text(text))
    except dns.exception.DNSException, ValueError:
        code = 0
    if not 0 < code <= 65_535:
        raise RecordRefused("type", f"there is no record type {text[:64]!r}")
    return code


def read_rdata(rdtype: int, text: str) -> bytes:
    """Return the wire format of rdata with absolute names. Raises RecordRefused."""
    if any(char < " " or char == "\x7f" for char in text):
        raise RecordRefused("rdata", "the rdata has a control character; write it as \\010")
    if rdtype not in TEXT_TYPES and any(word.startswith(CURLY_QUOTES) for word in text.split()):
        raise RecordRefused("rdata", NOT_A_QUOTE)
    try:
        tok = dns.tokenizer.Tokenizer(in_quotes(rdtype, text), idna_codec=ASCII_NAMES)
        rdata = parse_rdata(rdtype, tok, origin=None)
        wire = rdata.to_wire()
    except dns.name.NeedAbsoluteNameOrOrigin as error:
        raise RecordRefused(
            "rdata", f"a name in {text[:300]!r} is not absolute; end it with a dot"
        ) from error
    except (dns.exception.DNSException, ValueError) as error:
        raise RecordRefused(
            "rdata", f"{text[:300]!r} is invalid {type_text(rdtype)} rdata: {_error_text(error)}"
        ) from error
    if rdata.rdcomment is not None:
        # Otherwise the rest of an unquoted SPF or DKIM record would be silently dropped.
        raise RecordRefused(
            "rdata", "the text after ; would be a comment; put the string in quotes"
        )
    assert wire is not None, "rdata written to no file is returned"
    return wire


def parse_rdata(
    rdtype: int, tok: dns.tokenizer.Tokenizer, origin: dns.name.Name | None
) -> dns.rdata.Rdata:
    """Parse rdata to the end of its line. Raises SyntaxError of dnspython or ValueError."""
    found = strings(tok) if rdtype in TEXT_TYPES else None
    if found is not None:
        rdata = text_rdata(rdtype, found)
    elif rdtype == GATEWAYS and not _is_generic(tok):
        rdata = _gateways_rdata(tok)
    else:
        rdata = dns.rdata.from_text(
            dns.rdataclass.IN,
            dns.rdatatype.RdataType.make(rdtype),
            tok,
            origin,
            relativize=False,
            idna_codec=ASCII_NAMES,
        )
    if len(rdata.to_wire(origin=dns.name.root) or b"") > MAX_RDATA_BYTES:
        raise ValueError(f"longer than {MAX_RDATA_BYTES} octets")
    return rdata


def _is_generic(tok: dns.tokenizer.Tokenizer) -> bool:
    """Return whether the rdata that follows has the RFC 3597 format."""
    token = tok.get()
    tok.unget(token)
    return bool(token.is_identifier() and token.value == _GENERIC)


def _gateways_rdata(tok: dns.tokenizer.Tokenizer) -> dns.rdata.Rdata:
    mode = tok.get().value.lower().encode()
    if mode not in GATEWAY_MODES:
        raise ValueError('write "all" or "owner"')
    tok.get_eol()
    return dns.rdata.GenericRdata(dns.rdataclass.IN, dns.rdatatype.RdataType.make(GATEWAYS), mode)


def read_rrset(name: str, rdtype: str, ttl: int, rdatas: Sequence[str]) -> Change:
    """Return the change that sets these records. Raises RecordRefused.

    Args:
        ttl: seconds, at most `MAX_TTL`.
        rdatas: the rdata of each record, at least one. Duplicates count once.
    """
    owner, code = read_name(name), read_type(rdtype)
    rrset = RRset(code, ttl, distinct(code, (read_rdata(code, r) for r in rdatas)))
    _refuse_self_loop(owner, rrset)
    return Change(owner, code, rrset)


def distinct(rdtype: int, rdatas: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return the rdata without duplicates, ignoring the case of names (RFC 4034 6.2)."""
    found = tuple(rdatas)
    if len(found) < 2:
        return found
    unique: dict[bytes, bytes] = {}
    for rdata in found:
        unique.setdefault(rdata_of(rdtype, rdata).to_digestable(), rdata)
    return tuple(unique.values())


def _refuse_self_loop(owner: bytes, rrset: RRset) -> None:
    """Refuse a CNAME to itself, and a DNAME to itself or below."""
    target = rrset.rdatas[0].lower()
    if rrset.rdtype == CNAME and target == owner.lower():
        raise RecordRefused("rdata", f"{text_of(owner)} would be an alias of itself")
    if rrset.rdtype == DNAME and name_of(target).is_subdomain(name_of(owner)):
        raise RecordRefused("rdata", f"{text_of(owner)} would redirect to itself in a loop")


def _error_text(error: Exception) -> str:
    return str(error) or type(error).__name__
