"""Runs DNS cases: `./run cases dns FILE.jsonl` or `./run cases dns FILE.tsv --zone FILE`.

In the JSONL format (FerretDataset from dns-groot), each line has a zone, a query, and the rcode, AA
flag and three sections that authoritative servers agree on. In the TSV format, all queries go to
one zone and only the rcode and answer are given. The output ends with `N passed, N failed`.
"""

import argparse
import asyncio
import json
import re
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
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
from smartgw_dns.zones.catalog import Answer, Catalog, OwnedRRset
from smartgw_dns.zones.zone import wire_of
from tests.support.servers import WAIT_TIMEOUT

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


QueryBackend = Callable[[Case], Response]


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
    for line in path.read_text().splitlines():
        found = json.loads(line)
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


class LookupBackend:
    """Queries the lookup code directly. Consecutive cases share the parsed zone."""

    def __init__(self) -> None:
        self.text = ""
        self.catalog = Catalog()

    def __call__(self, case: Case) -> Response:
        """Run the query of a case."""
        return response(self.read(case.zone).lookup(case.qname, case.rdtype))

    def read(self, text: str) -> Catalog:
        """Parse a zone file."""
        if text != self.text:
            self.text = text
            self.catalog = Catalog.of([master.read(text, apex(text))])
        return self.catalog


def apex(text: str) -> bytes | None:
    """Return the zone's apex if it has a fully qualified SOA that is not the first record."""
    owners = (line.split()[0] for line in text.splitlines() if _SOA.match(line))
    owner = next(owners, "@")
    return wire_of(dns.name.from_text(owner)) if owner.endswith(".") else None


class PacketBackend:
    """Queries our responder with packets, without a socket."""

    def __init__(self, core: LookupBackend) -> None:
        self.core = core
        self.responder = Responder(bytes(32), 0, time.time)

    def __call__(self, case: Case) -> Response:
        """Run the query of a case."""
        catalog = self.core.read(case.zone)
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

    def __init__(self, core: LookupBackend) -> None:
        super().__init__(core)
        self._started = threading.Event()
        threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True).start()
        assert self._started.wait(WAIT_TIMEOUT)

    async def _serve(self) -> None:
        server = Server(self.responder, [bind("127.0.0.1", 0)])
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


def mismatches(case: Case, actual: Response) -> list[str]:
    """Return the differences between a response and the expected response."""
    found = []
    if actual.rcode not in case.rcodes:
        found.append(f"rcode {actual.rcode}, not {'|'.join(sorted(case.rcodes))}")
    if case.authoritative not in (None, actual.authoritative):
        found.append(f"AA {actual.authoritative}")
    answer = actual.answer if case.authoritative is not None else {r[2:] for r in actual.answer}
    for section, expected, actual_records in (
        ("answer", case.answer, answer),
        ("authority", case.authority, actual.authority),
        ("additional", case.additional, actual.additional),
    ):
        if expected is not None and expected != actual_records:
            found.append(
                f"{section} lacks {sorted(expected - actual_records)}, has "
                f"{sorted(actual_records - expected)}"
            )
    return found


def run(cases: Iterable[Case], *backends: QueryBackend) -> tuple[int, int]:
    """Run all cases on each backend, print failures, and return the pass and fail counts."""
    passed = failed = 0
    for case in cases:
        try:
            failures = [
                mismatch for backend in backends for mismatch in mismatches(case, backend(case))
            ]
        except master.MasterRefused as refused:
            failures = [f"the zone is refused: {refused}"]
        passed, failed = passed + (not failures), failed + bool(failures)
        for line in failures:
            print(f"{case.name}: {line}")
    return passed, failed


def main(argv: Sequence[str]) -> int:
    """Run the cases in a file. Return 0 if all pass."""
    parser = argparse.ArgumentParser(
        "./run cases dns", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("file", type=Path, help="cases as JSON lines, or tab-separated queries")
    parser.add_argument("--zone", type=Path, help="the zone file that tab-separated queries go to")
    parser.add_argument("--udp", action="store_true", help="also query our server over UDP")
    args = parser.parse_args(argv)
    if not args.file.is_file():
        parser.error(f"{args.file} is not a file")
    if args.zone:
        cases = query_cases(args.file, args.zone)
    elif args.file.suffix == ".tsv":
        parser.error("tab-separated queries need --zone")
    else:
        cases = ferret_cases(args.file)
    core = LookupBackend()
    passed, failed = run(cases, core, *([SocketBackend(core)] if args.udp else []))
    print(f"{passed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
