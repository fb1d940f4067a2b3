"""Reads and writes master files (RFC 1035 5).

`$INCLUDE` is refused, because an uploaded zone must not read files. `$GENERATE` is limited.
Valid lines that mean something else in a DNS provider's export are refused too.
dnspython parses the tokens and the rdata.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import dns.exception
import dns.inet
import dns.name
import dns.rdata
import dns.tokenizer
import dns.ttl

from smartgw_dns.public_suffixes import has_public_suffix
from smartgw_dns.zones.catalog import AAAA, A
from smartgw_dns.zones.edits import (
    MAX_RRSET_BYTES,
    SINGLETON_TYPES,
    Change,
    EditRefused,
    ZoneRule,
    build,
    violated_rule,
)
from smartgw_dns.zones.records import (
    ASCII_NAMES,
    CURLY_QUOTES,
    FOREIGN_COMMENTS,
    GATEWAY_MODES,
    MAX_TTL,
    NOT_A_COMMENT,
    NOT_A_QUOTE,
    TEXT_TYPES,
    RecordRefused,
    distinct,
    parse_rdata,
    read_type,
    strings,
    text_rdata,
)
from smartgw_dns.zones.zone import (
    ASTERISK,
    GATEWAYS,
    SOA,
    MatchKind,
    RRset,
    Zone,
    intern_ttl,
    name_of,
    rdata_of,
    text_of,
    type_text,
    wire_of,
    within,
)

MAX_ZONE_FILE_BYTES = 32 << 20
"""Maximum size of a zone file in bytes, enough for about 600,000 records."""
MAX_ZONE_RECORDS = 1_000_000
# Keeps one $GENERATE line from costing more than a large file. BIND has no limit, but this is
# enough for a /16.
MAX_GENERATED_RECORDS = 65_536
MAX_GENERATED_CHARS = 32 << 20  # characters of their owners and rdata
_MAX_TEMPLATE_CHARS = 300_000  # the longest rdata, with every byte escaped as \\ddd
# Each TXT string takes at least one byte, and a CSYNC can list 65,536 types.
_MAX_TOKENS = 70_000
_FAMILIES = {A: dns.inet.AF_INET, AAAA: dns.inet.AF_INET6}
_MAX_WIDTH = 127  # digits in a $GENERATE number, as in BIND
_CLASSES = re.compile(r"(?:IN|CH|HS|CS|NONE|ANY|CLASS\d{1,5})\Z", re.IGNORECASE)
_SUPPORTED_CLASSES = {"IN", "CLASS1"}
_RANGE = re.compile(r"(\d{1,10})-(\d{1,10})(?:/(\d{1,10}))?")
_GENERATE_LINE = re.compile(rf"^\$GENERATE[ \t(]+{_RANGE.pattern}", re.IGNORECASE | re.MULTILINE)
_COUNTER = re.compile(
    r"\\(?P<escaped>.)|\$(?:(?P<dollar>\$)|"
    r"\{(?P<offset>[+-]?\d{1,10})(?:,(?P<width>\d{1,3})(?:,(?P<base>[doxX]))?)?\}|"
    r"(?P<malformed>\{))?",
    re.DOTALL,
)
_MAX_ERRORS = 100
_REQUIRED_TYPES = {ZoneRule.SOA_MISSING: "SOA", ZoneRule.NS_MISSING: "NS"}
_ARPA = dns.name.from_text("arpa.")
_UNESCAPED_AT = re.compile(r"(?<!\\)@")
_NEXT_TAG = re.compile(r"\s?[a-z]{1,6}=")  # what follows a `;` in DKIM and DMARC records
# In a comment. Cloudflare lists its tags after `cf_tags=`, separated by commas.
_PROVIDER_FEATURE = re.compile(r"(?<=[=,])cf-proxied:true|AWS routing=")
_CLOUDFLARE_MARKERS = ("\n;; Domain:", "; cf_tags=")
_SMALL_RRSET = 8  # RRsets up to this many records are summed again on each addition


class MasterRefused(ValueError):
    """A master file is invalid.

    Attributes:
        line: the 1-based line number, or 0 if the error concerns the whole file.
        rule: the violated zone rule, or None for a syntax error.
    """

    def __init__(self, line: int, message: str, rule: ZoneRule | None = None) -> None:
        super().__init__(f"line {line}: {message}" if line else message)
        self.line = line
        self.rule = rule

    @classmethod
    def together(cls, errors: Sequence[MasterRefused]) -> MasterRefused:
        """Return one error whose message has a line for each of several, in the file's order."""
        first, *others = sorted(errors, key=lambda error: (not error.line, error.line))
        combined = cls(first.line, "", first.rule)
        combined.args = ("\n".join(map(str, (first, *others))),)
        return combined


type OnProgress = Callable[[int, int], None]
"""Receives the number of records so far and the bytes of their names and data. May raise."""


def read(text: str, origin: bytes | None = None, on_progress: OnProgress | None = None) -> Zone:
    """Parse a master file into a zone. Raises `MasterRefused`.

    Args:
        origin: the apex in wire format. None uses the owner of the SOA, which must be first.
        on_progress: called after each record, so that the caller can stop the work.
    """
    _check_generated_total(text)
    reader = _Reader(text, origin, on_progress)
    changes = reader.changes()
    errors = reader.errors
    if reader.zone is None:
        empty = MasterRefused(0, "the file has no record", ZoneRule.SOA_MISSING)
        raise MasterRefused.together(errors or [empty])
    try:
        zone = build(reader.zone, changes)
    except EditRefused as error:
        missing = _REQUIRED_TYPES.get(error.rule)
        hint = "; add one to the file" if missing else ""
        # The record that seems to be missing may be on a line with an error.
        is_absent = missing and not re.search(rf"\b{missing}\b", text, re.IGNORECASE)
        if is_absent or not errors:
            errors.append(MasterRefused(0, f"{error}{hint}", error.rule))
        raise MasterRefused.together(errors) from error
    for line, name, wire in reader.tok.ambiguous:
        if len(errors) < _MAX_ERRORS and not _exists(zone, wire.lower()):
            errors.append(MasterRefused(line, _missing_dot(name, wire)))
    if errors:
        raise MasterRefused.together(errors)
    return zone


def _check_generated_total(text: str) -> None:
    """Refuse too many generated records before spending seconds on the first ones."""
    total = 0
    for match in _GENERATE_LINE.finditer(text):
        start, stop, step = (int(part or 1) for part in match.groups())
        total += len(range(start, stop + 1, step)) if step else 0
        if total > MAX_GENERATED_RECORDS:
            raise _too_many_generated(line=text.count("\n", 0, match.start()) + 1)


def _too_many_generated(line: int) -> MasterRefused:
    return MasterRefused(line, f"$GENERATE makes more than {MAX_GENERATED_RECORDS} records")


def _exists(zone: Zone, key: bytes) -> bool:
    """Return whether a name may exist, not counting the wildcard at the zone's apex."""
    if not within(key, zone.origin):
        return True
    place = zone.match(key)
    return place.fit is not MatchKind.MISSING and place.key != ASTERISK + zone.origin


def _missing_dot(name: str, wire: bytes) -> str:
    return (
        f"{name} has no trailing dot, so it means {text_of(wire)}; "
        f"write {name}. or spell out the full name"
    )


def write(zone: Zone) -> Iterator[str]:
    """Yield the lines of a master file that `read` parses back into the same zone."""
    apex = name_of(zone.apex.owner)
    yield f"$ORIGIN {apex}\n"
    end = str(apex).lower().rstrip(".") or "."
    for _, entry in zone.sorted():
        name = name_of(entry.owner)
        owner = name.relativize(apex).to_text()
        if owner.lower().endswith(end):
            # In relative form, this name would be mistaken for an absolute name that lacks its
            # trailing dot.
            owner = name.to_text()
        if owner.startswith(FOREIGN_COMMENTS):
            owner = f"\\{ord(owner[0]):03}{owner[1:]}"
        # The SOA comes first in a file (RFC 1035 5.2).
        for rrset in sorted(entry.rrsets, key=lambda r: r.rdtype != SOA):
            head = f"{owner} {rrset.ttl} IN {type_text(rrset.rdtype)}"
            for wire in rrset.rdatas:
                text = rdata_text(rrset.rdtype, wire)
                if rrset.rdtype == GATEWAYS:
                    # Other name servers can load only the RFC 3597 form.
                    generic = f"TYPE{GATEWAYS} \\# {len(wire)} {wire.hex()}"
                    yield f"{owner} {rrset.ttl} IN {generic} ; GATEWAYS {text}\n"
                else:
                    yield f"{head} {text}\n"


def rdata_text(rdtype: int, wire: bytes) -> str:
    """Format rdata as text, using the RFC 3597 form if the normal one does not round-trip."""
    family = _FAMILIES.get(rdtype)
    if family is not None:
        # Fast path for the most common records: 2 us instead of 100.
        return dns.inet.inet_ntop(family, wire)
    if rdtype == GATEWAYS and wire in GATEWAY_MODES:
        return wire.decode()
    rdata = rdata_of(rdtype, wire)
    text = rdata.to_text()
    try:
        round_trips = dns.rdata.from_text(rdata.rdclass, rdata.rdtype, text).to_wire() == wire
    except dns.exception.DNSException, ValueError:
        round_trips = False
    return text if round_trips else f"\\# {len(wire)} {wire.hex()}"


def _parse_rdata(
    rdtype: int, tok: dns.tokenizer.Tokenizer, origin: dns.name.Name | None
) -> dns.rdata.Rdata:
    """Parse rdata, refusing an unquoted SPF, DKIM or DMARC record that would be split or cut."""
    found = strings(tok) if rdtype in TEXT_TYPES else None
    if found is None:
        return parse_rdata(rdtype, tok, origin)
    is_broken_up = len(found.strings) > 1 or _NEXT_TAG.match(found.comment or "")
    if not found.quoted and is_broken_up and b"=" in found.strings[0]:
        raise ValueError("put text that contains spaces or ; in quotes")
    return text_rdata(rdtype, found)


class _Tokenizer(dns.tokenizer.Tokenizer):
    """A tokenizer that limits the number of tokens in an entry, and detects missing dots.

    dnspython collects all tokens first, which takes gigabytes for 32 MiB of one-letter tokens.

    Attributes:
        report: records an error after which the entry can still be read.
        count: the number of tokens in the current entry.
        rdata_line: the first line of the record whose rdata is being parsed, otherwise 0.
        ambiguous: the line, text and wire format of relative names in rdata that look absolute.
    """

    def __init__(self, text: str, report: Callable[[str], None]) -> None:
        super().__init__(text, idna_codec=ASCII_NAMES)
        self.report = report
        self._has_ended = False
        self.count = 0
        self.rdata_line = 0
        self.ambiguous: list[tuple[int, str, bytes]] = []

    def as_name(
        self,
        token: dns.tokenizer.Token,
        origin: dns.name.Name | None = None,
        relativize: bool = False,
        relativize_to: dns.name.Name | None = None,
    ) -> dns.name.Name:
        if token.value.endswith(".@") and origin is not None:  # GoDaddy's names for SRV records
            token = dns.tokenizer.Token(token.ttype, token.value[:-1] + str(origin).lstrip("."))
        if token.value != "@" and _UNESCAPED_AT.search(token.value):
            raise ValueError(
                f"{token.value[:300]} has an @; write a dot instead, also in a mailbox"
            )
        if "://" in token.value:
            raise ValueError(f"{token.value[:300]} is a URL; write only its hostname")
        name = super().as_name(token, origin, relativize, relativize_to)
        text = token.value.lower()
        if text.partition(".")[0] == "\\052":
            raise ValueError('\\052 means "4" in a zone file, not "*" as in Route 53; write * or 4')
        if "." not in text or text.endswith(".") or origin in (None, dns.name.root):
            return name
        # The relative names of a reverse zone can look like addresses.
        if self.rdata_line and dns.inet.is_address(text) and not name.is_subdomain(_ARPA):
            raise ValueError(f"{text} is an address; write a hostname that has it as an A record")
        if f".{text}.".endswith(f".{origin}".lower()):
            self.report(_missing_dot(token.value, wire_of(name)))
            return dns.name.from_text(token.value, idna_codec=ASCII_NAMES)
        if self.rdata_line and has_public_suffix(text):
            self.ambiguous.append((self.rdata_line, token.value, wire_of(name)))
        return name

    def get(self, want_leading: bool = False, want_comment: bool = False) -> dns.tokenizer.Token:
        self.count += 1
        if self.count > _MAX_TOKENS:
            raise ValueError(f"more than {_MAX_TOKENS} words")
        self._has_ended = False  # also if the token is malformed
        token = super().get(want_leading, want_comment)
        self._has_ended = token.is_eol_or_eof()
        if not token.is_identifier():
            return token
        if token.value in FOREIGN_COMMENTS:
            raise ValueError(NOT_A_COMMENT)
        if token.value.startswith(CURLY_QUOTES):
            raise ValueError(NOT_A_QUOTE)
        if "\N{NO-BREAK SPACE}" in token.value:
            raise ValueError("replace the non-breaking spaces with ordinary ones")
        return token

    def skip_entry(self) -> None:
        """Continue after an entry that has an error. Raises if its end cannot be found."""
        self.rdata_line = 0
        while self.ungotten_token is not None or not self._has_ended:
            self._has_ended = super().get().is_eol_or_eof()


class _Reader:
    """Parses one file. For the arguments, see `read`."""

    def __init__(self, text: str, origin: bytes | None, on_progress: OnProgress | None) -> None:
        self.tok = _Tokenizer(text, self._report)
        self.errors: list[MasterRefused] = []
        self.repeats = Counter[str]()  # see `_report_once`
        self.first_lines: dict[str, int] = {}
        self.on_progress = on_progress
        self.from_cloudflare = any(marker in text for marker in _CLOUDFLARE_MARKERS)
        self.zone = origin
        self.origin = None if origin is None else name_of(origin)
        self.owner: bytes | None = None
        self.has_bad_owner = False
        self.is_in_origin = False  # whether the current entry is `$ORIGIN`
        self.default_ttl: int | None = None
        self.last_ttl: int | None = None
        self.generated = self.generated_text = 0
        self.records = self.size = 0
        self.line = 0
        # Keyed by owner, and stored directly as changes to save memory in large zones.
        self.sets: dict[bytes, tuple[Change, ...]] = {}
        # Running byte totals of the larger RRsets.
        self.sizes: dict[tuple[bytes, int], int] = {}

    def changes(self) -> Iterator[Change]:
        """Parse everything, collecting `errors`. Return the changes that create the zone."""
        has_more = True
        while has_more and len(self.errors) < _MAX_ERRORS:
            try:
                has_more = self._entry()
            except MasterRefused as error:
                self.errors.append(error)
                has_more = self._recover()
            except (RecordRefused, dns.exception.DNSException, ValueError) as error:
                self._report(str(error) or type(error).__name__)
                has_more = self._recover()
        for message, count in self.repeats.items():
            others = f" (the first of {count:,} such lines)" if count > 1 else ""
            self.errors.append(MasterRefused(self.first_lines[message], message + others))
        if has_more:
            self.errors.append(MasterRefused(0, f"the check stopped at line {self.line}"))
        return self._drain_changes()

    def _report(self, message: str) -> None:
        self.errors.append(self._error(message))

    def _report_once(self, message: str) -> None:
        """Report a provider's habit, which can be on every line and would crowd out the rest."""
        self.first_lines.setdefault(message, self.line)
        self.repeats[message] += 1

    def _recover(self) -> bool:
        """Move past the entry that failed, and return whether the rest is worth reading."""
        is_over_limit = (
            self.tok.count > _MAX_TOKENS
            or self.records > MAX_ZONE_RECORDS
            or self.generated > MAX_GENERATED_RECORDS
            or self.generated_text > MAX_GENERATED_CHARS
        )
        # Without the right origin, every later name would be wrong.
        if is_over_limit or self.zone is None or self.is_in_origin or self.tok.quoting:
            return False
        try:
            self.tok.skip_entry()
        except dns.exception.DNSException:
            return False
        return not self.tok.eof

    def _drain_changes(self) -> Iterator[Change]:
        while self.sets:
            _, sets = self.sets.popitem()
            for found in sets:
                assert found.rrset is not None, "what was read is set"
                if len(found.rrset.rdatas) > 1:
                    rdatas = distinct(found.rdtype, found.rrset.rdatas)
                    yield replace(found, rrset=replace(found.rrset, rdatas=rdatas))
                else:
                    yield found

    def _error(self, message: str, rule: ZoneRule | None = None) -> MasterRefused:
        return MasterRefused(self.line, message, rule)

    def _entry(self) -> bool:
        """Parse one entry. Return False at the end of the file."""
        self.tok.count = 0
        try:
            token = self.tok.get(want_leading=True)
        finally:
            # The tokenizer counts a newline as soon as it peeks at it.
            self.line = self.tok.line_number - (self.tok.ungotten_char == "\n")
        if token.is_whitespace():
            token = self.tok.get()
            if self.has_bad_owner:
                self.tok.skip_entry()
            elif not token.is_eol_or_eof():
                self._record(token)
        elif token.is_eof():
            return False
        elif token.value.startswith("$") and token.is_identifier():
            self._directive(token.value.upper())
        elif not token.is_eol():
            self.has_bad_owner = True  # Indented lines must not go to the previous owner.
            if token.value.startswith(FOREIGN_COMMENTS):
                raise self._error(NOT_A_COMMENT)
            self.owner = wire_of(self._name(token))
            self.has_bad_owner = False
            self._record(self.tok.get())
        return not token.is_eof()

    def _name(self, token: dns.tokenizer.Token) -> dns.name.Name:
        name = self.tok.as_name(token, self.origin)
        if not name.is_absolute():
            raise self._error(f"{name} is a relative name, but there is no $ORIGIN")
        return name

    def _directive(self, word: str) -> None:
        if word == "$ORIGIN":
            self.is_in_origin = True
            self.origin = self._name(self.tok.get())
            self.is_in_origin = False
        elif word == "$TTL":
            self.default_ttl = 0  # If the value is invalid, later records must not be blamed.
            self.default_ttl = self._ttl(self.tok.get_identifier())
        elif word == "$GENERATE":
            self._generate()
            return
        elif word == "$INCLUDE":
            raise self._error("$INCLUDE is refused; replace this line with the file's records")
        else:
            raise self._error(f"there is no directive {word[:64]}")
        self.tok.get_eol()

    def _ttl(self, text: str) -> int:
        if text == "1" and self.from_cloudflare:
            self._report_once('a TTL of 1 means "automatic" only at Cloudflare; write 300 or 1s')
        ttl = dns.ttl.from_text(text)
        if ttl > MAX_TTL:
            raise self._error(f"the TTL is longer than {MAX_TTL} s (RFC 2181 8)")
        return intern_ttl(ttl)

    def _head(self, token: dns.tokenizer.Token) -> tuple[int | None, int]:
        """Parse the optional TTL and class, in either order, and the type."""
        ttl, seen_class = None, False
        while token.is_identifier():
            if ttl is None and token.value[:1].isdigit():
                ttl = self.last_ttl = self._ttl(token.value)
            elif not seen_class and _CLASSES.match(token.value):
                if token.value.upper() not in _SUPPORTED_CLASSES:
                    raise self._error(f"the class is {token.value}, but only IN is supported")
                seen_class = True
            else:
                return ttl, read_type(token.value)
            token = self.tok.get()
        raise self._error("the line has no record type")

    def _record(self, token: dns.tokenizer.Token) -> None:
        if self.owner is None:
            raise self._error("the first record has no owner")
        ttl, rdtype = self._head(token)
        self._add(self.owner, ttl, rdtype, self._rdata(rdtype, self.tok))

    def _rdata(self, rdtype: int, tok: _Tokenizer) -> bytes:
        tok.rdata_line = self.line
        try:
            parsed = _parse_rdata(rdtype, tok, self.origin)
            rdata = parsed.to_wire()
        except (dns.exception.DNSException, ValueError) as error:
            cause = str(error) or type(error).__name__
            if rdtype in _FAMILIES and cause == dns.exception.SyntaxError.__doc__:
                # GoDaddy exports the names of its products, such as `Parked`.
                cause = f"expected an {'IPv4' if rdtype == A else 'IPv6'} address"
            raise self._error(f"invalid {type_text(rdtype)} rdata: {cause}") from error
        tok.rdata_line = 0
        if feature := _PROVIDER_FEATURE.search(parsed.rdcomment or ""):
            self._report_once(
                f"the comment {feature[0]} asks for a DNS provider's proxy or routing policy; "
                "delete the comment to serve the record as it is"
            )
        assert rdata is not None, "rdata written to no file is returned"
        return rdata

    def _add(self, owner: bytes, ttl: int | None, rdtype: int, rdata: bytes) -> None:
        self._admit(owner, rdtype)
        self.size += len(owner) + len(rdata)
        if self.on_progress is not None:
            self.on_progress(self.records, self.size)
        if ttl is None:
            ttl = self.default_ttl if self.default_ttl is not None else self.last_ttl
        if ttl is None and rdtype == SOA:
            # RFC 1035 3.3.13: MINIMUM was originally the default TTL.
            ttl = self.last_ttl = min(int.from_bytes(rdata[-4:], "big"), MAX_TTL)
        if ttl is None:
            raise self._error("the record has no TTL, and there is no $TTL")
        key = owner.lower()
        sets = self.sets.get(key, ())
        before = next((found.rrset for found in sets if found.rdtype == rdtype), None)
        self._check_size(key, rdtype, (*(before.rdatas if before else ()), rdata))
        if before is None:
            rdtypes = frozenset({rdtype, *(found.rdtype for found in sets)})
            rule = violated_rule(rdtypes, at_apex=key == self._apex)
            if rule:
                raise self._error(f"{text_of(owner)} {rule.description}", rule)
            change = Change(key if key == owner else owner, rdtype, RRset(rdtype, ttl, (rdata,)))
            self.sets[key] = (*sets, change)
            return
        rdatas = (*before.rdatas, rdata)
        if rdtype in SINGLETON_TYPES and len(distinct(rdtype, rdatas)) > 1:
            raise self._error(
                f"{text_of(owner)} has a second {type_text(rdtype)} record", ZoneRule.SEVERAL
            )
        # RFC 2181 5.2: an RRset has a single TTL, so use the lowest.
        change = Change(sets[0].owner, rdtype, RRset(rdtype, min(ttl, before.ttl), rdatas))
        self.sets[key] = tuple(change if found.rdtype == rdtype else found for found in sets)

    def _check_size(self, key: bytes, rdtype: int, rdatas: tuple[bytes, ...]) -> None:
        """Reject an RRset that is too large for a response, at 12 bytes plus rdata per record."""
        if len(rdatas) <= _SMALL_RRSET:
            size = sum(len(rdata) + 12 for rdata in rdatas)
        else:
            size = self.sizes[key, rdtype] + len(rdatas[-1]) + 12
        if len(rdatas) >= _SMALL_RRSET:
            self.sizes[key, rdtype] = size
        if size > MAX_RRSET_BYTES:
            raise self._error(
                f"{text_of(key)} {ZoneRule.TOO_LARGE.description}", ZoneRule.TOO_LARGE
            )

    def _admit(self, owner: bytes, rdtype: int) -> None:
        if self.zone is None:
            if rdtype != SOA:
                raise self._error("the first record is not the SOA", ZoneRule.SOA_MISSING)
            self.zone = owner
        if not within(owner.lower(), self._apex):
            message = f"{text_of(owner)} {ZoneRule.OUT_OF_ZONE.description} {text_of(self.zone)}"
            raise self._error(message, ZoneRule.OUT_OF_ZONE)
        self.records += 1
        if self.records > MAX_ZONE_RECORDS:
            raise self._error(f"the zone has more than {MAX_ZONE_RECORDS} records")

    @property
    def _apex(self) -> bytes:
        assert self.zone is not None, "the first record says which zone it is"
        return self.zone.lower()

    def _generate(self) -> None:
        """Parse `$GENERATE start-stop[/step] owner [ttl] [class] type rdata`, as BIND does.

        Rdata with several words must be quoted.
        """
        match = _RANGE.fullmatch(self.tok.get_identifier())
        start, stop, step = (int(part or 1) for part in match.groups()) if match else (1, 0, 1)
        if stop < start or step < 1:
            raise self._error("$GENERATE has no range such as 0-255 or 0-254/2")
        owner = self.tok.get()
        ttl, rdtype = self._head(self.tok.get())
        rdata = self.tok.get().value
        self.tok.get_eol()
        self.generated += (stop - start) // step + 1
        if self.generated > MAX_GENERATED_RECORDS:
            raise _too_many_generated(self.line)
        if max(len(owner.value), len(rdata)) > _MAX_TEMPLATE_CHARS:
            raise self._error(f"$GENERATE has a part of more than {_MAX_TEMPLATE_CHARS} characters")
        earlier_errors = len(self.errors)
        for number in range(start, stop + 1, step):
            name, data = self._substitute(owner.value, number), self._substitute(rdata, number)
            self.generated_text += len(name) + len(data)
            if self.generated_text > MAX_GENERATED_CHARS:
                raise self._error(f"$GENERATE makes more than {MAX_GENERATED_CHARS} characters")
            token = dns.tokenizer.Token(owner.ttype, name)
            self.owner = wire_of(self._name(token))
            tok = _Tokenizer(data, self._report)
            self._add(self.owner, ttl, rdtype, self._rdata(rdtype, tok))
            if number == start:
                self.tok.ambiguous += tok.ambiguous
            if len(self.errors) > earlier_errors:
                break  # The other records would repeat the error.

    def _substitute(self, template: str, number: int) -> str:
        r"""Replace `$` and `${offset,width,base}` by the counter. `$$` and `\$` stand for `$`."""

        def expand(match: re.Match[str]) -> str:
            if match["escaped"]:
                return "$" if match["escaped"] == "$" else match[0]
            if match["dollar"]:
                return "$"
            if match["malformed"]:
                raise self._error(
                    "$GENERATE has an invalid modifier; write ${offset,width,base}, with a width "
                    f"of at most {_MAX_WIDTH} and a base of d, o, x or X"
                )
            width = int(match["width"] or 0)
            if width > _MAX_WIDTH:
                raise self._error(f"$GENERATE has a number wider than {_MAX_WIDTH} digits")
            return format(number + int(match["offset"] or 0), match["base"] or "d").zfill(width)

        return _COUNTER.sub(expand, template)
