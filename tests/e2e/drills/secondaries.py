"""Checks that Knot, BIND, NSD and PowerDNS stay in sync as secondaries of three gateways.

`python -m tests.e2e.drills.secondaries [--zones 500] [--changes 1000] [--signed]` makes changes of
1 to 1,000 records on any gateway, then compares each secondary's answers with those it gives from
zone files. With `--signed`, BIND's validators check all zones and the answers of all five servers.
"""

import argparse
import random
import socket
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

import dns.dnssec
import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rdatatype
import dns.rrset

from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import A, Catalog, LookupStep
from smartgw_dns.zones.zone import ASTERISK, DNAME, NS, Match, MatchKind, Zone
from tests.support.cases.dns import records
from tests.support.dns import oracle as dns_oracle
from tests.support.dns.oracle import GeneratedZone
from tests.support.dns.secondaries import Primaries, primaries, query_server, serial_at
from tests.support.dns.servers import run_reference_servers
from tests.support.dns.validators import Validator, delv, dnssec_verify_errors, query_raw
from tests.support.dns.zones import wire
from tests.support.gateway import wait_until
from tests.support.servers import WAIT_TIMEOUT

MAX_PROPAGATION_SECONDS, WRITERS, DELV_SAMPLES = 5.0, 4, 200
_PROOFS = (dns.rdatatype.NSEC, dns.rdatatype.DS)


def main(argv: Sequence[str]) -> int:
    """Run the drill and return 0 if all changes arrived correctly and in time."""
    parser = argparse.ArgumentParser("secondaries")
    parser.add_argument("--zones", type=int, default=500)
    parser.add_argument("--changes", type=int, default=1_000)
    parser.add_argument("--signed", action="store_true")
    args = parser.parse_args(argv)
    zones = [dns_oracle.generate(1, number) for number in range(args.zones)]
    with primaries(3, {zone.origin: zone.text for zone in zones}) as rig:
        anchors = {
            zone.origin: rig.call("PUT", f"{zone.origin}/dnssec")["keys"][0]["ds"]
            for zone in zones
            if args.signed
        }
        for origin in anchors:
            rig.wait_in_sync(origin, timeout=WAIT_TIMEOUT + len(zones))
        in_time = _change(rig, zones, args.changes)
        correct = _validate(rig, zones, anchors) if args.signed else _compare(rig, zones)
    return 0 if in_time and correct else 1


def _change(rig: Primaries, zones: Sequence[GeneratedZone], count: int) -> bool:
    # Knot and NSD refuse names below a DNAME.
    origins = [item.origin for item in zones if f"\n{item.origin} 300 IN DNAME" not in item.text][
        :40
    ]
    durations: dict[str, list[float]] = {item.name: [] for item in rig.secondaries}

    def write(writer: int) -> None:
        rng = random.Random(writer)
        for number in range(writer, count, WRITERS):
            origin = rng.choice(origins[writer::WRITERS])
            # Use pairs of records so that 1,000 fit into one request.
            pairs = rng.sample(range(500), int(1_000 ** rng.random()) // 2)
            rdatas = {f"n{n}": rng.choice(([f"a{number}", f"b{number}"], None)) for n in pairs}
            changes = [
                {"name": f"{label}.{origin}", "type": "TXT", "ttl": 60, "rdata": rdata}
                for label, rdata in {**rdatas, "new": [str(number)]}.items()
            ]
            serial = rig.call("PATCH", origin, {"changes": changes}, number % 3)["serial"]
            wait_for_serial(origin, serial)

    def wait_for_serial(origin: str, serial: int) -> None:
        began, pending = time.monotonic(), [*rig.secondaries]

        def all_synced() -> bool:
            for item in [item for item in pending if serial_at(item.port, origin) == serial]:
                durations[item.name].append(time.monotonic() - began)
                pending.remove(item)
            time.sleep(0.1 if pending else 0)
            return not pending

        wait_until(all_synced, description=lambda: f"{origin} {serial} {pending[0].log()[-2000:]}")

    def powerdns_transfers() -> int:
        return rig.secondaries[-1].log().count("starting AXFR")

    full_transfers, partial = rig.transfers("axfr") - powerdns_transfers(), rig.transfers("ixfr")
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(write, range(WRITERS)))
    full_transfers, partial = (
        rig.transfers("axfr") - powerdns_transfers() - full_transfers,
        rig.transfers("ixfr") - partial,
    )
    for name, times in durations.items():
        on_time = sum(seconds <= MAX_PROPAGATION_SECONDS for seconds in times)
        print(
            f"{name}: {on_time} of {count} changes within {MAX_PROPAGATION_SECONDS:g} s, the last "
            f"{max(times):.1f} s"
        )
    print(
        f"{full_transfers} of {full_transfers + partial} transfers were whole, besides PowerDNS's",
        flush=True,
    )
    return (
        max(map(max, durations.values())) <= MAX_PROPAGATION_SECONDS
        and 100 * full_transfers <= full_transfers + partial
    )


def _compare(rig: Primaries, zones: Sequence[GeneratedZone]) -> bool:
    files = {zone.origin: rig.call("GET", f"{zone.origin}/file").decode() for zone in zones}
    questions = [question for zone in zones for question in zone.questions]
    for gateway in rig.gateways:
        gateway.kill()
    differing = dict.fromkeys((item.name for item in rig.secondaries), 0)
    packets = [dns.message.make_query(*question, flags=0).to_wire() for question in questions]
    with run_reference_servers(files) as loaded:
        for item in rig.secondaries:
            for question, packet in zip(questions, packets, strict=True):
                if _same_bytes(packet, item.port, loaded[item.name].port):
                    continue
                copy, file = (
                    dns_oracle.query_reference(s.port, *question) for s in (item, loaded[item.name])
                )
                if copy != file and not (item.name == "pdns" and _is_hidden_ds(zones, *question)):
                    differing[item.name] += 1
                    print(item.name, question, *dns_oracle.differences([file], copy))
    print(f"without gateways, of {len(questions)} answers differ from those by files: {differing}")
    return not any(differing.values())


def _is_hidden_ds(zones: Sequence[GeneratedZone], name: str, rdtype: str) -> bool:
    """Return whether this queries a DS below a delegation, which PowerDNS answers wrongly."""
    key = wire(name).lower()
    zone = master.read(next(item.text for item in zones if key.endswith(wire(item.origin))))
    return rdtype == "DS" and zone.match(key).fit is MatchKind.CUT and zone.match(key).key != key


def _same_bytes(packet: bytes, *ports: int) -> bool:
    """Return whether the servers send identical complete responses, which avoids parsing."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.settimeout(WAIT_TIMEOUT)
        for port in ports:
            sock.sendto(packet, ("127.0.0.1", port))
        first, *others = {sock.recv(512) for _ in ports}
    return not others and not int.from_bytes(first[2:4]) & dns.flags.TC


def _validate(rig: Primaries, zones: Sequence[GeneratedZone], anchors: Mapping[str, str]) -> bool:
    gateway_port, failures = rig.ports[0], Counter[str]()
    final: list[tuple[str, str, str]] = []
    odd: set[tuple[str, str]] = set()
    starred: set[tuple[str, str]] = set()
    catalog = Catalog.of(master.read(zone.text) for zone in zones)
    nested = {item.origin for item in catalog if _has_hidden_cut(item)}
    query_count = 0

    def record_check(kind: str, good: bool, *details: object) -> None:
        failures[kind] += not good
        if not good:
            print(kind, *details)

    for zone in zones:
        found = dnssec_verify_errors(
            zone.origin, rig.call("GET", f"{zone.origin}/file?signed=1").decode()
        )
        record_check("dnssec-verify", not found, found)
        keys = query_server(gateway_port, zone.origin, "DNSKEY").answer[0]
        for name, rdtype in (*zone.questions, (zone.questions[0][0], "CAA")):
            query_count += 1
            answer = query_server(gateway_port, name, rdtype, dnssec=True)
            record_check("too large", len(query_raw(gateway_port, name, rdtype, 512)) <= 512)
            steps = catalog.lookup_wire(wire(name), dns.rdatatype.from_text(rdtype)).steps
            if any(_is_unusual_wildcard(step.place) for step in steps):
                odd.add((name, rdtype))
            if _is_starred(steps):
                starred.add((name, rdtype))
            at_parent = rdtype == "DS" and steps[-1].name.lower() == steps[-1].zone.origin
            if _is_final(answer) and not at_parent:
                final.append((zone.origin, name, rdtype))
                continue
            # A resolver cannot follow this answer, so compare its proofs with those of the other
            # servers.
            for section in (answer.answer, answer.authority):
                for rrsig in (rrset for rrset in section if rrset.covers):
                    signed = answer.find_rrset(section, rrsig.name, rrsig.rdclass, rrsig.covers)
                    record_check("signature", _verifies(signed, rrsig, keys), name, rdtype)
            secondary_proofs = (
                _proofs(query_server(item.port, name, rdtype, dnssec=True))
                for item in rig.secondaries
            )
            record_check("proofs", _proofs(answer) in secondary_proofs, name, rdtype)
    for origin, name, rdtype in random.Random(1).sample(final, min(DELV_SAMPLES, len(zones))):
        record_check(
            "delv", delv(gateway_port, origin, anchors[origin], name, rdtype), name, rdtype
        )
    print(f"{query_count} questions; faults before named: {dict(failures)}", flush=True)
    for server, port in (
        ("smartgw", gateway_port),
        *((item.name, item.port) for item in rig.secondaries),
    ):
        with Validator(port, anchors) as resolver:
            for origin, name, rdtype in final:
                if server == "pdns" and (wire(origin) in nested or _loops(catalog, name, rdtype)):
                    continue
                if server == "knot" and (name, rdtype) in starred:
                    continue
                if port == gateway_port or (name, rdtype) not in odd:
                    record_check(server, resolver.validates(name, rdtype), name, rdtype)
        print(f"{server}: {failures[server]} answers that named did not validate", flush=True)
    print(f"{len(nested)} zones with NS below a delegation were not asked of PowerDNS")
    print(f"{len(starred)} names with a * that another wildcard answers were not asked of Knot")
    print(f"{len(odd)} questions at odd wildcards were not asked of the secondaries")
    print(
        f"{query_count} questions, {len(final)} through named for each server; faults: "
        f"{dict(failures)}"
    )
    return not failures.total()


def _verifies(signed: dns.rrset.RRset, rrsig: dns.rrset.RRset, keys: dns.rrset.RRset) -> bool:
    """Verify per RFC 4035 5.3.2. dnspython alone rejects `*.a.z` synthesized from `*.z`."""
    owner, labels = signed.name, rrsig[0].labels + 1
    if labels < len(owner):
        owner = dns.name.Name((b"*", *owner.labels[-labels:]))
    try:
        dns.dnssec.validate((owner, signed), (owner, rrsig), {keys.name: keys})
    except dns.exception.ValidationFailure:
        return False
    return True


def _has_hidden_cut(zone: Zone) -> bool:
    """Return whether a zone has NS below a delegation, where PowerDNS adds an unsigned NSEC."""
    return any(entry.get(NS) and zone.match(key).key != key for key, entry in zone.entries.items())


def _is_unusual_wildcard(match: Match) -> bool:
    """Return whether a wildcard is empty or has a DNAME. Knot and BIND prove these wrongly."""
    return match.key.startswith(ASTERISK) and bool(not match.entry.rrsets or match.entry.get(DNAME))


def _is_starred(steps: Sequence[LookupStep]) -> bool:
    """Return whether `*.z` answers for the literal name `*.a.z`. Knot 3.2 omits that proof."""
    return any(
        item.place.fit is MatchKind.WILDCARD and item.name.startswith(ASTERISK) for item in steps
    )


def _loops(catalog: Catalog, name: str, rdtype: str) -> bool:
    """Return whether this queries a looping wildcard CNAME, which PowerDNS makes a SERVFAIL."""
    found = catalog.lookup_wire(wire(name), A)
    if rdtype != "CNAME" or found.steps[0].place.fit is not MatchKind.WILDCARD or not found.answer:
        return False
    return found.answer[-1].rrset.rdatas[0].lower() in {step.name.lower() for step in found.steps}


def _is_final(answer: dns.message.Message) -> bool:
    """Return whether an answer is final rather than a referral, loop or external alias."""
    return any(rrset.rdtype == dns.rdatatype.SOA for rrset in answer.authority) or (
        bool(answer.answer) and answer.question[0].rdtype == answer.answer[-1].covers
    )


def _proofs(answer: dns.message.Message) -> object:
    return records(item for item in answer.authority if (item.covers or item.rdtype) in _PROOFS)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
