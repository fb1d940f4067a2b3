"""Tests for reading, writing and validating zones through the API."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any
from urllib.parse import quote

import pytest
from aiohttp import ClientSession
from multidict import CIMultiDict

from smartgw.features.dns.api import models
from smartgw.features.dns.records import ZoneHead
from smartgw.features.dns.service import Nameserver
from smartgw.state.config_state import Stored
from smartgw.state.kinds import Record
from smartgw_dns.doh_json import differences_json
from smartgw_dns.zones.changes import Difference
from smartgw_dns.zones.zone import RRset
from tests.support.api import issuer as issuing
from tests.support.api.fakes import FakeGateway, make_fake_api
from tests.support.api.server import serving
from tests.support.api.zone_stores import Store, with_zones
from tests.support.dns.zones import lookup_text, wire
from tests.support.paths import DATA_DIR

DATA = DATA_DIR / "dns"
BAD_RECORDS = [json.loads(line) for line in (DATA / "bad_records.jsonl").read_text().splitlines()]
ZONES = "/api/v3/dns/zones"
FILE = """\
$ORIGIN example.com.
$TTL 300
@ 3600 IN SOA ns1 hostmaster 7 7200 900 1209600 300
@ IN NS ns1
ns1 A 192.0.2.53
* A 192.0.2.1
alias CNAME www
"""


DELETION = {"name": "a.example.com.", "type": "A", "rdata": None}
RDATA = {"pointer": "/rdata"}
CNAME_CONFLICT, MULTIPLE_RECORDS = {"rule": "cname_and_other_data"}, {"rule": "several_records"}


class Api:
    """Calls the API as a service."""

    def __init__(self, store: Store, dns: Nameserver, session: ClientSession, address: str) -> None:
        self.store = store
        self.dns = dns
        self._session = session
        self._address = address

    async def call(
        self, method: str, path: str, body: object = None, **fields: str
    ) -> tuple[int, Any, Mapping[str, str]]:
        """Return the status, the body (parsed if it is JSON) and the headers.

        A `bytes` body is sent as a master file unless a header sets another content type.
        """
        headers = {"Authorization": f"Bearer {issuing.token()}", **fields}
        data = None
        if isinstance(body, bytes):
            data = body
            headers.setdefault("Content-Type", "text/dns")
        elif body is not None:
            data, headers["Content-Type"] = json.dumps(body).encode(), "application/json"
        url = f"http://{self._address}{path}"
        async with self._session.request(method, url, data=data, headers=headers) as answer:
            parsed_body = answer.content_type == "application/json" and answer.status != 304
            result = await (answer.json() if parsed_body else answer.read())
            return answer.status, result, CIMultiDict(answer.headers)

    async def expect_success(
        self, method: str, path: str, body: object = None, **fields: str
    ) -> Any:
        """Return the body of a request that must succeed."""
        status, result, _ = await self.call(method, path, body, **fields)
        assert status in (200, 201), result
        return result

    async def expect_error(
        self, method: str, path: str, body: object = None, **fields: str
    ) -> tuple[int, dict[str, Any]]:
        """Return the status and error of a request that must fail."""
        status, result, _ = await self.call(method, path, body, **fields)
        assert status >= 400, result
        error: dict[str, Any] = result["error"]
        return status, error

    def lookup(self, question: str) -> str:
        """Answer the query `NAME TYPE` from the active zones."""
        return lookup_text(question, *self.dns.zones.catalog)


@pytest.fixture
def gateway() -> FakeGateway:
    return FakeGateway()


@pytest.fixture
async def api(gateway: FakeGateway) -> AsyncIterator[Api]:
    """Yield the API of a gateway with an in-memory store."""
    store, dns = with_zones()
    gateway.dns = dns
    gateway.store = store
    control_api, credentials = make_fake_api(gateway, issuing.auth())
    credentials.start()
    async with serving(control_api.internal("localhost")) as address, ClientSession() as session:
        await asyncio.sleep(0.01)
        yield Api(store, dns, session, address)
    await credentials.stop()
    await dns.stop()


@pytest.fixture
async def example(api: Api) -> Api:
    """Return the API with the zone example.com already imported."""
    await api.expect_success("PUT", f"{ZONES}/example.com/file", FILE.encode())
    return api


# ---- zones ----


async def test_a_zone_is_created_read_and_deleted(api: Api) -> None:
    """Services manage zones, and the serial increases automatically."""
    payload: dict[str, Any] = {"nameservers": ["ns1.example.com.", "ns2.example.net."]}
    status, response_data, fields = await api.call("PUT", f"{ZONES}/Example.COM.", payload)
    assert (status, response_data["zone"], response_data["records"], response_data["changed"]) == (
        201,
        "example.com.",
        3,
        True,
    )
    assert fields["ETag"] == f'"{response_data["etag"]}"'
    assert api.lookup("example.com. NS").startswith(
        "NOERROR | AA | example.com. NS ns1.example.com."
    )
    parsed_body = await api.expect_success("GET", f"{ZONES}/example.com")
    assert parsed_body == {
        **{"zone": "example.com.", "serial": response_data["serial"], "records": 3},
        **{"etag": response_data["etag"], "updated_at": parsed_body["updated_at"]},
        **{"nameservers": payload["nameservers"], "contact": "hostmaster.example.com."},
        **{"ttl": 3600, "refresh": 7200, "retry": 900, "expire": 1209600, "minimum": 300},
    }
    repeated = await api.expect_success("PUT", f"{ZONES}/example.com", payload)
    assert (repeated["changed"], repeated["serial"], repeated["etag"]) == (
        *(False, response_data["serial"], response_data["etag"]),
    )
    payload = {
        "nameservers": ["ns1.example.com."],
        "contact": "dns.admin@example.net",
        "minimum": 60,
    }
    changed = await api.expect_success("PUT", f"{ZONES}/example.com", payload)
    assert changed["serial"] == response_data["serial"] + 1
    parsed_body = await api.expect_success("GET", f"{ZONES}/example.com")
    assert (parsed_body["contact"], parsed_body["minimum"]) == (r"dns\.admin.example.net.", 60)
    deleted = await api.expect_success("DELETE", f"{ZONES}/example.com")
    assert (deleted["serial"], deleted["records"]) == (None, 0)
    assert {entry["after"]["status"] for entry in deleted["direct"]} == {"REFUSED"}
    assert (await api.expect_error("GET", f"{ZONES}/example.com"))[1]["reason"] == "unknown_zone"
    assert api.lookup("example.com. NS") == "REFUSED"
    recreated = await api.expect_success("PUT", f"{ZONES}/example.com", payload)
    assert recreated["serial"] >= response_data["serial"]


async def test_name_servers_are_deduplicated_case_insensitively(api: Api) -> None:
    """Names are case-insensitive, and duplicate records are merged."""
    servers = ["ns1.example.net.", "NS1.example.net.", "ns2.example.net.", "ns1.example.net."]
    response_data = await api.expect_success(
        "PUT", f"{ZONES}/example.com", {"nameservers": servers}
    )
    assert response_data["records"] == 3
    result = await api.expect_success("GET", f"{ZONES}/example.com")
    assert result["nameservers"] == ["ns1.example.net.", "ns2.example.net."]


async def test_zones_are_paginated_by_name(api: Api) -> None:
    """Lists that can grow are paginated."""
    names = [f"{letter}.example." for letter in "dacbe"]
    for name in names:
        await api.expect_success("PUT", f"{ZONES}/{name}", {"nameservers": ["ns."]})
    result: list[str] = []
    cursor: str | None = ""
    while cursor is not None:
        page = await api.expect_success("GET", f"{ZONES}?limit=2&cursor={cursor}")
        result += [zone["zone"] for zone in page["zones"]]
        cursor = page["next_cursor"]
    assert result == sorted(names)


@pytest.mark.parametrize(
    ("path", "body", "status", "expected_error"),
    [
        ("a..b", {"nameservers": ["ns."]}, 400, {"parameter": "zone"}),
        ("%C3%BC.example", {"nameservers": ["ns."]}, 400, {"parameter": "zone"}),
        ("z", {}, 400, {"pointer": "/nameservers"}),
        ("z", {"nameservers": []}, 400, {"pointer": "/nameservers"}),
        ("z", {"nameservers": ["ns1"]}, 400, {"pointer": "/nameservers/0"}),
        ("z", {"nameservers": ["ns."], "ttl": True}, 400, {"pointer": "/ttl"}),
        ("z", {"nameservers": ["ns."], "ttl": 1 << 31}, 400, {"pointer": "/ttl"}),
        ("z", {"nameservers": ["ns."], "contact": "x"}, 400, {"pointer": "/contact"}),
        ("z", {"nameservers": ["ns."], "serial": 1}, 400, {"pointer": "/serial"}),
    ],
)
async def test_an_invalid_zone_is_rejected(
    api: Api, path: str, body: object, status: int, expected_error: dict[str, str]
) -> None:
    """The error says what is wrong and where."""
    result, error = await api.expect_error("PUT", f"{ZONES}/{path}", body)
    assert (result, {name: error.get(name) for name in expected_error}) == (status, expected_error)


# ---- rrsets ----


async def test_an_rrset_is_set_read_and_deleted(example: Api) -> None:
    """An RRset is a REST resource with a name, type, TTL and list of rdata."""
    path = f"{ZONES}/example.com/rrsets/www.example.com/A"
    payload = {"ttl": 60, "rdata": ["192.0.2.2", "192.0.2.3", "192.0.2.2"]}
    status, written, fields = await example.call("PUT", path, payload)
    assert (status, written["serial"]) == (201, 8)
    assert [(entry["name"], entry["effect"]) for entry in written["direct"]] == [
        ("www.example.com.", None)
    ]
    assert written["direct"][0]["before"]["records"] == ["www.example.com. 300 A 192.0.2.1"]
    assert len(written["direct"][0]["after"]["records"]) == 2
    status, parsed_body, read = await example.call("GET", path)
    assert parsed_body == {
        **{"name": "www.example.com.", "type": "A", "ttl": 60},
        "rdata": ["192.0.2.2", "192.0.2.3"],
    }
    assert read["ETag"] == fields["ETag"]
    status, _, _ = await example.call("GET", path, **{"If-None-Match": read["ETag"]})
    assert status == 304
    status, repeated, _ = await example.call("PUT", path, payload)
    assert (status, repeated["changed"], repeated["serial"]) == (200, False, 8)
    written = await example.expect_success("PUT", path, {"ttl": 61, "rdata": ["192.0.2.2"]})
    assert (written["changed"], written["serial"]) == (True, 9)
    await example.expect_success("DELETE", path)
    assert " 192.0.2.1 " in example.lookup("www.example.com. A")
    for method in ("GET", "DELETE"):
        assert (await example.expect_error(method, path))[1]["reason"] == "unknown_rrset"


async def test_a_write_reports_indirectly_affected_names(example: Api) -> None:
    """A write that shadows a wildcard lists the names whose answers change."""
    path = f"{ZONES}/example.com/rrsets/_443._tcp.www.example.com/TLSA"
    payload = {"ttl": 300, "rdata": ["3 1 1 " + "ab" * 32]}
    report = await example.expect_success("PUT", path, payload)
    others = {(entry["name"], entry["type"]): entry for entry in report["indirect"]}
    shadowed = others["www.example.com.", "A"]
    assert (shadowed["effect"], shadowed["caused_by"]) == ("wildcard_shadowed", "*.example.com.")
    assert shadowed["message"] == "www.example.com. A is no longer answered by *.example.com."
    assert shadowed["before"]["records"] == ["www.example.com. 300 A 192.0.2.1"]
    assert shadowed["after"] == {"status": "NOERROR", "records": []}
    assert others["alias.example.com.", "A"]["effect"] == "follows"
    delegation = {"ttl": 300, "rdata": ["ns.elsewhere.test."]}
    report = await example.expect_success(
        "PUT", f"{ZONES}/example.com/rrsets/ns1.example.com/NS", delegation
    )
    assert ("ns1.example.com.", "A", "occluded") in [
        (entry["name"], entry["type"], entry["effect"]) for entry in report["indirect"]
    ]


async def test_a_dry_run_reports_the_same_changes_and_stores_nothing(example: Api) -> None:
    """`?dry_run=true` returns the differences."""
    path = f"{ZONES}/example.com/rrsets/_443._tcp.www.example.com/TLSA"
    payload = {"ttl": 300, "rdata": ["3 1 1 " + "ab" * 32]}
    before, writes = (
        await example.expect_success("GET", f"{ZONES}/example.com"),
        example.store.writes,
    )
    dry = await example.expect_success("PUT", f"{path}?dry_run=true", payload)
    assert dry["dry_run"]
    assert dry["etag"] == before["etag"]
    for method, address, body in (
        ("DELETE", f"{ZONES}/example.com", None),
        ("PUT", f"{ZONES}/example.com/file", FILE.encode()),
        ("PUT", f"{ZONES}/new.example", {"nameservers": ["ns."]}),
        ("PUT", "/api/v3/dns/app-wildcards", {"addresses": ["192.0.2.1"]}),
    ):
        status, _, _ = await example.call(method, f"{address}?dry_run=1", body)
        assert status == 200
    assert (await example.expect_success("GET", f"{ZONES}/example.com")) == before
    assert example.store.writes == writes
    real = await example.expect_success("PUT", path, payload)
    assert (real["direct"], real["indirect"], real["serial"]) == (
        *(dry["direct"], dry["indirect"], dry["serial"]),
    )
    status, error = await example.expect_error("PUT", f"{path}?dry_run=maybe", payload)
    assert (status, error["parameter"]) == (400, "dry_run")


async def test_batched_changes_are_atomic(example: Api) -> None:
    """A CNAME replaces address records in a single change."""
    www = {"name": "www.example.com.", "type": "A"}
    first = [{**www, "ttl": 60, "rdata": ["192.0.2.2"]}]
    await example.expect_success("PATCH", f"{ZONES}/example.com", {"changes": first})
    alias = {"name": "www.example.com.", "type": "CNAME", "ttl": 60, "rdata": ["elsewhere.test."]}
    for invalid_changes, rule in (([alias], "cname_and_other_data"),):
        status, error = await example.expect_error(
            "PATCH", f"{ZONES}/example.com", {"changes": invalid_changes}
        )
        assert (status, error["reason"], error["rule"]) == (409, "zone_rule_violation", rule)
        assert error["name"] == "www.example.com."
    expected_error = await example.expect_success(
        "PATCH", f"{ZONES}/example.com", {"changes": [{**www, "rdata": None}, alias]}
    )
    assert expected_error["serial"] == 9
    assert example.lookup("www.example.com. A") == (
        "NOERROR | AA | www.example.com. CNAME elsewhere.test."
    )


@pytest.mark.parametrize(
    ("path", "body", "status", "expected_error"),
    [
        ("www.example.com/A", {"ttl": 300, "rdata": ["::1"]}, 400, {"pointer": "/rdata/0"}),
        ("www.example.com/A", {"ttl": 300, "rdata": []}, 400, {"pointer": "/rdata"}),
        ("www.example.com/A", {"ttl": 1.0, "rdata": ["192.0.2.1"]}, 400, {"pointer": "/ttl"}),
        ("www.example.com/A", {"ttl": "60", "rdata": ["192.0.2.1"]}, 400, {"pointer": "/ttl"}),
        ("www.example.com/A", {"ttl": -1, "rdata": ["192.0.2.1"]}, 400, {"pointer": "/ttl"}),
        ("example.com/DNSKEY", {"ttl": 1, "rdata": ["257 3 13 AAAA"]}, 400, {"parameter": "type"}),
        ("www.example.com/AXFR", {"ttl": 1, "rdata": ["x"]}, 400, {"parameter": "type"}),
        ("www.example.com/NOPE", {"ttl": 1, "rdata": ["x"]}, 400, {"parameter": "type"}),
        ("w..example.com/A", {"ttl": 1, "rdata": ["192.0.2.1"]}, 400, {"parameter": "name"}),
        ("x.example.com/MX", {"ttl": 1, "rdata": ["1 mail"]}, 400, {"pointer": "/rdata/0"}),
        ("x.example.com/TXT", {"ttl": 1, "rdata": ["a;b"]}, 400, {"pointer": "/rdata/0"}),
        (
            "x.example.com/CNAME",
            {"ttl": 1, "rdata": ["x.example.com."]},
            400,
            {"pointer": "/rdata"},
        ),
        ("www.example.net/A", {"ttl": 1, "rdata": ["192.0.2.1"]}, 409, {"rule": "out_of_zone"}),
        (
            "alias.example.com/A",
            {"ttl": 1, "rdata": ["192.0.2.1"]},
            409,
            {"rule": "cname_and_other_data"},
        ),
        (
            "x.example.com/CNAME",
            {"ttl": 1, "rdata": ["a.", "b."]},
            409,
            {"rule": "several_records"},
        ),
        ("example.com/CNAME", {"ttl": 1, "rdata": ["a."]}, 409, CNAME_CONFLICT),
    ],
)
async def test_invalid_records_are_rejected(
    example: Api, path: str, body: object, status: int, expected_error: dict[str, str]
) -> None:
    """CNAME conflicts and out-of-zone names are rejected with a reason."""
    result, error = await example.expect_error("PUT", f"{ZONES}/example.com/rrsets/{path}", body)
    assert (result, {name: error.get(name) for name in expected_error}) == (status, expected_error)
    assert example.dns.zones.version(wire("example.com.")).zone.serial == 7  # type: ignore[union-attr]


@pytest.mark.parametrize("case", BAD_RECORDS, ids=lambda case: str(case["want"]))
async def test_a_bad_record_is_refused(api: Api, case: dict[str, Any]) -> None:
    """CNAME conflicts, out-of-zone names and malformed records are rejected."""
    zone = f"{ZONES}/smart-app.test"
    await api.expect_success("PUT", f"{zone}/file", (DATA / "smart-app.test.zone").read_bytes())
    rdata = [case["rdata"]]
    if rdata == ["(second SOA)"]:
        existing = await api.expect_success("GET", f"{zone}/rrsets/smart-app.test/SOA")
        rdata = [*existing["rdata"], "ns. root. 2 2 3 4 5"]
    # Send the case verbatim, because Python parses 1e400 as Infinity, which is not valid JSON.
    body = json.dumps({"ttl": case.get("ttl", 300), "rdata": rdata}).replace("Infinity", "1e400")
    path = f"{zone}/rrsets/{quote(case['name'], safe='')}/{case['type']}"
    fields = {"Content-Type": "application/json"}
    status, _, _ = await api.call("PUT", path, body.encode(), **fields)
    assert ("accepted" if status == 201 else str(status)) in case["want"]


async def test_the_last_ns_or_soa_record_cannot_be_deleted(example: Api) -> None:
    """A zone must have an SOA record and name servers."""
    for rdtype, rule in (("NS", "no_ns"), ("SOA", "no_soa")):
        path = f"{ZONES}/example.com/rrsets/example.com/{rdtype}"
        status, error = await example.expect_error("DELETE", path)
        assert (status, error["rule"]) == (409, rule)


async def test_rrsets_are_paginated_in_canonical_order(example: Api) -> None:
    """The list is paginated and can be filtered by name or type."""
    result: list[tuple[str, str]] = []
    cursor: str | None = ""
    while cursor is not None:
        page = await example.expect_success(
            "GET", f"{ZONES}/example.com/rrsets?limit=2&cursor={cursor}"
        )
        result += [(entry["name"], entry["type"]) for entry in page["rrsets"]]
        cursor = page["next_cursor"]
    assert result == [
        ("example.com.", "NS"),
        ("example.com.", "SOA"),
        ("*.example.com.", "A"),
        ("alias.example.com.", "CNAME"),
        ("ns1.example.com.", "A"),
    ]
    page = await example.expect_success("GET", f"{ZONES}/example.com/rrsets?type=A&limit=1")
    assert [entry["name"] for entry in page["rrsets"]] == ["*.example.com."]
    page = await example.expect_success("GET", f"{ZONES}/example.com/rrsets?name=ALIAS.example.com")
    assert page["rrsets"][0]["rdata"] == ["www.example.com."]
    assert page["next_cursor"] is None
    for query in ("cursor=x", "cursor=vv.1", "type=NOPE", "name=a..b"):
        status, _ = await example.expect_error("GET", f"{ZONES}/example.com/rrsets?{query}")
        assert status == 400


@pytest.mark.extended
async def test_pages_of_long_records_are_short(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """The page size is bounded in bytes, and slow work runs off the event loop."""
    threads: list[threading.Thread] = []
    parsed_body = models.rrset_json

    def counted(owner: bytes, rrset: RRset) -> dict[str, Any]:
        threads.append(threading.current_thread())
        return parsed_body(owner, rrset)

    monkeypatch.setattr(models, "rrset_json", counted)
    record = " ".join(["x" * 255] * 240)
    text = FILE + "".join(f"big{number} TXT {record}\n" for number in range(6))
    await api.expect_success("PUT", f"{ZONES}/example.com/file", text.encode())
    pages: list[list[str]] = []
    cursor: str | None = ""
    while cursor is not None:
        page = await api.expect_success(
            "GET", f"{ZONES}/example.com/rrsets?type=TXT&cursor={cursor}"
        )
        pages.append([entry["name"].partition(".")[0] for entry in page["rrsets"]])
        cursor = page["next_cursor"]
    assert pages == [["big0", "big1", "big2", "big3"], ["big4", "big5"]]
    await api.expect_success("GET", f"{ZONES}/example.com/rrsets/big0.example.com/TXT")
    assert len(threads) == 7
    assert threading.main_thread() not in threads


@pytest.mark.extended
async def test_diffs_of_long_records_are_computed_off_the_event_loop(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A zone with a few long records does not block traffic either."""
    threads: list[threading.Thread] = []

    def counted(differences: Iterable[Difference]) -> list[dict[str, Any]]:
        threads.append(threading.current_thread())
        return differences_json(differences)

    monkeypatch.setattr("smartgw.features.dns.api.writes.differences_json", counted)
    record = " ".join(["x" * 255] * 240)
    text = FILE + "".join(f"big{number} TXT {record}\n" for number in range(6))
    await api.expect_success("PUT", f"{ZONES}/example.com/file", text.encode())
    deleted = await api.expect_success("DELETE", f"{ZONES}/example.com")
    assert (len(deleted["direct"]), deleted["complete"]) == (9, False)
    assert threads
    assert threading.main_thread() not in threads


# ---- conditions ----


async def test_if_match_prevents_lost_updates(example: Api) -> None:
    """A write with a stale ETag gets 412."""
    path = f"{ZONES}/example.com/rrsets/www.example.com/A"
    _, _, first = await example.call("GET", f"{ZONES}/example.com")
    payload = {"ttl": 60, "rdata": ["192.0.2.2"]}
    _, _, second = await example.call("PUT", path, payload, **{"If-Match": first["ETag"]})
    for method, address, body in (
        ("PUT", path, {"ttl": 61, "rdata": ["192.0.2.2"]}),
        ("DELETE", path, None),
        (
            "PATCH",
            f"{ZONES}/example.com",
            {"changes": [{"name": "a.example.com.", "type": "A", "rdata": None}]},
        ),
        ("PUT", f"{ZONES}/example.com/file", FILE.encode()),
        ("PUT", f"{ZONES}/example.com", {"nameservers": ["ns."]}),
        ("DELETE", f"{ZONES}/example.com", None),
    ):
        status, error = await example.expect_error(
            method, address, body, **{"If-Match": first["ETag"]}
        )
        assert (status, error["reason"]) == (412, "precondition_failed")
    status, _ = await example.expect_error("PUT", path, payload, **{"If-None-Match": "*"})
    assert status == 412
    other = f"{ZONES}/example.com/rrsets/other.example.com/A"
    status, _, _ = await example.call("PUT", other, payload, **{"If-None-Match": "*"})
    assert status == 201
    status, _ = await example.expect_error(
        "PUT", f"{ZONES}/example.com", {"nameservers": ["ns."]}, **{"If-None-Match": "*"}
    )
    assert status == 412
    await example.expect_success("DELETE", f"{ZONES}/example.com", **{"If-Match": "*"})
    assert second["ETag"] != first["ETag"]


async def test_concurrent_changes_are_all_applied(example: Api) -> None:
    """An unconditional write is applied on top of the preceding one."""
    paths = [f"{ZONES}/example.com/rrsets/h{n}.example.com/A" for n in range(5)]
    payload = {"ttl": 60, "rdata": ["192.0.2.2"]}
    results = await asyncio.gather(
        *(example.expect_success("PUT", path, payload) for path in paths)
    )
    assert sorted(entry["serial"] for entry in results) == [8, 9, 10, 11, 12]
    for number in range(5):
        assert " 192.0.2.2 " in example.lookup(f"h{number}.example.com. A")


async def test_concurrent_changes_do_not_starve_each_other(
    example: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A gateway serializes any number of writes to one zone."""
    write = example.store.write

    async def slow_write(record: Record, expect: int | None = None, **_: object) -> Stored:
        await asyncio.sleep(0.01)
        return await write(record, expect)

    monkeypatch.setattr(example.store, "write", slow_write)
    paths = [f"{ZONES}/example.com/rrsets/h{n}.example.com/A" for n in range(30)]
    payload = {"ttl": 60, "rdata": ["192.0.2.2"]}
    done = await asyncio.gather(*(example.expect_success("PUT", path, payload) for path in paths))
    assert sorted(entry["serial"] for entry in done) == list(range(8, 38))


async def test_writes_fail_while_nats_is_down(example: Api) -> None:
    """Writes get 503, while reads and dry runs keep working."""
    example.store.unavailable = True
    path = f"{ZONES}/example.com/rrsets/www.example.com/A"
    payload = {"ttl": 60, "rdata": ["192.0.2.2"]}
    status, error = await example.expect_error("PUT", path, payload)
    assert (status, error["reason"]) == (503, "state_unavailable")
    assert error["message"] == "NATS is unavailable; the change was not stored: try again"
    await example.expect_success("GET", f"{ZONES}/example.com")
    await example.expect_success("PUT", f"{path}?dry_run=true", payload)


# ---- zone files ----


async def test_a_zone_is_exported_as_it_was_imported(example: Api) -> None:
    """RFC 1035 master-file import and export."""
    status, text, fields = await example.call("GET", f"{ZONES}/example.com/file")
    assert (status, fields["Content-Type"]) == (200, "text/dns")
    assert text.decode().splitlines() == [
        "$ORIGIN example.com.",
        "@ 3600 IN SOA ns1.example.com. hostmaster.example.com. 7 7200 900 1209600 300",
        "@ 300 IN NS ns1.example.com.",
        "* 300 IN A 192.0.2.1",
        "alias 300 IN CNAME www.example.com.",
        "ns1 300 IN A 192.0.2.53",
    ]
    # Some editors start a file with a byte order mark.
    for data in (text, b"\xef\xbb\xbf" + text):
        repeated = await example.expect_success("PUT", f"{ZONES}/example.com/file", data)
        assert (repeated["changed"], repeated["serial"]) == (False, 7)
    status, _, _ = await example.call(
        "GET", f"{ZONES}/example.com/file", **{"If-None-Match": fields["ETag"]}
    )
    assert status == 304


async def test_an_import_replaces_the_zone_and_reports_the_changes(example: Api) -> None:
    """The serial increases automatically, unless the file's serial is higher."""
    changed = FILE.replace("* A 192.0.2.1\n", "www A 192.0.2.9\n")
    expected_error = await example.expect_success(
        "PUT", f"{ZONES}/example.com/file", changed.encode()
    )
    assert expected_error["serial"] == 8
    assert {(entry["name"], entry["type"]) for entry in expected_error["direct"]} >= {
        *(("*.example.com.", "A"), ("www.example.com.", "A")),
    }
    assert ("alias.example.com.", "A", "follows") in [
        (entry["name"], entry["type"], entry["effect"]) for entry in expected_error["indirect"]
    ]
    higher = changed.replace(" 7 7200", " 100 7200")
    expected_error = await example.expect_success(
        "PUT", f"{ZONES}/example.com/file", higher.encode()
    )
    assert expected_error["serial"] == 100
    advised = changed.replace("www A", "x A")
    expected_error = await example.expect_success(
        "PUT", f"{ZONES}/example.com/file", advised.encode()
    )
    assert [entry["advice"] for entry in expected_error["advice"]] == ["leads_nowhere"]
    assert expected_error["serial"] == 101


@pytest.mark.parametrize(
    ("line", "rule"),
    [
        ("alias A 192.0.2.1", "cname_and_other_data"),
        ("www.example.net. A 192.0.2.1", "out_of_zone"),
        ("$INCLUDE /etc/passwd", None),
        ("@ DNSKEY 257 3 13 aGVsbG8=", None),
        ("@ ALIAS site.example.net.", None),
        ("@ MX 10 mail.example.net", None),
        ("x A 192.0.2.256", None),
        ("$GENERATE 1-70000 h$ A 192.0.2.1", None),
        ('x TXT "a', None),
    ],
)
async def test_a_file_error_is_reported_with_its_line(
    example: Api, line: str, rule: str | None
) -> None:
    """Nothing from a rejected file is stored."""
    text = f"{FILE}\n; a comment\n{line}\n"
    status, error = await example.expect_error("PUT", f"{ZONES}/example.com/file", text.encode())
    assert (status, error["reason"], error.get("rule")) == (400, "bad_zone_file", rule)
    assert error["line"] == 10
    assert error["message"].startswith("line 10: ")
    assert example.dns.zones.version(wire("example.com.")).zone.serial == 7  # type: ignore[union-attr]


async def test_an_inactive_zone_can_only_be_replaced_or_deleted(example: Api) -> None:
    """A gateway that cannot apply a zone rejects edits, because its copy may be stale.

    Replacing or deleting the entire zone is still safe.
    """
    example.dns.zones.errors[wire("example.com.")] = "one of its stored parts is missing"
    writes = example.store.writes
    for path, body in (
        (f"{ZONES}/example.com", {"nameservers": ["ns1.example.com."]}),
        (f"{ZONES}/example.com/rrsets/x.example.com/A", {"ttl": 1, "rdata": ["192.0.2.1"]}),
    ):
        status, error = await example.expect_error("PUT", path, body)
        assert (status, error["reason"]) == (503, "state_unavailable")
        assert "one of its stored parts is missing" in error["message"]
        assert error["message"].endswith("import the whole zone again, or delete it")
    assert example.store.writes == writes
    await example.expect_success("PUT", f"{ZONES}/example.com/file", FILE.encode())
    assert example.store.writes == writes + 1
    assert not example.dns.zones.errors
    example.dns.zones.errors[wire("example.com.")] = "one of its stored parts is missing"
    await example.expect_success("DELETE", f"{ZONES}/example.com")
    assert (await example.call("GET", f"{ZONES}/example.com"))[0] == 404


async def test_expensive_work_runs_off_the_event_loop(
    example: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither a short file that generates many records nor a large batch blocks traffic."""
    offloaded: list[object] = []
    run = example.dns.executor.run

    async def recording_run(work: Any, *args: Any, **kwargs: Any) -> Any:
        offloaded.append(work)
        return await run(work, *args, **kwargs)

    monkeypatch.setattr(example.dns.executor, "run", recording_run)
    change = {"type": "A", "ttl": 60, "rdata": ["192.0.2.7"]}
    path = f"{ZONES}/example.com"
    many_changes = [{**change, "name": f"h{number}.deep.example.com."} for number in range(30)]
    for text, off_loop in (
        (FILE, False),
        (FILE + "$Generate 1-3 g$ A 192.0.2.$\n", True),
        (FILE + "".join(f"host{number} A 192.0.2.1\n" for number in range(300)), True),
    ):
        offloaded.clear()
        await example.expect_success("PUT", f"{path}/file", text.encode())
        assert bool(offloaded) is off_loop
    for body, off_loop in ((many_changes[:3], False), (many_changes, True)):
        offloaded.clear()
        await example.expect_success("PATCH", path, {"changes": body})
        assert bool(offloaded) is off_loop


async def test_a_file_must_match_the_zone_in_the_path(api: Api) -> None:
    """Out-of-zone names are refused."""
    status, error = await api.expect_error("PUT", f"{ZONES}/other.test/file", FILE.encode())
    assert (status, error["rule"]) == (400, "out_of_zone")
    for data, line in ((b"", 0), (b"\xff", 0), (b"@ SOA ns. root. 1 2 3 4 5\n", None)):
        status, error = await api.expect_error("PUT", f"{ZONES}/z/file", data)
        assert status == 400
        assert line is None or error["line"] == line
    status, _ = await api.expect_error("PUT", f"{ZONES}/z/file", {"text": FILE})
    assert status == 415


@pytest.mark.extended
async def test_a_large_zone_is_imported_and_changed(api: Api) -> None:
    """The listing of changes is bounded regardless of the number of records."""
    text = FILE + "".join(f"h{n} A 10.0.{n >> 8}.{n & 255}\n" for n in range(5_000))
    expected_error = await api.expect_success("PUT", f"{ZONES}/example.com/file", text.encode())
    assert (
        expected_error["records"],
        len(expected_error["direct"]),
        expected_error["complete"],
    ) == (5_005, 500, False)
    path = f"{ZONES}/example.com/rrsets/h17.example.com/A"
    expected_error = await api.expect_success("PUT", path, {"ttl": 1, "rdata": ["192.0.2.2"]})
    assert (
        expected_error["records"],
        len(expected_error["direct"]),
        expected_error["complete"],
    ) == (5_005, 1, True)
    _, exported, _ = await api.call("GET", f"{ZONES}/example.com/file")
    assert exported.count(b"\n") == 5_006
    page = await api.expect_success("GET", f"{ZONES}/example.com/rrsets?limit=1000")
    assert len(page["rrsets"]) == 1000


# ---- apps ----


async def test_the_app_wildcard_points_to_the_gateways(api: Api) -> None:
    """One call sets the app wildcard record of every base domain."""
    payload = {"addresses": ["192.0.2.10", "192.0.2.11", "2001:db8::10"]}
    (expected_error,) = (await api.expect_success("PUT", "/api/v3/dns/app-wildcards", payload))[
        "zones"
    ]
    assert (expected_error["zone"], expected_error["changed"]) == ("smart-app.test.", True)
    assert api.lookup("shop.smart-app.test. A") == (
        "NOERROR | AA | shop.smart-app.test. A 192.0.2.10 | shop.smart-app.test. A 192.0.2.11"
        " | +ns.smart-app.test. A 192.0.2.10 | +ns.smart-app.test. A 192.0.2.11"
        " | +ns.smart-app.test. AAAA 2001:db8::10"
    )
    (repeated,) = (await api.expect_success("PUT", "/api/v3/dns/app-wildcards", payload))["zones"]
    assert not repeated["changed"]
    # A certificate record below the names that verified domains point to.
    path = f"{ZONES}/smart-app.test/rrsets/token.acme.verify.smart-app.test/TXT"
    await api.expect_success("PUT", path, {"ttl": 30, "rdata": ["x"]})
    assert "192.0.2.10" in api.lookup("token.verify.smart-app.test. A")
    moved = {"addresses": ["192.0.2.20"]}
    (expected_error,) = (await api.expect_success("PUT", "/api/v3/dns/app-wildcards", moved))[
        "zones"
    ]
    assert "192.0.2.20" in api.lookup("x.smart-app.test. A")
    assert api.lookup("x.smart-app.test. AAAA").startswith("NOERROR | AA | ^smart-app.test. SOA")
    status, error = await api.expect_error(
        "PUT", "/api/v3/dns/app-wildcards", {"addresses": ["192.0.2.1", "gateway"]}
    )
    assert (status, error["pointer"]) == (400, "/addresses/1")


@pytest.mark.parametrize(
    ("method", "path", "body", "pointers"),
    [
        (
            *("PUT", f"{ZONES}/a.test"),
            {"nameservers": ["a..b.", "ns.", "x"], "contact": "a..b."},
            ["/nameservers/0", "/nameservers/2", "/contact"],
        ),
        (
            *("PUT", f"{ZONES}/example.com/rrsets/www.example.com/A"),
            {"ttl": 300, "rdata": ["x", "192.0.2.1", "192.0.2.256"]},
            ["/rdata/0", "/rdata/2"],
        ),
        (
            *("PATCH", f"{ZONES}/example.com"),
            {
                "changes": [
                    {"name": "a..b.", "type": "NONE", "rdata": None},
                    {"name": "www.example.com.", "type": "A", "rdata": ["x"]},
                    DELETION,
                    {"name": "x", "type": "AAAA", "ttl": 1, "rdata": ["::1", "x"]},
                    {"name": "x", "type": "NONE", "ttl": 1, "rdata": ["x"]},
                ]
            },
            [
                *("/changes/0/name", "/changes/0/type", "/changes/1/ttl", "/changes/1/rdata/0"),
                *("/changes/3/name", "/changes/3/rdata/1", "/changes/4/name", "/changes/4/type"),
            ],
        ),
        (
            *("PUT", "/api/v3/dns/app-wildcards"),
            {"addresses": ["x", "192.0.2.1", "::g"], "nameservers": ["ns", "ns."]},
            ["/addresses/0", "/addresses/2", "/nameservers/0"],
        ),
    ],
)
async def test_all_validation_errors_are_reported(
    example: Api, method: str, path: str, body: object, pointers: list[str]
) -> None:
    """The response lists every error with a pointer to its field."""
    status, error = await example.expect_error(method, path, body)
    assert (status, error["reason"]) == (400, "bad_body")
    assert [field_error["pointer"] for field_error in error["errors"]] == pointers
    assert error["pointer"] == pointers[0]
    assert error["message"] == f"{pointers[0]}: {error['errors'][0]['message']}"


async def test_a_partial_update_of_several_zones_is_reported(
    api: Api, gateway: FakeGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failure in one zone does not hide that another zone was changed."""
    bases = {"base_domains": ("a.test", "b.test")}
    gateway.settings = gateway.settings.model_copy(update=bases)

    async def write_once(record: Record, expect: int | None = None, **_: object) -> Stored:
        stored = await write(record, expect)
        api.store.unavailable = isinstance(record, ZoneHead)
        return stored

    write = api.store.write
    monkeypatch.setattr(api.store, "write", write_once)
    payload = {"addresses": ["192.0.2.10"]}
    status, error = await api.expect_error("PUT", "/api/v3/dns/app-wildcards", payload)
    assert (status, error["message"]) == (
        503,
        (
            "b.test: NATS is unavailable; the change was not stored: try again (already changed: "
            "a.test.)"
        ),
    )


async def test_the_app_wildcard_goes_into_the_zone_that_has_the_base_domain(api: Api) -> None:
    """A local parent zone gets the record and keeps its name servers."""
    await api.expect_success("PUT", f"{ZONES}/test", {"nameservers": ["ns1.elsewhere."]})
    payload = {"addresses": ["192.0.2.10"], "nameservers": ["ns.other."]}
    (expected_error,) = (await api.expect_success("PUT", "/api/v3/dns/app-wildcards", payload))[
        "zones"
    ]
    assert (expected_error["zone"], expected_error["records"]) == ("test.", 4)
    assert "192.0.2.10" in api.lookup("x.smart-app.test. A")
