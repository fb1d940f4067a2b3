"""Answers as JSON (dns/smartgw_dns/doh_json.py)."""

from typing import Any

import dns.message
import dns.rdatatype
import pytest

from smartgw_dns import doh_json as shown_module
from smartgw_dns.doh_json import (
    answer_json,
    cache_seconds,
    difference_json,
    differences_json,
    wire_cache_seconds,
)
from smartgw_dns.respond import Responder
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.changes import compare
from smartgw_dns.zones.edits import edit
from smartgw_dns.zones.records import read_rrset
from tests.support.dns.zones import wire, zone

ZONE = zone(
    "www A 192.0.2.1\nwww A 192.0.2.2\nalias 40 CNAME www\nlost CNAME no\nlong 9999 CNAME www\n"
    '*.w TXT "a b" "c\\"d"\n'
    "sub NS ns.sub\nns.sub A 192.0.2.3\nout CNAME elsewhere.test.\n"
)
HEAD = {"TC": False, "RD": True, "RA": False, "AD": False, "CD": False}


def query_json(question: str) -> dict[str, Any]:
    """Answer `NAME TYPE` as JSON."""
    name, rdtype = question.split()
    code = int(dns.rdatatype.from_text(rdtype))
    answer = ZoneCatalog.of([ZONE]).lookup_wire(wire(name), code)
    return answer_json(wire(name), code, answer, recursion=False)


def test_answer_has_the_standard_json_fields() -> None:
    """JSON as in Google's and Cloudflare's DNS over HTTPS."""
    shown = query_json("Alias.z. A")
    servers = shown.pop("Authority")
    assert shown == HEAD | {
        "Status": 0,
        "AA": True,
        "Question": [{"name": "Alias.z.", "type": 1}],
        "Answer": [
            {"name": "Alias.z.", "type": 5, "TTL": 40, "data": "www.z."},
            {"name": "www.z.", "type": 1, "TTL": 300, "data": "192.0.2.1"},
            {"name": "www.z.", "type": 1, "TTL": 300, "data": "192.0.2.2"},
        ],
    }
    assert servers == [{"name": "z.", "type": 2, "TTL": 600, "data": "ns.elsewhere."}]
    assert query_json("x.y.w.z. TXT")["Answer"][0]["data"] == r'"a b" "c\"d"'


def test_large_answer_is_truncated() -> None:
    """Rendering thousands of records is too slow, so `TC` is set."""
    many = zone("".join(f'many TXT "{number}"\n' for number in range(150)))
    answer = ZoneCatalog.of([many]).lookup_wire(wire("many.z."), 16)
    shown = answer_json(wire("many.z."), 16, answer, recursion=False)
    assert (shown["TC"], len(shown["Answer"]), len(shown["Authority"])) == (True, 100, 1)


def test_referral_lists_the_name_servers() -> None:
    """AA is clear, with NS records in the authority section and glue."""
    shown = query_json("deep.sub.z. A")
    assert (shown["AA"], "Answer" in shown) == (False, False)
    assert shown["Authority"] == [{"name": "sub.z.", "type": 2, "TTL": 300, "data": "ns.sub.z."}]
    assert shown["Additional"] == [
        {"name": "ns.sub.z.", "type": 1, "TTL": 300, "data": "192.0.2.3"}
    ]


@pytest.mark.parametrize(
    ("question", "status", "seconds"),
    [
        ("www.z. A", 0, 300),
        ("alias.z. A", 0, 40),
        ("www.z. AAAA", 0, 60),
        ("long.z. A", 0, 300),
        ("long.z. AAAA", 0, 60),
        ("no.z. A", 3, 60),
        ("lost.z. A", 3, 60),
        ("out.z. A", 0, 300),
        ("deep.sub.z. A", 0, None),
        ("elsewhere.test. A", 5, None),
    ],
)
def test_cache_lifetime_is_the_lowest_ttl(question: str, status: int, seconds: int | None) -> None:
    """Negative answers follow RFC 2308, and refusals are not cached."""
    shown = query_json(question)
    assert (shown["Status"], cache_seconds(shown)) == (status, seconds)
    responder = Responder(bytes(32), 0, lambda: 0.0)
    responder.catalog = ZoneCatalog.of([ZONE])
    name, rdtype = question.split()
    packet = responder.tcp(dns.message.make_query(name, rdtype).to_wire(), "192.0.2.7")
    assert packet is not None
    assert wire_cache_seconds(packet) == seconds


def test_change_report_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The response size is limited however many records change."""
    before = zone("".join(f"* A 10.0.{n >> 8}.{n & 255}\n" for n in range(1_000)))
    written = [read_rrset(f"h{n}.z.", "TXT", 300, ["x"]) for n in range(20)]
    shadowed = compare(before, edit(before, written), written).others
    assert len(shadowed) == 40
    rendered = differences_json(shadowed)
    assert rendered == [difference_json(entry) for entry in shadowed[:5]]
    monkeypatch.setattr(shown_module, "MAX_REPORT_BYTES", 500)
    assert len(differences_json(shadowed)) == 1


@pytest.mark.extended
def test_long_records_count_by_their_length() -> None:
    """The size limit of a change report accounts for record length."""
    before = zone("")
    text = " ".join(["x" * 255] * 240)
    written = [read_rrset(f"h{n}.z.", "TXT", 300, [text]) for n in range(20)]
    assert len(differences_json(compare(before, edit(before, written), written).own)) == 5
