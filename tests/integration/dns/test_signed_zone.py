"""Signatures, NSEC records and proofs."""

import random
import time
from dataclasses import replace

import dns.dnssec
import dns.flags
import dns.message
import dns.zone
import pytest
from dns.dnssecalgs.ecdsa import PrivateECDSAP256SHA256
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns.dnssec import proofs
from smartgw_dns.dnssec.proofs import prove
from smartgw_dns.dnssec.signed_zone import NameOrder
from smartgw_dns.respond import Responder
from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.edits import EditRefused
from smartgw_dns.zones.zone import DNAME, Zone, key_of_rank, name_of, rank
from tests.support.cases.dns import records, response
from tests.support.dns.oracle import generate
from tests.support.dns.signed_zones import KEYS, SIGNING, signed
from tests.support.dns.validators import dnssec_verify_errors
from tests.support.dns.zones import ORIGIN, wire, zone

_LABELS = st.lists(st.sampled_from(b"\0\1\2\3a\xff"), min_size=1, max_size=3).map(bytes)
_NAMES = st.lists(_LABELS.map(lambda label: bytes([len(label)]) + label), max_size=3).map(
    lambda labels: b"".join(labels) + b"\0"
)


def make_responder(*zones: Zone) -> Responder:
    responder = Responder(bytes(32), 0, time.time)
    responder.catalog = ZoneCatalog.of(zones)
    return responder


@given(st.lists(_NAMES))
def test_ranks_are_in_canonical_order(keys: list[bytes]) -> None:
    """Names with arbitrary octets sort as specified in RFC 4034 6.1."""
    assert [*map(key_of_rank, sorted(map(rank, keys)))] == sorted(keys, key=name_of)


def test_the_order_follows_changes() -> None:
    """The order stays correct as its chunks split and empty, and old versions
    are unchanged.
    """
    keys = [wire(f"n{number}.z.") for number in range(1_500)]
    random.Random(1).shuffle(keys)
    full = NameOrder.of([ORIGIN]).changed(dict.fromkeys(keys, True))
    few = full.changed(dict.fromkeys(keys[2:], False))
    assert [*full.after(rank(ORIGIN))] == sorted(keys, key=rank)
    assert [*few.after(rank(ORIGIN))] == sorted(keys[:2], key=rank)
    assert all(full.floor(rank(b"\1x" + key)) == rank(key) for key in keys)


def test_signatures_match_dnspython() -> None:
    """A signature depends only on the records, the key and the week (RFC 6979)."""
    signed_zone = signed(zone("Www MX 2 B.z.\nWww MX 2 a.z.\n* TXT b\n* TXT aa\nc CNAME WWW\n"))
    parsed = dns.zone.from_text("".join(master.write(signed_zone)), relativize=False)
    private = PrivateECDSAP256SHA256.from_pem(KEYS[0].sealed.encode())
    dnskey = parsed.find_rrset("z.", "DNSKEY")[0]
    result = [*parsed.iterate_rdatasets()]
    for name, rdataset in (entry for entry in result if not entry[1].covers):
        expected_signature = dns.dnssec.sign(
            (name, rdataset), private, name_of(ORIGIN), dnskey, *signed_zone.signer.validity
        )
        assert [*parsed.find_rdataset(name, "RRSIG", rdataset.rdtype)] == [expected_signature]
    assert len(result) == 20


@pytest.mark.parametrize("number", range(6))
@pytest.mark.extended
def test_generated_zones_verify_and_caches_change_no_answer(number: int) -> None:
    """BIND accepts the zone with one key or two, and a cached answer has the right proof."""
    generated = generate(1, number)
    signed_zone = signed(
        master.read(generated.text), None, replace(SIGNING, keys=KEYS[: 1 + number % 2])
    )
    assert dnssec_verify_errors(generated.origin, "".join(master.write(signed_zone))) == ""
    caching = make_responder(signed_zone)
    for name in {name for name, _ in generated.questions[:12]}:
        for label, rdtype, dnssec in (
            *((label, "A", True) for label in ("0.", "z.", "b.", "1.", "")),
            *(("", "CAA", True), ("", "NSEC", True), ("y.", "A", False)),
        ):
            packet = dns.message.make_query(label + name, rdtype, want_dnssec=dnssec).to_wire()
            assert caching.udp(packet, "::1") == make_responder(signed_zone).udp(packet, "::1")


GAPS = "".join(f"{label} TXT x\n" for label in ("b", "d", "f.e", "h")) + "g NS g\ng A 192.0.2.1\n"


@pytest.mark.parametrize("wildcard", ["", "* A 192.0.2.1", "* CNAME x.d", "* CNAME x.g"])
def test_each_gap_has_its_own_proof_once(wildcard: str) -> None:
    """An answer built from shared parts has the proof for its own name, or sets TC."""
    responder = make_responder(
        signed(zone(f"{GAPS}{wildcard}\n"), None, replace(SIGNING, keys=KEYS))
    )
    for label in ("!!", "aa", "cc", "CD", "ee", "gg", "gh", "ab", "zz"):
        query = dns.message.make_query(f"{label}.z.", "A", want_dnssec=True)
        packet = responder.udp(query.to_wire(), "::1") or b""
        assert packet == responder.tcp(query.to_wire(), "::1")
        expected = response(prove(responder.catalog.lookup_wire(wire(f"{label}.z."), 1))).authority
        result = dns.message.from_wire(packet, one_rr_per_rrset=True).authority
        assert (records(result), len(result)) == (expected, len(expected))
        query.use_edns(0, dns.flags.DO, max(512, len(packet) - 1))
        for _ in range(2):
            assert len(responder.udp(query.to_wire(), "::1") or b"") <= query.payload


def test_a_dname_that_leads_to_its_own_wildcard_answers_there() -> None:
    """The answer matches Knot, BIND, NSD and PowerDNS and has the wildcard proof."""
    catalog = ZoneCatalog.of([signed(zone("*.a DNAME a\n"))])
    result = response(prove(catalog.lookup_wire(wire("c.*.a.z."), DNAME)))
    assert {owner for owner, _, kind, _ in result.answer if kind == "DNAME"} == {"*.a.z.", "c.a.z."}
    assert [owner for owner, _, kind, _ in result.authority if kind == "NSEC"] == ["*.a.z."]


def test_a_proof_is_built_once_per_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    """A proof is reused for all types and name lengths until a zone change or eviction."""
    first = signed(zone(GAPS))
    responder = make_responder(first)

    def count_built_proofs(rdtype: str, length: int) -> int:
        before = responder.slow_packets
        for letter in "aceiacei":
            query = dns.message.make_query(f"{letter * length}.z.", rdtype, want_dnssec=True)
            responder.udp(query.to_wire(), "::1")
        return responder.slow_packets - before - 1  # one is for the rest of the answer

    assert (count_built_proofs("A", 2), count_built_proofs("MX", 3)) == (4, 0)
    responder.catalog = responder.catalog.changed([Zone.unknown(wire("other."))])
    assert count_built_proofs("A", 2) == 0
    responder.catalog = responder.catalog.changed([signed(zone(GAPS), first)])
    monkeypatch.setattr(proofs, "_MAX_CACHE_BYTES", 300)
    assert count_built_proofs("A", 2) == 8


def test_signatures_are_sent_on_request_and_never_partially() -> None:
    """Only a query with DO gets proofs, and TC is set if they do not fit."""
    responder = make_responder(signed(zone("m A 192.0.2.1\n"), None, replace(SIGNING, keys=KEYS)))

    def answer(payload: int, *, dnssec: bool) -> tuple[int, bool]:
        query = dns.message.make_query("x.z.", "A", want_dnssec=dnssec, payload=payload)
        result = dns.message.from_wire(responder.udp(query.to_wire(), "::1") or b"")
        return len(result.authority), bool(result.flags & dns.flags.TC)

    assert answer(1_232, dnssec=True) == (6, False)
    assert answer(512, dnssec=True) == (0, True)
    assert answer(512, dnssec=False) == (1, False)


@pytest.mark.parametrize(
    ("line", "rule"),
    [
        ("a NSEC z. A", "dnssec_records"),
        ("@ DNSKEY 257 3 13 AAAA", "dnssec_records"),
        (f"a DS 1 13 2 {'ab' * 32}", "ds_without_ns"),
        ("a NSAP-PTR A.z.", "obsolete_type"),
        ("* NS ns.elsewhere.", "wildcard_ns"),
        ("a 2592001 TXT x", "outlives_signatures"),
    ],
)
def test_a_zone_that_would_not_validate_is_not_signed(line: str, rule: str) -> None:
    """A zone that would not validate is not signed, initially or after an edit."""
    for before in (None, signed(zone(""))):
        with pytest.raises(EditRefused) as exc_info:
            signed(zone(f"{line}\n"), before)
        assert exc_info.value.rule.value == rule
