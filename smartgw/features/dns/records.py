"""Splits zones into records for the store (contract 8.6).

A zone is one head and many parts. The head lists the parts, so one write of the head puts a change
in force. Parts are never overwritten.
"""

import base64
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from functools import lru_cache
from typing import Any, Final

from smartgw.state.desired import Draft, Entry, StateDifference, record_of
from smartgw.state.kinds import Kind
from smartgw_dns.dnssec.signing import AtParent, Signing, ZoneKey
from smartgw_dns.zones.names import text_of
from smartgw_dns.zones.records import RecordRefused, read_name
from smartgw_dns.zones.zone_storage import MOST_PLACES
from smartgw_hosts.protocol.strict_json import check_members

HEADS: Final = "zones"
PARTS: Final = "zoneparts"
MOST_CONTENT: Final = 42_000
"""Octets of one value; what lies in one place may take several parts."""
_ORIGINS: Final = "origins"
ID_BYTES: Final = 10
"""Of the name of a part, which chance makes: never that of another."""
SIGNED: Final = 2
"""The version of the head of a signed zone. A gateway that cannot sign must not serve it."""
INVENTORY_ORIGIN: Final = read_name("managers.smartgw.invalid.")
"""The parts of this reserved name (RFC 6761) hold inventories; see `managers.py`."""

_ID = re.compile(r"[0-9a-v]{16}\Z")
_HEAD_MEMBERS = frozenset(("v", "zone", "serial", "records", "size", "content", "places"))
_PART_MEMBERS = frozenset(("v", "zone", "part", "content"))
_COUNTS = range(1 << 32)
_DNSKEY_BYTES = 68


@dataclass(frozen=True, slots=True)
class ZoneHead:
    """The head of a zone.

    Attributes:
        origin: key of its apex.
        serial, records: serial and number of records of the zone.
        size: size of the content in bytes.
        content: the SOA, or a small zone as a whole.
        places: for each range of names, its parts in order.
        signing: its keys, None if it is not signed.
    """

    origin: bytes
    serial: int
    records: int
    size: int
    content: bytes
    places: tuple[tuple[str, ...], ...] = ()
    signing: Signing | None = None

    @property
    def parts(self) -> frozenset[str]:
        """The names of all parts."""
        return frozenset(name for place in self.places for name in place)


@dataclass(frozen=True, slots=True)
class ZonePart:
    """A part of the content."""

    origin: bytes
    name: str
    content: bytes


@lru_cache(65_536)
def head_key(origin: bytes) -> str:
    """Return the key of a zone. Keys sort like the names of the zones."""
    # Kept, for a list of 10,000 zones in their order needs all, at 10 us each.
    return f"{HEADS}.{_coded(origin)}"


def part_key(origin: bytes, name: str) -> str:
    """Return the key of a part."""
    return f"{PARTS}.{_coded(origin)}.{name}"


def is_inventory(key: str) -> bool:
    """Return whether a key is that of a manager's inventory."""
    return key.startswith(_INVENTORY_PREFIX)


def origin_of_key(key: str) -> bytes | None:
    """Return the zone of a record by its key, or None."""
    kind, _, rest = key.partition(".")
    if kind not in (HEADS, PARTS):
        return None
    coded = rest.partition(".")[0].upper()
    try:
        text = base64.b32hexdecode(coded + "=" * (-len(coded) % 8)).decode()
        return read_name(text).lower()
    except ValueError:
        return None


def part_name(nonce: bytes) -> str:
    """Return a name from `ID_BYTES` random bytes."""
    return _base32(nonce)


def head_members(head: ZoneHead) -> dict[str, Any]:
    """Return the stored members of a head, without the version."""
    signed = {} if head.signing is None else {"signing": _stored(head.signing)}
    return {
        "zone": text_of(head.origin),
        "serial": head.serial,
        "records": head.records,
        "size": head.size,
        "content": base64.b64encode(head.content).decode(),
        "places": head.places,
        **signed,
    }


def _stored(signing: Signing) -> dict[str, Any]:
    keys = [{**asdict(key), "dnskey": key.dnskey.hex()} for key in signing.keys]
    return {**asdict(signing), "keys": keys}


def _signing_of(value: object) -> Signing:
    """Parse the result of `_stored`. Raises ValueError."""
    members = _typed(value, Signing, keys=list)
    keys = tuple(map(_key_of, members["keys"]))
    if len(keys) not in (1, 2):
        raise ValueError("signing: must have one or two keys")
    return Signing(**{**members, "keys": keys})


def _key_of(value: object) -> ZoneKey:
    members = _typed(value, ZoneKey, dnskey=str, at_parent=str)
    members["dnskey"] = bytes.fromhex(members["dnskey"])
    members["at_parent"] = AtParent(members["at_parent"])
    if len(members["dnskey"]) != _DNSKEY_BYTES:
        raise ValueError("signing: a key must be ECDSA P-256")
    return ZoneKey(**members)


def _typed(value: object, kind: type[Signing | ZoneKey], **stored_as: type) -> dict[str, Any]:
    """Return the members of an object that has the fields of `kind`. Raises ValueError."""
    types: dict[str, Any] = {one.name: one.type for one in fields(kind)} | stored_as
    if not isinstance(value, dict) or value.keys() != types.keys():
        raise ValueError(f"signing: must have {', '.join(types)}")
    for name, member in value.items():
        if not isinstance(member, types[name]) or (type(member) is int and member not in _COUNTS):
            raise ValueError(f"signing: {name} is invalid")
    return dict(value)


def part_members(part: ZonePart) -> dict[str, Any]:
    """Return the stored members of a part, without the version."""
    return {
        "zone": text_of(part.origin),
        "part": part.name,
        "content": base64.b64encode(part.content).decode(),
    }


def head_of(members: Mapping[str, Any]) -> ZoneHead:
    """Parse the result of `head_members`. Raises ValueError."""
    signed = members.get("v") == SIGNED
    check_members(members, _HEAD_MEMBERS | {"signing"} if signed else _HEAD_MEMBERS)
    signing = _signing_of(members["signing"]) if signed else None
    serial, records, size = counts = [members[n] for n in ("serial", "records", "size")]
    if any(type(count) is not int or count not in _COUNTS for count in counts):
        raise ValueError("serial, records, size: must be 0 to 4294967295")
    places = members["places"]
    if not isinstance(places, list) or len(places) > MOST_PLACES or len(places).bit_count() > 1:
        raise ValueError(f"places: must be lists, a power of two of them, {MOST_PLACES} at most")
    named = tuple(map(part_names, places))
    if len({name for place in named for name in place}) != sum(map(len, named)):
        raise ValueError("places: two have the same part")
    return ZoneHead(
        origin=_origin(members),
        serial=serial,
        records=records,
        size=size,
        content=content_of(members),
        places=named,
        signing=signing,
    )


def part_of(members: Mapping[str, Any]) -> ZonePart:
    """Parse the result of `part_members`. Raises ValueError."""
    check_members(members, _PART_MEMBERS)
    name, *_ = part_names([members["part"]])
    return ZonePart(_origin(members), name, content_of(members))


def part_names(values: object) -> tuple[str, ...]:
    """Return the names in a list of parts. Raises ValueError."""
    if not isinstance(values, list) or len(set(map(str, values))) != len(values):
        raise ValueError("must be lists of parts, each once")
    if not all(isinstance(value, str) and _ID.match(value) for value in values):
        raise ValueError("a part must be named by 16 digits of base32")
    return tuple(values)


def _origin(members: Mapping[str, Any]) -> bytes:
    text = members["zone"]
    try:
        origin = read_name(text)
    except RecordRefused as error:
        raise ValueError(f"zone: {error}") from None
    if text_of(origin) != text or origin != origin.lower():
        raise ValueError("zone: must be in lower case, escaped where it has to be only")
    return origin


def content_of(members: Mapping[str, Any]) -> bytes:
    """Return the decoded content of a stored record. Raises ValueError."""
    text = members["content"]
    if not isinstance(text, str):
        raise ValueError("content: must be text")
    content = base64.b64decode(text, validate=True)
    if len(content) > MOST_CONTENT:
        raise ValueError(f"content: more than {MOST_CONTENT} octets")
    return content


def _coded(origin: bytes) -> str:
    return _base32(text_of(origin).encode())


def _base32(data: bytes) -> str:
    """Return base32hex (RFC 4648 7) in lower case, which sorts like the bytes."""
    return base64.b32hexencode(data).decode().rstrip("=").lower()


_INVENTORY_PREFIX: Final = part_key(INVENTORY_ORIGIN, "")


def _describe(name: str) -> str:
    if is_inventory(f"{PARTS}.{name}"):
        return "the inventory of a manager"
    if (origin := origin_of_key(f"{HEADS}.{name}")) is None:
        raise ValueError("not the key of a zone")
    return f"zone {text_of(origin)}"


def changed_zones(difference: StateDifference) -> frozenset[bytes]:
    """Return the origins of the zones whose head or parts have changed."""
    return frozenset(map(bytes.fromhex, difference.of(_ORIGINS)))


def _index_zone(draft: Draft, key: str, old: Entry | None, new: Entry | None) -> None:
    record = record_of(new) or record_of(old)
    origin = record.origin if isinstance(record, ZoneHead | ZonePart) else origin_of_key(key)
    if origin is not None:
        draft.mark(_ORIGINS, origin.hex())


KINDS: Final = (
    Kind(
        prefix=HEADS,
        model=ZoneHead,
        key=lambda head: head_key(head.origin),
        read=head_of,
        write=head_members,
        version=SIGNED,
        version_of=lambda head: 1 if head.signing is None else SIGNED,
        describe=_describe,
        index=_index_zone,
        baseline=True,
    ),
    Kind(
        prefix=PARTS,
        model=ZonePart,
        key=lambda part: part_key(part.origin, part.name),
        read=part_of,
        write=part_members,
        describe=_describe,
        listed=lambda part: part.origin == INVENTORY_ORIGIN,
        is_part=True,
        index=_index_zone,
        baseline=True,
    ),
)
