"""Renders answers in the JSON format of Google and Cloudflare DoH."""

from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import islice
from typing import Any

import dns.flags
import dns.message
import dns.rcode
import dns.rrset

from smartgw_dns.query import HEADER, TYPE_AND_CLASS, skip_name
from smartgw_dns.zones.catalog import AAAA, A, Answer, OwnedRRset
from smartgw_dns.zones.changes import Difference
from smartgw_dns.zones.master import rdata_text
from smartgw_dns.zones.zone import RECORD_HEAD, SOA, rdata_of, text_of, type_text

MAX_CACHE_SECONDS = 86_400
MAX_SECTION_RECORDS = 100
"""Maximum records per section (about 50 us each). Larger answers need the wire format."""
MAX_REPORT_BYTES = 320_000
"""Maximum rdata bytes in the report of a write's effects, and in each answer. A short record counts
as 64 bytes, so this allows 5,000 of them.
"""
_MIN_RECORD_BYTES = 64
_MAX_CACHED_RDATA_BYTES = 300  # the text of rdata up to this size is cached


def answer_json(qname: bytes, rdtype: int, answer: Answer, *, recursion: bool) -> dict[str, Any]:
    """Convert a local answer to JSON. `recursion` is whether the client may use recursion."""
    document = _head(qname, rdtype, answer.rcode, aa=answer.authoritative, tc=False, ra=recursion)
    if answer.answer:
        _add_section(document, "Answer", _local_records(answer.answer))
    if answer.authority:
        _add_section(document, "Authority", _local_records(answer.authority))
    if answer.additional:
        _add_section(document, "Additional", _local_records(answer.additional))
    return document


def message_json(qname: bytes, rdtype: int, message: dns.message.Message) -> dict[str, Any]:
    """Convert a resolver's response to JSON."""
    flags = message.flags
    document = _head(
        qname,
        rdtype,
        int(message.rcode()),
        aa=False,
        tc=bool(flags & dns.flags.TC),
        ra=True,
    )
    document["AD"] = bool(flags & dns.flags.AD)
    for name, section in (("Answer", message.answer), ("Authority", message.authority)):
        _add_section(document, name, _records(section))
    return document


def _add_section(document: dict[str, Any], name: str, records: Iterator[dict[str, Any]]) -> None:
    """Add a non-empty section, truncated to the record limit."""
    if included := [*islice(records, MAX_SECTION_RECORDS)]:
        document[name] = included
        document["TC"] = document["TC"] or next(records, None) is not None


def cache_seconds(document: dict[str, Any]) -> int | None:
    """Return how long an answer may be cached: the lowest TTL, or None if it must not be.

    For a negative answer, this comes from its SOA (RFC 2308 5).
    """
    if document["Status"] not in (0, 3):
        return None
    ttls = [record["TTL"] for record in document.get("Answer", ())]
    # This also applies after an alias, whose TTL may far exceed its target's negative TTL.
    ttls += [record["TTL"] for record in document.get("Authority", ()) if record["type"] == SOA]
    return min((*ttls, MAX_CACHE_SECONDS)) if ttls else None


def wire_cache_seconds(message: bytes) -> int | None:
    """Return how long a wire-format response may be cached, or None if it must not be."""
    questions, answers, authority = (
        int.from_bytes(message[offset : offset + 2], "big") for offset in (4, 6, 8)
    )
    offset = HEADER
    for _ in range(questions):
        offset = skip_name(message, offset) + TYPE_AND_CLASS
    records = []
    for _ in range(answers + authority):
        offset = skip_name(message, offset)
        rdtype, _, ttl, size = RECORD_HEAD.unpack_from(message, offset)
        records.append({"type": rdtype, "TTL": ttl})
        offset += RECORD_HEAD.size + size
    return cache_seconds(
        {"Status": message[3] & 0xF, "Answer": records[:answers], "Authority": records[answers:]}
    )


def _head(qname: bytes, rdtype: int, rcode: int, *, aa: bool, tc: bool, ra: bool) -> dict[str, Any]:
    return {
        "Status": rcode,
        "AA": aa,
        "TC": tc,
        "RD": True,
        "RA": ra,
        "AD": False,
        "CD": False,
        "Question": [{"name": _cached_name(qname), "type": rdtype}],
    }


def _local_records(section: Iterable[OwnedRRset]) -> Iterator[dict[str, Any]]:
    for owner, rrset in section:
        name = _cached_name(owner)
        for rdata in rrset.rdatas:
            to_text = _cached_text if len(rdata) <= _MAX_CACHED_RDATA_BYTES else _text
            data = to_text(rrset.rdtype, rdata)
            yield {"name": name, "type": rrset.rdtype, "TTL": rrset.ttl, "data": data}


def _text(rdtype: int, rdata: bytes) -> str:
    if rdtype in (A, AAAA):
        return rdata_text(rdtype, rdata)
    return rdata_of(rdtype, rdata).to_text()


# Most answers repeat the same NS and SOA records, and dnspython takes 50 us for each.
_cached_text = lru_cache(128)(_text)
# An answer repeats the name of its question, and the names of its zone and that zone's servers.
_cached_name = lru_cache(128)(text_of)


def _records(section: Iterable[dns.rrset.RRset]) -> Iterator[dict[str, Any]]:
    for rrset in section:
        for rdata in rrset:
            yield {
                "name": rrset.name.to_text(),
                "type": int(rrset.rdtype),
                "TTL": rrset.ttl,
                "data": rdata.to_text(),
            }


def differences_json(differences: Iterable[Difference]) -> list[dict[str, Any]]:
    """Return the effects of a change, up to `MAX_REPORT_BYTES` but always at least one."""
    effects: list[dict[str, Any]] = []
    octets = 0
    for difference in differences:
        octets += difference_size(difference)
        if effects and octets > MAX_REPORT_BYTES:
            break
        effects.append(difference_json(difference))
    return effects


def difference_size(difference: Difference) -> int:
    """Return the size of a difference in bytes of rdata."""
    return sum(
        max(len(rdata), _MIN_RECORD_BYTES)
        for answer in (difference.before, difference.after)
        for owned in _relevant_rrsets(answer)
        for rdata in owned.rrset.rdatas
    )


def difference_json(difference: Difference) -> dict[str, Any]:
    """Return the effect of a change on one question: the records before and after, as text."""
    effect = difference.effect
    return {
        "name": text_of(difference.name),
        "type": type_text(difference.rdtype),
        "effect": None if effect is None else effect.value,
        "caused_by": None if effect is None else text_of(difference.by),
        "message": str(difference),
        "before": _summary(difference.before),
        "after": _summary(difference.after),
    }


def _summary(answer: Answer) -> dict[str, Any]:
    return {
        "status": dns.rcode.to_text(dns.rcode.Rcode.make(answer.rcode)),
        "records": [line for owned in _relevant_rrsets(answer) for line in _lines(owned)],
    }


def _relevant_rrsets(answer: Answer) -> tuple[OwnedRRset, ...]:
    # A referral's records are in the authority section.
    return answer.answer or (() if answer.authoritative else answer.authority)


def _lines(owned: OwnedRRset) -> list[str]:
    rrset = owned.rrset
    head = f"{text_of(owned.owner)} {rrset.ttl} {type_text(rrset.rdtype)}"
    return [f"{head} {rdata_text(rrset.rdtype, rdata)}" for rdata in rrset.rdatas]
