"""Runs DNS cases.

In the JSONL format (FerretDataset from dns-groot), each line has a zone, a query, and the rcode, AA
flag and three sections that authoritative servers agree on. In the TSV format, all queries go to
one zone and only the rcode and answer are given.
"""

import asyncio
import re
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import dns.flags
import dns.message
import dns.name
import dns.query
import dns.rcode
import dns.rdata
import dns.rdataclass
import dns.rdatatype
import dns.rrset

from smartgw_dns.respond import Responder
from smartgw_dns.server import Server, bind
from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import Answer, OwnedRRset, ZoneCatalog
from smartgw_dns.zones.zone import wire_of
from tests.support.cases.files import Outcome, lines
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

# Separates the records of an answer. The rdata may also contain a `;`.
_RECORD_SEPARATOR = re.compile(r";(?=[A-Z][A-Z0-9]*:)")
_SOA = re.compile(r"[^\s;]\S*(?:\s+(?:IN|\d\w*))*\s+SOA\s", re.IGNORECASE)
_ONE_QUESTION = bytes(5) + b"\1" + bytes(6)
# Owner, TTL, type, rdata; names in lower case.
Record = tuple[str, int, str, bytes]


@dataclass(frozen=True, slots=True)
class Response:
    """A DNS response from any backend. Each section is a set of records."""

    rcode: str
    authoritative: bool
    answer: frozenset[Record]
    authority: frozenset[Record]
    additional: frozenset[Record]


@dataclass(frozen=True, slots=True)
class Case:
    """A query to a zone and the expected response.

    Attributes:
        rcodes: The acceptable response codes.
        answer, authority, additional: None if any content is acceptable. In the TSV format, answer
            records have only a type and rdata.
    """

    name: str
    zone: str
    qname: dns.name.Name
    rdtype: dns.rdatatype.RdataType
    rcodes: frozenset[str]
    authoritative: bool | None
    answer: frozenset[Record] | frozenset[tuple[str, bytes]] | None
    authority: frozenset[Record] | None = None
    additional: frozenset[Record] | None = None


def records(rrsets: Iterable[dns.rrset.RRset]) -> frozenset[Record]:
    """Normalize the records of RRsets for comparison."""
    return frozenset(
        (
            rrset.name.to_text().lower(),
            rrset.ttl,
            dns.rdatatype.to_text(rrset.rdtype),
            rdata.to_digestable(),
        )
        for rrset in rrsets
        for rdata in rrset
    )


def record(line: str) -> Record:
    """Read `owner TTL IN TYPE rdata`."""
    owner, ttl, _, rdtype, text = line.split(" ", 4)
    rdata = dns.rdata.from_text(dns.rdataclass.IN, rdtype, text)
    return owner.lower(), int(ttl), rdtype, rdata.to_digestable()


def ferret_cases(path: Path) -> Iterator[Case]:
    """Read cases in the JSONL format."""
    for found in lines(path):
        yield Case(
            f"{found['id']} {found['qname']} {found['qtype']}",
            found["zone"],
            dns.name.from_text(found["qname"]),
            dns.rdatatype.from_text(found["qtype"]),
            frozenset({found["rcode"]}),
            "AA" in found["flags"],
            frozenset(map(record, found["answer"])),
            frozenset(map(record, found["authority"])),
            frozenset(map(record, found["additional"])),
        )


def query_cases(path: Path, zone: Path) -> Iterator[Case]:
    """Read cases in the TSV format."""
    text = zone.read_text()
    for line in path.read_text().splitlines():
        if not line.strip() or line.startswith("#"):
            continue
        qname, rdtype, rcodes, answer, *_ = [*line.split("\t"), ""]
        expected = None
        if answer.strip() != "*":
            parts = [part.split(":", 1) for part in _RECORD_SEPARATOR.split(answer.strip()) if part]
            expected = frozenset(
                (kind, dns.rdata.from_text(dns.rdataclass.IN, kind, rdata).to_digestable())
                for kind, rdata in parts
            )
        yield Case(
            f"{qname} {rdtype}",
            text,
            dns.name.from_text(qname),
            dns.rdatatype.from_text(rdtype),
            frozenset(rcodes.split("|")),
            None,
            expected,
        )


class ZoneCache:
    """Keeps the last parsed zone, which consecutive cases share."""

    def __init__(self) -> None:
        self.text = ""
        self.catalog = ZoneCatalog()

    def read(self, text: str) -> ZoneCatalog:
        """Parse a zone file."""
        if text != self.text:
            self.text = text
            self.catalog = ZoneCatalog.of([master.read(text, apex(text))])
        return self.catalog


def apex(text: str) -> bytes | None:
    """Return the zone's apex if it has a fully qualified SOA that is not the first record."""
    owners = (line.split()[0] for line in text.splitlines() if _SOA.match(line))
    owner = next(owners, "@")
    return wire_of(dns.name.from_text(owner)) if owner.endswith(".") else None


class PacketBackend:
    """Queries our responder with packets, without a socket."""

    def __init__(self) -> None:
        self.zones = ZoneCache()
        self.responder = Responder(bytes(32), 0, time.time)

    def __call__(self, case: Case) -> Response:
        """Run the query of a case."""
        catalog = self.zones.read(case.zone)
        if self.responder.catalog is not catalog:
            self.responder.catalog = catalog
        actual = self._exchange(case)
        return Response(
            dns.rcode.to_text(actual.rcode()),
            bool(actual.flags & dns.flags.AA),
            *(records(section) for section in (actual.answer, actual.authority, actual.additional)),
        )

    def _exchange(self, case: Case) -> dns.message.Message:
        packet = _ONE_QUESTION + wire_of(case.qname) + case.rdtype.to_bytes(2) + b"\0\1"
        return dns.message.from_wire(self.responder.tcp(packet, "::1") or b"")


class SocketBackend(PacketBackend):
    """Queries our server over UDP, falling back to TCP on truncation."""

    def __init__(self) -> None:
        super().__init__()
        self._started = threading.Event()
        threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True).start()
        assert self._started.wait(WAIT_TIMEOUT)

    async def _serve(self) -> None:
        # Both dig and the server set SO_REUSEPORT. If the server had an ephemeral port, the kernel
        # could give dig the same one, and dig would receive its own query.
        server = Server(self.responder, [bind("127.0.0.1", free_port())])
        await server.start()
        self.address, self.port = server.addresses[0]
        self._started.set()
        await asyncio.Event().wait()

    def _exchange(self, case: Case) -> dns.message.Message:
        query = dns.message.make_query(case.qname, case.rdtype, flags=0, payload=1232)
        if case.rdtype == dns.rdatatype.ANY:
            # A client with an unverified address gets no more bytes than it sent.
            return dns.query.tcp(query, self.address, 5, self.port)
        return dns.query.udp_with_fallback(query, self.address, 5, self.port)[0]


def response(answer: Answer) -> Response:
    """Normalize a lookup result for comparison."""
    return Response(
        dns.rcode.to_text(dns.rcode.Rcode(answer.rcode)),
        answer.authoritative,
        *(_section(s) for s in (answer.answer, answer.authority, answer.additional)),
    )


def _section(owned: Iterable[OwnedRRset]) -> frozenset[Record]:
    return records(found for owned_records in owned for found in owned_records.to_dnspython())


def compare(case: Case, response: Response) -> Outcome:
    """Return the expected and actual values of the parts of a response that a case specifies."""
    rcodes = "|".join(sorted(case.rcodes))
    expected: dict[str, object] = {"rcode": rcodes}
    actual: dict[str, object] = {
        "rcode": rcodes if response.rcode in case.rcodes else response.rcode
    }
    for part in ("authoritative", "answer", "authority", "additional"):
        if getattr(case, part) is not None:
            expected[part] = getattr(case, part)
            actual[part] = getattr(response, part)
    if case.authoritative is None and case.answer is not None:  # The TSV format.
        actual["answer"] = frozenset(found[2:] for found in response.answer)
    return case.name, expected, actual


def zone_file(queries: Path) -> Path:
    """Return the only zone file next to a file of queries, or else the one with the same stem."""
    zones = list(queries.parent.glob("*.zone"))
    return zones[0] if len(zones) == 1 else queries.with_suffix(".zone")


def run(file: Path, *, udp: bool = False) -> Iterator[Outcome]:
    """Every section of an encoded answer matches the reference servers."""
    cases = query_cases(file, zone_file(file)) if file.suffix == ".tsv" else ferret_cases(file)
    backend = SocketBackend() if udp else PacketBackend()
    for case in cases:
        try:
            yield compare(case, backend(case))
        except master.MasterRefused as error:
            yield case.name, "the zone is accepted", f"the zone is rejected: {error}"
