"""Reads zone files exported by DNS providers.

docs/features/dns.md lists the differences from RFC 1035. A name without a trailing dot is qualified
only if its meaning is unambiguous.
"""

import re
from collections.abc import Iterator
from itertools import chain
from typing import Final

import dns.name
import dns.tokenizer

from smartgw_dns.zones import records
from smartgw_dns.zones.catalog import AAAA, A
from smartgw_dns.zones.edits import Change, EditRefused, ZoneRule, build
from smartgw_dns.zones.master import BoundedTokenizer, MasterRefused, Reader
from smartgw_dns.zones.records import ASCII_NAMES
from smartgw_dns.zones.zone import (
    ASTERISK,
    CNAME,
    NS,
    ROOT,
    SOA,
    MatchKind,
    Zone,
    label_offsets,
    text_of,
    type_text,
    within,
)

_ALIASES: Final = frozenset(("ALIAS", "ANAME", "AWS", "AZURE"))
_REDIRECTS: Final = frozenset(
    ("FRAME", "HTTPRED", "MXE", "POOL", "URL", "URL301", "URL302", "URLFWD", "WINS", "WINSR", "WR")
)
"""Provider-specific record types: resolved aliases, and services that are not DNS data."""
_COMMON_TLDS: Final = frozenset(
    (
        "app",
        "arpa",
        "biz",
        "blog",
        "cloud",
        "com",
        "dev",
        "edu",
        "email",
        "gov",
        "host",
        "info",
        "int",
        "live",
        "mil",
        "mobi",
        "name",
        "net",
        "network",
        "online",
        "org",
        "page",
        "pro",
        "shop",
        "site",
        "space",
        "store",
        "systems",
        "tech",
        "website",
        "xyz",
    )
)
"""Top-level domains that make a name look absolute, in addition to all two-letter ones."""
_AUTOMATIC_TTL: Final = 300
"""The TTL that Cloudflare exports as 1 ("automatic")."""
_OCTAL_ASTERISK: Final = "\\052."
"""Route 53's octal escape for `*.`, which a master file would read as "4"."""
_MICROSOFT: Final = re.compile(r"[;\s]*Database file ")
_AGE_STAMP: Final = re.compile(r"\[AGE:\d+\]")
_TAG: Final = re.compile(r"\s?[a-z]{1,6}=")
"""What follows a `;` in DKIM and DMARC records."""
_PLACEHOLDER: Final = r"YOUR\@NAMESERVER"
"""The name server placeholder in old Cloudflare exports."""
_CLOUDFLARE: Final = "\n;; Domain:", "; cf_tags="
_MAX_REPORTED_LINES, _MAX_REPORTED_CHARS = 20, 1_000
"""Maximum line numbers and characters to include in an error message."""
_RECORD: Final = r"^([^\s;$\"()][^\s;]*)(?:[ \t]+(?:IN|\d\w*|\[AGE:\d+\]))*[ \t]+{}[ \t(]"
_SOA_LINE: Final = re.compile(_RECORD.format("SOA"), re.IGNORECASE | re.MULTILINE)
_NS_LINE: Final = re.compile(_RECORD.format("NS"), re.IGNORECASE | re.MULTILINE)
_ORIGIN_LINE: Final = re.compile(r"^\$ORIGIN[ \t]+([^\s;]+)", re.IGNORECASE | re.MULTILINE)


def read(text: str, origin: bytes, present: Zone | None = None) -> Zone:
    """Parse the zone `origin` (wire format) from a file. Raises `MasterRefused`.

    `present` is the zone being replaced. Its SOA and name servers are kept if the file has none.
    """
    tokenizer = ProviderTokenizer(text, origin)
    zone = _read(text, tokenizer, origin, present)
    missing = [name for name in tokenizer.relative if not _name_exists(zone, name.key)]
    if not missing:
        return zone
    servers = zone.apex.get(NS)
    assert servers is not None, "a zone has name servers"
    if {rdata.lower() for rdata in servers.rdatas} <= {name.key for name in missing}:
        # Read as relative names, none of the name servers would exist, so this provider evidently
        # omits all trailing dots.
        tokenizer = ProviderTokenizer(text, origin, frozenset(name.text for name in missing))
        return _read(text, tokenizer, origin, present)
    first, lines = missing[0], sorted({name.line for name in missing})[1 : _MAX_REPORTED_LINES + 1]
    more = f"; also check line {', '.join(map(str, lines))}" if lines else ""
    raise MasterRefused(
        first.line,
        (
            f"{first.text} has no trailing dot, so it means {text_of(first.key)}, which does not "
            f"exist: write {first.text}. or spell out the full name{more}"
        ),
    )


def apex_of(text: str) -> str | None:
    """Return a file's zone name, based on the owner of its SOA, or None."""
    soa = _SOA_LINE.search(text)
    if soa is None:
        return None
    owner, origin = soa[1], None
    for found in _ORIGIN_LINE.finditer(text, 0, soa.start()):
        origin = found[1] if found[1].endswith(".") or "." not in found[1] else f"{found[1]}."
    if owner == "@":
        owner = origin
    elif not owner.endswith("."):
        if origin is None or origin == "." or f"{owner}." == origin:
            owner = f"{owner}." if "." in owner else None
        else:
            owner = f"{owner}.{origin}"
    if owner == ".":
        # Old Cloudflare exports use the root as the SOA owner for every zone.
        server = _NS_LINE.search(text)
        return server[1] if server is not None and server[1].endswith(".") else owner
    return owner


class _Relative:
    """A name in rdata that looks absolute but has no trailing dot."""

    __slots__ = ("key", "line", "text")

    def __init__(self, text: str, key: bytes, line: int) -> None:
        self.text = text
        self.key = key
        self.line = line


class ProviderTokenizer(BoundedTokenizer):
    """A tokenizer that completes names. `absolute_names` lists extra names to treat as absolute.

    Attributes:
        rdtype: the type of the rdata being parsed, or 0.
        line: the first line of the record.
        relative: ambiguous names that can only be resolved at the end of the file.
    """

    def __init__(
        self, text: str, zone: bytes, absolute_names: frozenset[str] = frozenset()
    ) -> None:
        super().__init__(text, idna_codec=ASCII_NAMES)
        self.rdtype = self.line = 0
        self.relative: list[_Relative] = []
        self._zone = zone.lower()
        self._absolute_names = absolute_names
        # A single label could equally be a name within the zone.
        self._suffix = text_of(self._zone)[:-1] if len(label_offsets(zone)) > 1 else None

    def as_name(
        self,
        token: dns.tokenizer.Token,
        origin: dns.name.Name | None = None,
        relativize: bool = False,
        relativize_to: dns.name.Name | None = None,
    ) -> dns.name.Name:
        text = token.value
        if text.startswith(_OCTAL_ASTERISK):
            text = f"*.{text.removeprefix(_OCTAL_ASTERISK)}"
        seems_absolute = False
        if not text.endswith(".") and "." in text:
            last = text.rpartition(".")[2].lower()
            seems_absolute = last in _COMMON_TLDS or (len(last) == 2 and last.isalpha())
            contact = seems_absolute and self.rdtype == SOA
            if text in self._absolute_names or contact or self._ends_with_zone(text.lower()):
                text, seems_absolute = f"{text}.", False
        changed = dns.tokenizer.Token(token.ttype, text, token.has_escape)
        name = super().as_name(changed, origin, relativize, relativize_to)
        if seems_absolute and self.rdtype and name.is_absolute():
            key = b"".join(bytes((len(label),)) + label for label in name.labels).lower()
            self.relative.append(_Relative(text, key, self.line))
        return name

    def _ends_with_zone(self, text: str) -> bool:
        """Return whether a name ends with the zone's name, so that it is absolute."""
        suffix = self._suffix
        return suffix is not None and (text == suffix or text.endswith(f".{suffix}"))


class _Reader(Reader):
    """Parses a provider's file."""

    tok: ProviderTokenizer

    def __init__(self, text: str, tok: ProviderTokenizer, origin: bytes) -> None:
        super().__init__(tok, origin)
        self.automatic = any(marker in text for marker in _CLOUDFLARE)
        self.microsoft = bool(_MICROSOFT.match(text))

    def _ttl(self, text: str) -> int:
        return _AUTOMATIC_TTL if text == "1" and self.automatic else super()._ttl(text)

    def _head(self, token: dns.tokenizer.Token) -> tuple[int | None, int]:
        while _AGE_STAMP.fullmatch(token.value):
            token = self.tok.get()
        return super()._head(token)

    def _type(self, word: str) -> int:
        kind = word.upper()
        if kind in _ALIASES:
            assert self.owner is not None, "a record has an owner"
            raise self._error(
                f"{word} is a provider-specific record type: {_address_hint(self.owner)}"
            )
        if kind in _REDIRECTS:
            raise self._error(
                f"{word} is a provider-specific service, not a DNS record: delete this line"
            )
        return super()._type(word)

    def _rdata(self, rdtype: int, tok: dns.tokenizer.Tokenizer) -> bytes:
        self.tok.rdtype = rdtype
        self.tok.line = self.line
        try:
            if rdtype in records.TEXT_TYPES and tok is self.tok:
                return self._text(rdtype)
            return super()._rdata(rdtype, tok)
        except MasterRefused as error:
            if rdtype not in (A, AAAA) or self.owner is None:
                raise
            # GoDaddy exports the name of its own hosting product instead of an address.
            kind, name = type_text(rdtype), text_of(self.owner)[:-1]
            detail = error.detail.rstrip(".")
            message = f"{detail}; `dig {name} {kind}` shows which address {name} has now"
            raise self._error(message) from error
        finally:
            self.tok.rdtype = 0

    def _text(self, rdtype: int) -> bytes:
        """Parse a text record, which some providers write without quotes."""
        found = records.strings(self.tok)
        if found is None:
            return super()._rdata(rdtype, self.tok)
        strings = found.strings
        if not found.quoted and all(len(piece) < records.MAX_STRING_BYTES for piece in strings):
            joined, rest = b" ".join(strings), found.comment or ""
            if b"=" in joined and _TAG.match(rest):
                raise self._error(_quote(b"%b;%b" % (joined, rest.encode()), "a ;"))
            if joined.startswith(b"v="):
                strings = (joined,)
            elif len(strings) > 1:
                raise self._error(_quote(joined, "blanks"))
        wire = records.text_rdata(
            rdtype, records.Strings(strings, quoted=True, comment=None)
        ).to_wire()
        assert wire is not None, "rdata written to no file is returned"
        return wire

    def _add(self, owner: bytes, ttl: int | None, rdtype: int, rdata: bytes) -> None:
        if rdtype == SOA and owner == ROOT:
            # After `$ORIGIN .`, the SOA still belongs to the zone apex.
            owner = self._apex
        if rdtype == SOA and self.microsoft:
            # Microsoft DNS writes a TTL only if it differs from the SOA's MINIMUM.
            self.default_ttl = int.from_bytes(rdata[-4:], "big")
        if rdtype == CNAME and owner.lower() == self._apex:
            problem = "has a CNAME, which cannot coexist with the SOA; the provider flattened it"
            message = f"{text_of(owner)} {problem}: {_address_hint(owner)}"
            raise self._error(message, ZoneRule.CNAME_AND_OTHER_DATA)
        if rdtype == NS and _PLACEHOLDER in text_of(rdata):
            raise self._error(
                f"{text_of(rdata)} is a placeholder: replace it with your name server"
            )
        super()._add(owner, ttl, rdtype, rdata)


def _read(text: str, tok: ProviderTokenizer, origin: bytes, present: Zone | None) -> Zone:
    reader = _Reader(text, tok, origin)
    changes = reader.changes()
    try:
        return build(origin, chain(_retained_records(reader, present), changes))
    except EditRefused as error:
        message = str(error)
        if error.rule in (ZoneRule.SOA_MISSING, ZoneRule.NS_MISSING):
            name = text_of(origin)[:-1]
            message = (
                f"{message}: create the zone first with smartgw zones create {name} --nameserver "
                "NAME, then import the file again"
            )
        raise MasterRefused(0, message, error.rule) from error


def _retained_records(reader: Reader, present: Zone | None) -> Iterator[Change]:
    """Yield the current SOA and name servers if the file does not contain them."""
    if present is None:
        return
    file_types = {found.rdtype for found in reader.sets.get(present.origin, ())}
    for rrset in present.apex.rrsets:
        if rrset.rdtype in (SOA, NS) and rrset.rdtype not in file_types:
            yield Change(present.apex.owner, rrset.rdtype, rrset)


def _name_exists(zone: Zone, key: bytes) -> bool:
    """Return whether a name exists in a zone, ignoring the wildcard at the apex."""
    if not within(key, zone.origin):
        return True
    place = zone.match(key)
    return place.fit is not MatchKind.MISSING and place.key != ASTERISK + zone.origin


def _quote(text: bytes, problem: str) -> str:
    excerpt = text.decode(errors="replace").rstrip()
    if len(excerpt) > _MAX_REPORTED_CHARS:
        excerpt = f"{excerpt[:_MAX_REPORTED_CHARS]}..."
    return f'text containing {problem} must be quoted: write "{excerpt}"'


def _address_hint(owner: bytes) -> str:
    name = text_of(owner)[:-1]
    return f"write A and AAAA records with the addresses that `dig {name} A {name} AAAA` shows"
