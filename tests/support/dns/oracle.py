"""Generates zones, and compares our responses with those of BIND, NSD, Knot and PowerDNS.

Wherever all four servers agree on part of a response, ours must match. docs/internals/dns-server.md
explains which server we follow when they disagree.
"""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import dns.flags
import dns.message
import dns.name
import dns.query
import dns.rcode
import dns.rdatatype

from tests.support.cases.dns import Record, Response, records

LABELS = ("a", "b", "c", "d", "*", "Ab", "_x")
DATA = ("A", "AAAA", "TXT", "MX", "SRV", "CAA", "CNAME", "DNAME", "NS", "DS")
# DS has a high weight because most draws are discarded: it is only valid at a zone cut.
WEIGHTS = (6, 2, 3, 2, 1, 1, 5, 2, 5, 12)
QUERY_TYPES = ("A", "AAAA", "TXT", "NS", "CNAME", "DNAME", "MX", "DS", "SOA", "TYPE65280")
QUESTIONS = 40


@dataclass(frozen=True, slots=True)
class GeneratedZone:
    """A generated zone and the queries to send to it.

    Attributes:
        origin: The origin as text.
        text: The zone file.
        questions: Pairs of name and type.
    """

    origin: str
    text: str
    questions: tuple[tuple[str, str], ...]


def generate(seed: int, number: int) -> GeneratedZone:
    """Generate a zone that all four servers accept and that is full of lookup edge cases."""
    rng = random.Random(f"{seed}/{number}")
    origin = f"z{number}.test."
    names = [_name(rng, origin) for _ in range(rng.randint(1, 7))]
    # Nested names produce zone cuts, closest enclosers and empty non-terminals.
    names += [f"{rng.choice(LABELS)}.{rng.choice(names)}" for _ in range(3)]
    records: dict[str, dict[str, list[str]]] = {
        origin: {"SOA": [_SOA], "NS": ["ns.elsewhere.example."]}
    }
    if rng.random() < 0.5:
        # BIND rejects a zone whose in-zone name server has no address.
        records[origin]["NS"].append(f"ns1.{origin}")
        records[f"ns1.{origin}"] = {"A": ["192.0.2.254"]}
    for _ in range(rng.randint(4, 20)):
        owner = rng.choice([*names, *names, origin])
        rdtype = rng.choices(DATA, WEIGHTS)[0]
        if _is_loadable(records, owner.lower(), rdtype, origin):
            rdatas = records.setdefault(owner.lower(), {}).setdefault(rdtype, [])
            rdata = _rdata(rng, rdtype, [*names, origin])
            if rdata not in rdatas:
                rdatas.append(rdata)
    lines = [
        f"{owner} {600 if rdtype == 'SOA' else 300} IN {rdtype} {rdata}\n"
        for owner, types in records.items()
        for rdtype, rdatas in types.items()
        for rdata in rdatas
    ]
    return GeneratedZone(origin, "".join(lines), tuple(_questions(rng, [*names, origin], origin)))


_SOA = "ns1.elsewhere.example. root.elsewhere.example. 1 7200 900 1209600 60"


def _name(rng: random.Random, origin: str) -> str:
    labels = [rng.choice(LABELS) for _ in range(rng.choice((1, 1, 1, 2, 2, 3)))]
    return ".".join([*labels, origin])


def _is_loadable(
    records: dict[str, dict[str, list[str]]], owner: str, rdtype: str, origin: str
) -> bool:
    """Return whether all four servers accept the record. They are stricter than our server."""
    existing_types = set(records.get(owner, {}))
    if "CNAME" in existing_types or (rdtype == "CNAME" and existing_types):
        return False
    if rdtype == "DNAME" and "DNAME" in existing_types:
        return False
    if {"NS", "DNAME"} <= existing_types | {rdtype} and owner != origin:
        return False
    if rdtype == "DS" and (owner == origin or "NS" not in existing_types):
        return False
    # BIND rejects wildcard NS records and in-zone name servers without an address. NSD and Knot
    # reject names below a DNAME.
    if rdtype == "NS" and (owner.startswith("*") or owner == origin):
        return False
    if rdtype == "DNAME" and any(o.endswith(f".{owner}") for o in records):
        return False
    return not any("DNAME" in types and owner.endswith(f".{o}") for o, types in records.items())


def _rdata(rng: random.Random, rdtype: str, names: Sequence[str]) -> str:
    target = rng.choice([*names, *names, "out.example.", f"x.{rng.choice(names)}"])
    number = rng.randint(1, 250)
    return {
        "A": f"192.0.2.{number}",
        "AAAA": f"2001:db8::{number:x}",
        "TXT": f'"{number}"',
        "MX": f"{number} {target}",
        "SRV": f"1 {number} 443 {target}",
        "CAA": f'0 issue "ca{number}.example"',
        "DS": f"{number} 13 2 {number:064x}",
    }.get(rdtype, target)


def _questions(rng: random.Random, names: Sequence[str], origin: str) -> Iterator[tuple[str, str]]:
    for _ in range(QUESTIONS):
        name = rng.choice(names)
        kind = rng.random()
        if kind < 0.3:
            name = f"{rng.choice((*LABELS, 'new'))}.{name}"
        elif kind < 0.4:
            name = f"new.{rng.choice(LABELS)}.{name}"
        elif kind < 0.5 and name != origin:
            name = name.partition(".")[2]
        yield name, rng.choice(QUERY_TYPES)


def query_reference(port: int, qname: str, rdtype: str) -> Response:
    """Query a reference server, falling back to TCP on truncation."""
    query = dns.message.make_query(qname, rdtype, flags=0)
    result, _ = dns.query.udp_with_fallback(query, "127.0.0.1", 5, port)
    return Response(
        dns.rcode.to_text(result.rcode()),
        bool(result.flags & dns.flags.AA),
        *map(records, (result.answer, result.authority, result.additional)),
    )


def differences(references: Sequence[Response], ours: Response) -> Iterator[tuple[str, str, str]]:
    """Yield (part, theirs, ours) wherever all four servers agree and we differ."""
    for part in ("rcode", "authoritative", "answer", "authority", "additional"):
        theirs = {getattr(response, part) for response in references}
        if len(theirs) == 1 and getattr(ours, part) not in theirs:
            yield part, _format_part(theirs.pop()), _format_part(getattr(ours, part))


def _format_part(value: str | bool | frozenset[Record]) -> str:
    if isinstance(value, frozenset):
        return ", ".join(sorted(f"{owner} {ttl} {kind}" for owner, ttl, kind, _ in value))
    return str(value)
