"""API models for zones and records.

Validation errors identify the invalid field or parameter.
"""

import base64
import heapq
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import accumulate, islice
from typing import Annotated, Any, Final

from pydantic import Field

from smartgw.control.api.models import Flag, Model, NextCursor, Page, StoredObject
from smartgw.control.api.operations import ApiRequest
from smartgw.control.api.resources import etag_of, updated_at
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    BodyError,
    BodyErrors,
    bad_parameter,
    parameter,
)
from smartgw.features.dns.catalog import Version
from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import AAAA, A
from smartgw_dns.zones.changes import Effect
from smartgw_dns.zones.edits import Change, difference, edit_serial, is_higher, next_serial
from smartgw_dns.zones.lint import Finding, lint
from smartgw_dns.zones.master import MasterRefused, rdata_text
from smartgw_dns.zones.records import (
    RecordRefused,
    absolute,
    distinct,
    read_name,
    read_rdata,
    read_rrset,
    read_type,
)
from smartgw_dns.zones.zone import (
    MAX_NAME_BYTES,
    NS,
    ROOT,
    SOA,
    RRset,
    Zone,
    order,
    text_of,
    type_text,
    within,
)

MAX_RRSET_RECORDS = 1_000
MAX_CHANGES = 1_000

Name = Annotated[str, Field(min_length=1, max_length=1_100)]
TypeName = Annotated[str, Field(min_length=1, max_length=20)]
Seconds = Annotated[int, Field(ge=0, le=2_147_483_647)]
Rdata = Annotated[str, Field(max_length=60_000)]
_NAME_TEXT = "The fully qualified owner name, such as `www.example.com.`"
_RDATA_TEXT = "The data of each record in presentation format, with fully qualified names."
_SERVERS = ["ns1.example.com.", "ns2.example.com."]
_ETAG_TEXT = "The ETag of the whole zone, without quotes."


class DryRun(Model):
    """Whether to check the change without storing it."""

    dry_run: Flag = Field(
        default=False, description="If `true`, report what would change without storing anything."
    )


class ZoneSummary(StoredObject):
    """A summary of a zone."""

    zone: str = Field(examples=["example.com."])
    serial: int = Field(ge=0, examples=[1_800_000_000])
    records: int = Field(ge=0, examples=[42])


SOA_TTL: Final = 3_600
SOA_TIMES: Final = {"refresh": 7_200, "retry": 900, "expire": 1_209_600, "minimum": 300}
"""The times of an SOA record in their order, with their defaults."""


class ZoneWrite(Model):
    """The name servers and the SOA values of a zone. The serial increases automatically."""

    nameservers: list[Name] = Field(
        min_length=1,
        max_length=16,
        examples=[_SERVERS],
        description=(
            "The zone's name servers, fully qualified. The first is the primary in the SOA record."
        ),
    )
    contact: Name | None = Field(
        default=None,
        examples=["hostmaster@example.com"],
        description=(
            "The administrator's email address. Defaults to hostmaster at the zone's domain."
        ),
    )
    ttl: Seconds = Field(
        default=SOA_TTL, description="The TTL of the SOA and NS records, in seconds."
    )
    refresh: Seconds = Field(
        default=SOA_TIMES["refresh"], description="The SOA record's REFRESH field, in seconds."
    )
    retry: Seconds = Field(
        default=SOA_TIMES["retry"], description="The SOA record's RETRY field, in seconds."
    )
    expire: Seconds = Field(
        default=SOA_TIMES["expire"],
        description="The SOA record's EXPIRE field, in seconds.",
    )
    minimum: Seconds = Field(
        default=SOA_TIMES["minimum"],
        description="How long resolvers may cache negative answers, in seconds.",
    )


class ZoneResource(ZoneSummary):
    """A zone as this gateway currently serves it."""

    nameservers: list[str] = Field(examples=[_SERVERS])
    contact: str = Field(examples=["hostmaster.example.com."])
    ttl: int = Field(examples=[3_600])
    refresh: int = Field(examples=[7_200])
    retry: int = Field(examples=[900])
    expire: int = Field(examples=[1_209_600])
    minimum: int = Field(examples=[300])


class RRsetResource(Model):
    """The records of one type at a name."""

    name: str = Field(examples=["www.example.com."])
    type: str = Field(examples=["A"])
    ttl: int = Field(examples=[300])
    rdata: list[str] = Field(examples=[["192.0.2.10"]])


class RRsetListQuery(Page):
    """Selects a page of a zone's record sets, in canonical order."""

    name: Name | None = Field(
        default=None,
        description="Return only record sets with this name.",
        examples=["www.example.com."],
    )
    type: TypeName | None = Field(
        default=None, description="Return only record sets of this type.", examples=["A"]
    )


class RRsetList(Model):
    """A page of record sets."""

    rrsets: list[RRsetResource]
    next_cursor: NextCursor
    serial: int = Field(examples=[1_800_000_000])
    etag: str = Field(examples=["5-18f0a1b2c3d"], description=_ETAG_TEXT)


class RRsetWrite(Model):
    """The records that replace an existing record set."""

    ttl: Seconds = Field(examples=[300])
    rdata: list[Rdata] = Field(
        min_length=1,
        max_length=MAX_RRSET_RECORDS,
        examples=[["192.0.2.10"]],
        description=_RDATA_TEXT,
    )


class RRsetChange(Model):
    """A change to one record set. A null `rdata` deletes the record set."""

    name: Name = Field(examples=["www.example.com."], description=_NAME_TEXT)
    type: TypeName = Field(examples=["A"])
    ttl: Seconds | None = Field(
        default=None,
        examples=[300],
        description="The TTL in seconds. Required when `rdata` is set.",
    )
    rdata: Annotated[list[Rdata], Field(min_length=1, max_length=MAX_RRSET_RECORDS)] | None = Field(
        examples=[["192.0.2.10"]], description=_RDATA_TEXT
    )


class RRsetChanges(Model):
    """A list of changes that are applied to a zone atomically."""

    changes: list[RRsetChange] = Field(min_length=1, max_length=MAX_CHANGES)


class AppWildcards(Model):
    """The gateway addresses that app hostnames under every base domain resolve to."""

    addresses: (
        Annotated[list[Annotated[str, Field(max_length=45)]], Field(min_length=1, max_length=100)]
        | None
    ) = Field(
        default=None,
        examples=[["192.0.2.10", "2001:db8::10"]],
        description=(
            "Fixed IPv4 and IPv6 addresses. If omitted, the wildcards get `GATEWAYS` records, "
            "which resolve to the public addresses of the ready gateways."
        ),
    )
    ttl: Seconds | None = Field(
        default=None,
        examples=[300],
        description="The TTL in seconds. Defaults to 300 with `addresses`, and to 20 without.",
    )
    nameservers: Annotated[list[Name], Field(min_length=1, max_length=16)] | None = Field(
        default=None,
        examples=[_SERVERS],
        description=(
            "The name servers for any zone that has to be created. Defaults to `ns.` plus the "
            "base domain, at the same addresses. Existing zones keep their name servers."
        ),
    )


class AnswerSummary(Model):
    """The answer to one DNS query."""

    status: str = Field(examples=["NOERROR"])
    records: list[str] = Field(examples=[["www.example.com. 300 A 192.0.2.10"]])


class AnswerChange(Model):
    """A DNS query whose answer is affected by a change."""

    name: str = Field(
        examples=["www.example.com."],
        description="The query name. `*.x` stands for all nonexistent names under `x`.",
    )
    type: str = Field(examples=["A"])
    effect: Effect | None = Field(
        examples=[None],
        description="Why the answer changes, or null if the request sets it directly.",
    )
    caused_by: str | None = Field(
        examples=[None],
        description="The wildcard, delegation, DNAME or zone that causes the change.",
    )
    message: str = Field(examples=["www.example.com. A is set by this change"])
    before: AnswerSummary
    after: AnswerSummary


class ZoneAdvice(Model):
    """A warning about a valid but probably unintended record."""

    advice: str = Field(examples=["leads_nowhere"])
    name: str = Field(examples=["www.example.com."])
    message: str = Field(
        examples=["www.example.com. points to x.example.com., which does not exist"]
    )


class ZoneWriteResult(Model):
    """The effects of a change on DNS answers, including those for other names."""

    zone: str = Field(examples=["example.com."])
    serial: int | None = Field(
        examples=[1_800_000_001],
        description="The serial after the change, or null if the zone was deleted.",
    )
    records: int = Field(examples=[43])
    etag: str | None = Field(
        examples=["6-18f0a1b2c4e"],
        description="The ETag after the change, or null if no zone is stored.",
    )
    dry_run: bool = Field(examples=[False])
    changed: bool = Field(description="False if the zone already had the requested content.")
    direct: list[AnswerChange] = Field(description="The answers that the request changes directly.")
    indirect: list[AnswerChange] = Field(
        examples=[[]], description="Answers for other names or types that change as a side effect."
    )
    complete: bool = Field(description="False if the lists of changed answers were truncated.")
    advice: list[ZoneAdvice] = Field(
        default=[], description="Up to 100 warnings about an imported zone."
    )


class ZoneWriteResults(Model):
    """The effects of a change on several zones."""

    zones: list[ZoneWriteResult]


MAX_ADVICE: Final = 100
MAX_PAGE_BYTES: Final = 256 << 10
"""Maximum size of a page in bytes of rdata."""
RRsetPosition = tuple[tuple[bytes, ...], int]
"""The position of a record set in canonical order: name, then type."""


# ---- request parsing ----


def path_origin(call: ApiRequest) -> bytes:
    """Return the zone origin from the request path, in wire format. Raises ApiError."""
    return parameter(read_name, absolute(call.path["zone"]), "zone").lower()


def path_rrset(call: ApiRequest) -> tuple[bytes, int]:
    """Return the name and type of the record set in the path."""
    owner = parameter(read_name, absolute(call.path["name"]), "name")
    return owner, parameter(read_type, call.path["type"], "type")


def parse_nameservers(names: Iterable[str]) -> list[bytes]:
    """Parse the name servers in a request body. Raises BadBody."""
    errors, servers = BodyErrors(), []
    for number, name in enumerate(names):
        with errors:
            servers.append(_read(read_name, name, f"/nameservers/{number}"))
    errors.raise_if_any()
    return servers


def _read[T](read: Callable[[str], T], text: str, pointer: str) -> T:
    try:
        return read(text)
    except RecordRefused as error:
        raise BadBody((pointer, str(error))) from None


def parse_change(change: RRsetChange, pointer: str) -> Change:
    """Parse one entry in a list of changes. Raises BadBody."""
    if change.rdata is None:
        if errors := _rrset_errors(change.name, change.type, (), pointer):
            raise BadBody(*errors)
        return Change(read_name(change.name), read_type(change.type), rrset=None)
    if change.ttl is None:
        other_errors = _rrset_errors(change.name, change.type, change.rdata, pointer)
        raise BadBody((f"{pointer}/ttl", "is required when rdata is set"), *other_errors)
    return parse_rrset(change.name, change.type, change.ttl, change.rdata, pointer)


def parse_rrset(name: str, rdtype: str, ttl: int, rdata: Sequence[str], pointer: str) -> Change:
    """Return the change that sets these records. Raises BadBody."""
    try:
        return read_rrset(name, rdtype, ttl, rdata)
    except RecordRefused as error:
        errors = _rrset_errors(name, rdtype, rdata, pointer)
        raise BadBody(*errors or [(f"{pointer}/{error.field}", str(error))]) from None


def _rrset_errors(name: str, rdtype: str, rdata: Sequence[str], pointer: str) -> list[BodyError]:
    """Return all validation errors in a record set, including one per invalid record."""
    errors: list[BodyError] = []

    def validate(read: Callable[[str], object], text: str, field_name: str) -> None:
        try:
            read(text)
        except RecordRefused as error:
            errors.append((f"{pointer}/{field_name}", str(error)))

    validate(read_name, name, "name")
    try:
        code = read_type(rdtype)
    except RecordRefused as error:
        return [*errors, (f"{pointer}/type", str(error))]
    for number, text in enumerate(rdata):
        validate(partial(read_rdata, code), text, f"rdata/{number}")
    return errors


def parse_contact(text: str | None, origin: bytes) -> bytes:
    """Convert an email address or domain name to the SOA contact format (RFC 1035 8)."""
    if text is None:
        return b"\x0ahostmaster" + origin if len(origin) + 11 <= MAX_NAME_BYTES else origin
    local, at, domain = text.rpartition("@")
    if at:
        text = f"{local.replace('.', chr(92) + '.')}.{absolute(domain)}"
    return _read(read_name, text, "/contact")


def parse_addresses(texts: Sequence[str]) -> dict[int, tuple[bytes, ...]]:
    """Return the rdata of A and AAAA records, without duplicates. Raises ApiError."""
    by_type: dict[int, list[bytes]] = {A: [], AAAA: []}
    errors = BodyErrors()
    for number, text in enumerate(texts):
        rdtype = AAAA if ":" in text else A
        with errors:
            by_type[rdtype].append(_read(partial(read_rdata, rdtype), text, f"/addresses/{number}"))
    errors.raise_if_any()
    return {rdtype: distinct(rdtype, rdatas) for rdtype, rdatas in by_type.items()}


# ---- building zones ----


def apex_records(
    origin: bytes,
    servers: Iterable[bytes],
    contact: bytes,
    ttl: int,
    times: Sequence[int],
    serial: int,
) -> list[Change]:
    """Return the SOA and NS records of a zone."""
    servers = distinct(NS, servers)
    numbers = b"".join(number.to_bytes(4, "big") for number in (serial, *times))
    return [
        Change(origin, SOA, RRset(SOA, ttl, (servers[0] + contact + numbers,))),
        Change(origin, NS, RRset(NS, ttl, servers)),
    ]


def parse_zone_file(
    text: str, origin: bytes, on_progress: master.OnProgress
) -> tuple[Zone, list[Finding]]:
    """Parse a zone file, and return the zone with any warnings. Raises ApiError."""
    try:
        zone = master.read(text, origin, on_progress)
    except MasterRefused as error:
        details: dict[str, object] = {"line": error.line}
        if error.rule is not None:
            details["rule"] = error.rule.value
        raise ApiError(400, "bad_zone_file", str(error), extra_fields=details) from None
    return zone, list(islice(lint(zone), MAX_ADVICE))


def next_version(before: Zone, proposed: Zone) -> Zone:
    """Return the new version of a zone, raising its serial if it is not already higher.

    If neither the serial nor the records have changed, the old version is returned.
    """
    if is_higher(proposed.serial, before.serial):
        return proposed
    if not difference(before, edit_serial(proposed, before.serial)):
        return before
    return edit_serial(proposed, next_serial(before.serial))


def master_file(zone: Zone) -> bytes:
    """Serialize a zone in master file format."""
    return "".join(master.write(zone)).encode()


# ---- responses ----


def zone_summary(version: Version) -> dict[str, Any]:
    """Return a zone's summary for list responses."""
    zone = version.zone
    return {
        "zone": text_of(zone.origin),
        "serial": zone.serial,
        "records": zone.records,
        "etag": etag_of(version.head),
        "updated_at": updated_at(version.head),
    }


def zone_json(version: Version) -> dict[str, Any]:
    """Return a zone's full JSON representation."""
    soa, servers = version.zone.soa, version.zone.apex.get(NS)
    assert servers is not None
    words = rdata_text(SOA, soa.rdatas[0]).split(" ")
    return {
        **zone_summary(version),
        "nameservers": [rdata_text(NS, rdata) for rdata in servers.rdatas],
        "contact": words[1],
        "ttl": soa.ttl,
        **dict(zip(SOA_TIMES, map(int, words[3:]), strict=True)),
    }


def rrsets_json(rrsets: Iterable[tuple[bytes, RRset]]) -> list[dict[str, Any]]:
    """Return record sets as JSON."""
    return [rrset_json(owner, rrset) for owner, rrset in rrsets]


def rrset_json(owner: bytes, rrset: RRset) -> dict[str, Any]:
    """Return a record set as JSON."""
    return {
        "name": text_of(owner),
        "type": type_text(rrset.rdtype),
        "ttl": rrset.ttl,
        "rdata": [rdata_text(rrset.rdtype, rdata) for rdata in rrset.rdatas],
    }


def rrset_page(
    zone: Zone, name: bytes | None, rdtype: int | None, after: RRsetPosition | None, limit: int
) -> tuple[list[tuple[bytes, RRset]], bool]:
    """Return the record sets after `after` in canonical order, and whether there are more."""
    if name is not None:
        entry = zone.entries.get(name.lower())
        entries = [] if entry is None else [(name.lower(), entry)]
    else:
        entries = list(zone.entries.items())
    candidates = (
        ((order(key), rrset.rdtype), entry.owner, rrset)
        for key, entry in entries
        for rrset in entry.rrsets
        if rdtype in (None, rrset.rdtype)
    )
    remaining = (item for item in candidates if after is None or item[0] > after)
    page = [
        (owner, rrset)
        for _, owner, rrset in heapq.nsmallest(limit + 1, remaining, key=lambda item: item[0])
    ]
    sizes = accumulate(sum(map(len, rrset.rdatas)) for _, rrset in page)
    max_count = max(1, sum(size <= MAX_PAGE_BYTES for size in sizes))
    selected = page[: min(limit, max_count)]
    return selected, len(selected) < len(page)


def encode_cursor(owner: bytes, rrset: RRset) -> str:
    """Return the cursor for the page that starts after this record set."""
    name = base64.b32hexencode(owner.lower()).decode().rstrip("=").lower()
    return f"{name}.{rrset.rdtype}"


def decode_cursor(text: str) -> RRsetPosition | None:
    """Parse a cursor. Raises ApiError."""
    if not text:
        return None
    name, _, rdtype = text.partition(".")
    try:
        key = base64.b32hexdecode(name.upper() + "=" * (-len(name) % 8))
        if not (rdtype.isdigit() and key.endswith(ROOT) and within(key, ROOT)):
            raise ValueError("invalid zone cursor")
        return order(key), int(rdtype)
    except ValueError, IndexError:
        raise bad_parameter(
            "cursor", "cursor is invalid; use the next_cursor from the previous page"
        ) from None


def audit_subject(owner: bytes, rdtype: int) -> dict[str, str]:
    """Return the identity of a record set for the audit log."""
    return {"name": text_of(owner), "type": type_text(rdtype)}


def unknown_zone(origin: bytes) -> ApiError:
    """Return the error for an unknown zone."""
    return ApiError(404, "unknown_zone", f"zone {text_of(origin)} does not exist")


def unknown_rrset(owner: bytes, rdtype: int) -> ApiError:
    """Return the error for an unknown record set."""
    return ApiError(404, "unknown_rrset", f"{text_of(owner)} has no {type_text(rdtype)} records")
