"""Tests for the app and enrollment API: schemas, preconditions, names and the audit log."""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote

import pytest
from aiohttp import ClientSession

from smartgw.control.api.audit import Audit
from smartgw.control.api.authentication import Credentials, Operator
from smartgw.features.apps.access_config import write_access_config
from smartgw.features.apps.queries import get_rules
from smartgw.state.interface import BY_GATEWAY, Conflict, StateUnavailable
from smartgw.state.kinds import Record
from tests.support.api import issuer as issuing
from tests.support.api.fakes import FakeGateway
from tests.support.api.server import serving
from tests.support.api.stores import MemoryStore
from tests.support.processes.process_logs import read_json_log

KEY = "ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"
FULL_APP = {
    "label": "shop",
    "hostnames": ["WWW.Shop.example", "faß.example"],
    "state": "suspended",
    "origins": ["HTTPS://app.example:443", "http://localhost:3000"],
    "cors_passthrough": True,
    "limit": 60,
    "labels": {"tier": "gold"},
    "timeouts": {"response_headers": 300},
    "sticky": {"header": "X-Tenant"},
}


@dataclass(slots=True)
class ApiResponse:
    status: int
    body: Any
    headers: Any

    @property
    def error(self) -> Any:
        return self.body["error"]


@dataclass
class Caller:
    """Calls the API as a service."""

    session: ClientSession
    address: str
    store: MemoryStore
    log: Path
    token: str = field(default_factory=issuing.token)

    async def __call__(
        self, method: str, path: str, body: Any = None, data: bytes | None = None, **fields: str
    ) -> ApiResponse:
        sent = {"Authorization": f"Bearer {self.token}"}
        if body is not None or data is not None:
            sent["Content-Type"] = "application/json"
            data = json.dumps(body).encode() if data is None else data
        sent |= {name.replace("_", "-"): value for name, value in fields.items()}
        url = f"{self.address}{path}"
        async with self.session.request(method, url, data=data, headers=sent) as response:
            text = await response.read()
            return ApiResponse(
                response.status, json.loads(text) if text else None, response.headers
            )

    def audit(self) -> list[Any]:
        return read_json_log(self.log)


@pytest.fixture
async def call(tmp_path: Path) -> AsyncIterator[Caller]:
    gateway, store = FakeGateway(), MemoryStore()
    gateway.store = store
    credentials = Credentials(issuing.auth(), Operator())
    audit = Audit(str(tmp_path / "audit.jsonl"), "g1", "east")
    credentials.start()
    application = gateway.make_api(credentials, audit).public(control=True)
    async with serving(application) as address, ClientSession() as session:
        yield Caller(session, f"http://{address}", store, tmp_path / "audit.jsonl")
    audit.close()
    await credentials.stop()


# ---- apps ----


async def test_an_app_is_registered_read_replaced_and_deleted(call: Caller) -> None:
    """An app's state, CORS settings and limits are returned in canonical form."""
    created = await call("PUT", "/api/v3/apps/shop", FULL_APP)
    assert created.status == 201
    assert created.body.pop("updated_at").startswith("20")
    assert created.body.pop("created_at").startswith("20")
    assert created.body.pop("access")["level"] == "public"
    assert created.body.pop("status")["reason"] == "app_suspended"
    etag = created.body.pop("etag")
    assert created.headers["ETag"] == f'"{etag}"'
    assert created.body == {
        "app_id": "shop",
        "label": "shop",
        "hostnames": ["www.shop.example", "xn--fa-hia.example"],
        "state": "suspended",
        "origins": ["http://localhost:3000", "https://app.example"],
        "cors_passthrough": True,
        "limit": 60,
        "labels": {"tier": "gold"},
        "timeouts": {"response_headers": 300, "idle": None},
        "sticky": {"header": "x-tenant"},
        "plain_http": False,
        "tenant": None,
        "owner": None,
        "owner_epoch": 0,
        "moving_to": None,
        "unpinning": False,
        "listener": None,
        "acme": True,
        "avoid_bad_hosts": True,
        "sleep_after": None,
        "last_visited_at": None,
        "expires_at": None,
        "expire_after": None,
        "policy": None,
        **write_access_config(None),
        "internal": False,
        "served": ["shop.smart-app.test", "www.shop.example", "xn--fa-hia.example"],
    }
    read = await call("GET", "/api/v3/apps/shop")
    assert (read.status, read.body["etag"], read.headers["Age"]) == (200, etag, "0")
    replaced = await call("PUT", "/api/v3/apps/shop", {})
    assert (replaced.status, replaced.body["state"], replaced.body["hostnames"]) == (
        200,
        "suspended",
        [],
    )
    assert (await call("DELETE", "/api/v3/apps/shop")).status == 204
    assert (await call("GET", "/api/v3/apps/shop")).error["reason"] == "unknown_app"
    assert (await call("DELETE", "/api/v3/apps/shop")).status == 404


async def test_a_put_that_changes_nothing_writes_nothing(call: Caller) -> None:
    """PUT is idempotent. A repeated request gets the same response and stores nothing."""
    first = await call("PUT", "/api/v3/apps/shop", FULL_APP)
    repeated = await call("PUT", "/api/v3/apps/shop", FULL_APP)
    assert (repeated.status, repeated.body) == (200, first.body)
    assert call.store.writes == 1
    assert len(call.audit()) == 1


@pytest.mark.parametrize(
    "app_id", ["a b", "a/b", "..", ".", "%", "ü", "a?b#c", "x" * 256, "\N{SNOWMAN}", "+", "A~b"]
)
async def test_every_valid_app_id_is_addressable(call: Caller, app_id: str) -> None:
    """Ids: app ids are UTF-8 without control characters, compared exactly as given."""
    # Send the path as http.client and curl --path-as-is do. yarl would remove the dots.
    path = "/api/v3/apps/" + "".join(f"%{byte:02X}" for byte in app_id.encode())
    host, port = call.address.removeprefix("http://").split(":")
    for method, status in (("PUT", 201), ("GET", 200)):
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(
            f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"
            f"Authorization: Bearer {call.token}\r\nContent-Type: application/json\r\n"
            "Content-Length: 2\r\n\r\n{}".encode()
        )
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
        writer.close()
        assert head.startswith(f"HTTP/1.1 {status} ".encode()), head
        assert json.loads(body)["app_id"] == app_id


@pytest.mark.parametrize("path", ["%00", "%FF", "a%0Ab", "x" * 257, "%C3"])
async def test_invalid_app_ids_are_rejected(call: Caller, path: str) -> None:
    """Ids: an invalid app ID gets 400 before any lookup."""
    for method in ("GET", "DELETE"):
        response = await call(method, f"/api/v3/apps/{quote(path, safe='%')}")
        assert (response.status, response.error["parameter"]) == (400, "app_id")


@pytest.mark.parametrize(
    ("path", "parameter"),
    [
        *(("/apps/%zz", "app_id"), ("/apps/a%", "app_id"), ("/apps/a%2", "app_id")),
        *(("/apps/%C3%2", "app_id"), ("/enrollments/%/h", "cluster")),
        *(("/apps?state=%zz", "state"), ("/apps?state=active%", "state"), ("/apps?%zz=1", "%zz")),
        *(("/apps?cursor=%FF", "cursor"), ("/status?%FF", "%FF")),
        *(("/discovery/owner?app=%FF", "app"), ("/discovery/owner?app=%zz", "app")),
    ],
)
async def test_malformed_percent_encoding_is_rejected(
    call: Caller, path: str, parameter: str
) -> None:
    """A stray % or invalid UTF-8 gets 400 instead of aliasing another value."""
    host, port = call.address.removeprefix("http://").split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(
        f"GET /api/v3{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"
        f"Authorization: Bearer {call.token}\r\n\r\n".encode()
    )
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    assert head.startswith(b"HTTP/1.1 400 "), head
    error = json.loads(body)["error"]
    assert (error["reason"], error.get("parameter")) == ("bad_parameter", parameter)


@pytest.mark.parametrize(
    ("body", "pointer", "expected_message"),
    [
        ({"state": "gone"}, "/state", "'active', 'suspended' or 'retired'"),
        ({"limit": 0}, "/limit", "greater than or equal to 1"),
        ({"limit": "60"}, "/limit", "valid integer"),
        ({"limit": 1.5}, "/limit", "valid integer"),
        ({"limit": True}, "/limit", "valid integer"),
        (
            {"timeouts": {"response_headers": 0}},
            "/timeouts/response_headers",
            "greater than or equal to 1",
        ),
        ({"timeouts": {"idle": 3601}}, "/timeouts/idle", "less than or equal to 3600"),
        ({"sticky": "cookies"}, "/sticky", 'must be "cookie", '),
        ({"sticky": {"cookie": "a b"}}, "/sticky", "must be a valid HTTP token"),
        ({"cors_passthrough": "yes"}, "/cors_passthrough", "valid boolean"),
        ({"origins": "https://a.example"}, "/origins", "valid array"),
        ({"origins": ["https://a.example", "a.example"]}, "/origins/1", "scheme://host"),
        ({"origins": ["https://a.example/x"]}, "/origins/0", "without a path"),
        ({"origins": ["*"]}, "/origins/0", "scheme://host"),
        ({"hostnames": ["a.example", "a*.b.example"]}, "/hostnames/1", "entire first label"),
        ({"hostnames": ["shop"]}, "/hostnames/0", "two labels"),
        ({"hostnames": [f"{n:03}{'x' * 59}.example" for n in range(850)]}, "", "shorten"),
        ({"hostnames": ["10.0.0.1"]}, "/hostnames/0", "ends in a number"),
        ({"label": "a.b"}, "/label", "hyphen"),
        ({"labels": {"a b/~": "x"}}, "/labels/a b~1~0", "letters, digits"),
        ({"labels": {"a": 1}}, "/labels/a", "valid string"),
        ({"color": "red"}, "/color", "extra inputs"),
        ({"v": 1}, "/v", "extra inputs"),
    ],
)
async def test_a_validation_error_points_to_the_field(
    call: Caller, body: Any, pointer: str, expected_message: str
) -> None:
    """Errors share one format, with a pointer to the invalid field."""
    response = await call("PUT", "/api/v3/apps/shop", body)
    assert (response.status, response.error["reason"]) == (400, "bad_body")
    assert response.error["pointer"] == pointer
    assert expected_message in response.error["message"]
    assert call.store.writes == 0


async def test_all_validation_errors_are_reported_together(call: Caller) -> None:
    """The response lists every invalid field."""
    response = await call("PUT", "/api/v3/apps/shop", {"state": 1, "limit": -1, "x": 1})
    pointers = [error["pointer"] for error in response.error["errors"]]
    assert pointers == ["/state", "/limit", "/x"]
    body = {
        "label": "a.b",
        "hostnames": ["www.a.example", "shop", "a.*.example"],
        "state": "gone",
        "origins": ["*", "https://a.example"],
        "labels": {"a b/~": "x", "[key]": "x", "c": "\u0007", "d": "x"},
    }
    response = await call("PUT", "/api/v3/apps/shop", body)
    messages = {error["pointer"]: error["message"] for error in response.error["errors"]}
    assert list(messages) == [
        *("/label", "/hostnames/1", "/hostnames/2", "/state", "/origins/0"),
        *("/labels/a b~1~0", "/labels/[key]", "/labels/c"),
    ]
    assert "entire first label" in messages["/hostnames/2"]
    assert response.error["pointer"] == "/label"
    assert response.error["message"] == f"/label: {messages['/label']}"
    invalid_body = {"key": "x", "apps": ["a\u0007", "b", ""], "expires": "soon", "y": 1}
    response = await call("PUT", "/api/v3/enrollments/east/shop-1", invalid_body)
    assert [error["pointer"] for error in response.error["errors"]] == [
        *("/key", "/apps/0", "/apps/2", "/expires", "/y")
    ]
    many_errors = {"hostnames": ["x"] * 50}
    assert len((await call("PUT", "/api/v3/apps/shop", many_errors)).error["errors"]) == 20
    assert call.store.writes == 0


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"{",
        b"[]",
        b'{"limit": 1, "limit": 2}',
        b'{"limit": NaN}',
        b"\xff",
        b'{"a": "\\ud800"}',
    ],
)
async def test_only_strict_json_is_accepted(call: Caller, data: bytes) -> None:
    """JSON that two parsers could interpret differently is rejected."""
    response = await call("PUT", "/api/v3/apps/shop", data=data)
    assert (response.status, response.error["reason"]) == (400, "bad_body")


async def test_body_size_and_content_type_are_enforced(call: Caller) -> None:
    """An oversized body gets 413, and a non-JSON body gets 415."""
    large = b'{"labels": {"a": "%s"}}' % (b"x" * 66_000)
    assert (await call("PUT", "/api/v3/apps/shop", data=large)).status == 413
    for kind in ("text/plain", "application/merge-patch+json", "application/json; charset=latin1"):
        response = await call("PUT", "/api/v3/apps/shop", data=b"{}", Content_Type=kind)
        assert (response.status, response.error["reason"]) == (415, "bad_content_type")
    response = await call("PUT", "/api/v3/apps/shop", data=b"{}", Content_Encoding="gzip")
    assert response.status in (400, 415)


async def test_a_name_belongs_to_one_app(call: Caller) -> None:
    """Claiming another app's label or hostname gets 409, which names that app."""
    await call("PUT", "/api/v3/apps/one", {"label": "shop", "hostnames": ["www.shop.example"]})
    response = await call("PUT", "/api/v3/apps/shop", {})
    assert (response.status, response.error["reason"]) == (409, "name_taken")
    assert (response.error["holder"], response.error["name"]) == ("one", "shop")
    assert response.error["pointer"] == "/label"
    body = {"label": "two", "hostnames": ["a.example", "WWW.shop.example"]}
    response = await call("PUT", "/api/v3/apps/two", body)
    assert (response.error["pointer"], response.error["holder"]) == ("/hostnames/1", "one")
    response = await call("PUT", "/api/v3/apps/verify", {})
    assert (response.status, "holder" in response.error) == (409, False)
    await call("DELETE", "/api/v3/apps/one")
    assert (await call("PUT", "/api/v3/apps/shop", {})).status == 201


# ---- conditions ----


async def test_if_match_prevents_lost_updates(call: Caller) -> None:
    """A write with a stale ETag gets 412 and changes nothing."""
    first = (await call("PUT", "/api/v3/apps/shop", {"limit": 1})).headers["ETag"]
    second = (await call("PUT", "/api/v3/apps/shop", {"limit": 2}, If_Match=first)).headers["ETag"]
    assert first != second
    for tag in (first, f"W/{second}", '"x"', f'"x", {first}'):
        for method, body in (("PUT", {"limit": 3}), ("DELETE", None)):
            response = await call(method, "/api/v3/apps/shop", body, If_Match=tag)
            assert (response.status, response.error["reason"]) == (412, "precondition_failed")
    assert (await call("GET", "/api/v3/apps/shop")).body["limit"] == 2
    assert (await call("PUT", "/api/v3/apps/none", {}, If_Match="*")).status == 412
    assert (await call("DELETE", "/api/v3/apps/shop", If_Match=f'"x", {second}')).status == 204


async def test_if_none_match_creates_but_never_replaces(call: Caller) -> None:
    """If-None-Match: * registers and never replaces."""
    assert (await call("PUT", "/api/v3/apps/shop", {}, If_None_Match="*")).status == 201
    assert (await call("PUT", "/api/v3/apps/shop", {}, If_None_Match="*")).status == 412


async def test_a_conditional_read_returns_304(call: Caller) -> None:
    """If-None-Match on a read: 304 with the ETag, unless a status may have changed."""
    await call("PUT", "/api/v3/apps/shop", {})
    assert (await call("GET", "/api/v3/apps/shop", If_None_Match="*")).status == 200
    path = "/api/v3/apps/shop/rules"
    tag = (await call("PUT", path, {"routes": [{"name": "all"}]})).headers["ETag"]
    for condition in (tag, f"W/{tag}", f'"x", {tag}', "*"):
        response = await call("GET", path, If_None_Match=condition)
        assert (response.status, response.body, response.headers["ETag"]) == (304, None, tag)
    assert (await call("GET", path, If_None_Match='"x"')).status == 200


async def test_the_etag_field_is_a_valid_precondition(call: Caller) -> None:
    path = "/api/v3/apps/shop"
    etag = (await call("PUT", path, {})).body["etag"]
    assert (await call("PUT", path, {"limit": 1}, If_Match=etag)).status == 200
    assert (await call("PUT", path, {"limit": 2}, If_Match=etag)).status == 412


@pytest.mark.parametrize("condition", ["5", '"5', "W/5", '"a" "b"', 'w/"5"', '"\\u00e4"x'])
async def test_a_malformed_precondition_is_rejected(call: Caller, condition: str) -> None:
    """A malformed precondition gets 400 instead of being ignored."""
    await call("PUT", "/api/v3/apps/shop", {})
    response = await call("PUT", "/api/v3/apps/shop", {"limit": 1}, If_Match=condition)
    assert (response.status, response.error["parameter"]) == (400, "If-Match")


async def test_concurrent_writes_are_atomic(call: Caller) -> None:
    """Each of many concurrent changes is applied in full, or refused with 409 or 412."""
    tag = (await call("PUT", "/api/v3/apps/shop", {})).headers["ETag"]
    responses = await asyncio.gather(
        *(call("PUT", "/api/v3/apps/shop", {"limit": n}, If_Match=tag) for n in range(1, 40))
    )
    assert sorted(response.status for response in responses) == [200] + [412] * 38
    responses = await asyncio.gather(
        *(call("PUT", "/api/v3/apps/shop", {"limit": n}) for n in range(100, 140))
    )
    succeeded = [response for response in responses if response.status == 200]
    assert succeeded
    assert {response.status for response in responses} <= {200, 409}
    assert len({response.body["etag"] for response in succeeded}) == len(succeeded)
    last = max(call.audit(), key=lambda line: int(line["after"]["etag"].partition("-")[0]))
    stored = (await call("GET", "/api/v3/apps/shop")).body
    del stored["status"], stored["created_at"], stored["last_visited_at"]
    assert stored == last["after"]


# ---- the store is unavailable ----


async def test_reads_work_and_writes_fail_while_nats_is_down(call: Caller) -> None:
    """Writes get 503 with an explanation, and reads report their staleness."""
    await call("PUT", "/api/v3/apps/shop", {})
    call.store.unavailable = True
    call.store.age = 42.7
    for method, body in (("PUT", {"limit": 1}), ("DELETE", None)):
        response = await call(method, "/api/v3/apps/shop", body)
        assert (response.status, response.error["reason"]) == (503, "state_unavailable")
        assert response.headers["Retry-After"] == "1"
        expected = "NATS is unavailable; the change was not stored: try again"
        assert response.error["message"] == expected
    read = await call("GET", "/api/v3/apps/shop")
    assert (read.status, read.headers["Age"]) == (200, "42")
    page = await call("GET", "/api/v3/apps")
    assert (page.status, page.body["age_seconds"]) == (200, 42.7)
    call.store.age = None
    for path in ("/api/v3/apps", "/api/v3/apps/shop", "/api/v3/apps/none"):
        assert (await call("GET", path)).error["reason"] == "state_unavailable"
        assert (await call("GET", path)).error["message"].endswith("; try again")
    for method, body in (("PUT", {"limit": 1}), ("DELETE", None)):
        rejected = await call(method, "/api/v3/apps/shop", body)
        assert rejected.error["message"].endswith("; the change was not stored: try again")


async def test_a_write_whose_acknowledgment_was_lost(call: Caller) -> None:
    """The error says that the change may have been stored and is safe to retry."""

    async def write_without_ack(record: Record, expect: int | None = None, **_: object) -> Any:
        raise StateUnavailable("the answer was lost", sent=True)

    call.store.write = write_without_ack  # type: ignore[method-assign]
    response = await call("PUT", "/api/v3/apps/shop", {})
    expected = (
        "the answer was lost; the change may have been stored anyway: check, or send it again"
    )
    assert (response.status, response.error["message"]) == (503, expected)


async def test_a_persistent_conflict_is_reported(call: Caller) -> None:
    """A write that keeps conflicting fails and stores nothing."""

    async def write_with_conflict(record: Record, expect: int | None = None, **_: object) -> Any:
        raise Conflict(7)

    call.store.write = write_with_conflict  # type: ignore[method-assign]
    response = await call("PUT", "/api/v3/apps/shop", {})
    assert (response.status, response.error["reason"]) == (409, "conflict")


# ---- lists ----


async def test_lists_are_paginated(call: Caller) -> None:
    """Lists are paginated by ID and can be filtered by state."""
    for number in range(25):
        state = "retired" if number % 5 == 0 else "active"
        await call("PUT", f"/api/v3/apps/app-{number:02d}", {"state": state})
    for query, expected in (("", 25), ("&state=retired", 5), ("&state=suspended", 0)):
        app_ids: list[str] = []
        cursor: str | None = ""
        while cursor is not None:
            page = (await call("GET", f"/api/v3/apps?limit=4{query}&cursor={cursor}")).body
            assert len(page["apps"]) <= 4
            app_ids += [app["app_id"] for app in page["apps"]]
            cursor = page["next_cursor"]
        assert app_ids == sorted(app_ids)
        assert len(app_ids) == expected


@pytest.mark.parametrize(
    ("query", "parameter"),
    [
        *(("limit=0", "limit"), ("limit=1001", "limit"), ("limit=%2B1", "limit")),
        *(("limit=1_0", "limit"), ("limit=1&limit=2", "limit"), ("state=gone", "state")),
        *(("offset=1", "offset"), ("cursor=" + "x" * 2001, "cursor")),
    ],
)
async def test_parameters_are_strict(call: Caller, query: str, parameter: str) -> None:
    """An unknown or malformed parameter gets a 400 that names it."""
    response = await call("GET", f"/api/v3/apps?{query}")
    assert (response.status, response.error["reason"]) == (400, "bad_parameter")
    assert response.error["parameter"] == parameter


# ---- enrollments ----


async def test_an_enrollment_is_created_read_listed_and_deleted(call: Caller) -> None:
    """The API controls which hosts may serve which apps."""
    path = "/api/v3/enrollments/east/shop-1"
    body = {"key": KEY, "apps": ["shop", "shop-*"], "expires": "2027-01-31T13:00:00+01:00"}
    created = await call("PUT", path, body)
    assert created.status == 201
    assert created.body["expires"] == "2027-01-31T12:00:00.000Z"
    assert created.body["key_id"]
    assert (await call("PUT", path, body)).status == 200
    assert call.store.writes == 1
    await call("PUT", "/api/v3/enrollments/west/shop-1", {"key": KEY, "apps": []})
    listed = (await call("GET", "/api/v3/enrollments?cluster=east")).body["enrollments"]
    assert listed == [created.body]
    assert len((await call("GET", "/api/v3/enrollments")).body["enrollments"]) == 2
    assert (await call("DELETE", path, If_Match=created.headers["ETag"])).status == 204
    assert (await call("GET", path)).error["reason"] == "unknown_enrollment"


@pytest.mark.parametrize(
    ("body", "pointer"),
    [
        ({"apps": []}, "/key"),
        ({"key": KEY}, "/apps"),
        ({"key": "ed25519:" + "A" * 43, "apps": []}, "/key"),
        ({"key": "00" * 32, "apps": []}, "/key"),
        ({"key": KEY, "apps": ["a\u0007"]}, "/apps/0"),
        ({"key": KEY, "apps": [f"{n}*a*" for n in range(17)]}, "/apps"),
        ({"key": KEY, "apps": [], "expires": "2027-01-31T12:00:00"}, "/expires"),
        ({"key": KEY, "apps": [], "expires": "soon"}, "/expires"),
        ({"key": KEY, "apps": [], "expires": 1}, "/expires"),
    ],
)
async def test_invalid_enrollments_are_rejected(call: Caller, body: Any, pointer: str) -> None:
    """Small-order keys and other errors are rejected with a pointer to the field."""
    response = await call("PUT", "/api/v3/enrollments/east/shop-1", body)
    assert (response.status, response.error["pointer"]) == (400, pointer)


@pytest.mark.parametrize("path", ["a.b/h", "a/h*", "a/h%3E", "a/-h", "x%20y/h"])
async def test_ids_are_checked_before_use(call: Caller, path: str) -> None:
    """Ids: IDs are used in NATS subjects, where `*`, `>` and `.` have special meanings."""
    response = await call("PUT", f"/api/v3/enrollments/{path}", {"key": KEY, "apps": []})
    assert (response.status, response.error["reason"]) == (400, "bad_parameter")


# ---- the audit log ----


async def test_each_change_writes_one_audit_line(call: Caller) -> None:
    """An entry has the caller, the action, and the record before and after."""
    await call("PUT", "/api/v3/apps/shop", {"limit": 1}, X_Request_Id="r1")
    await call("PUT", "/api/v3/apps/shop", {"limit": 2})
    await call("PUT", "/api/v3/apps/shop", {"limit": 2})
    await call("PUT", "/api/v3/apps/shop", {"limit": 0})
    await call("DELETE", "/api/v3/apps/shop")
    lines = call.audit()
    assert [line["action"] for line in lines] == ["app.create", "app.replace", "app.delete"]
    first = lines[0]
    assert (first["issuer"], first["subject"]) == (issuing.NAME, "tests")
    assert (first["gateway"], first["cluster"]) == ("g1", "east")
    assert (first["app_id"], first["request_id"]) == ("shop", "r1")
    assert [line["before"] and line["before"]["limit"] for line in lines] == [None, 1, 2]
    assert [line["after"] and line["after"]["limit"] for line in lines] == [1, 2, None]
    assert call.token not in call.log.read_text()


async def test_an_unwritable_audit_log_does_not_block_changes(tmp_path: Path) -> None:
    """The lost entry is counted, and the change still applies."""
    audit = Audit(str(tmp_path / "none" / "audit"), "g1", "east")
    await audit.record(
        Mock(service=Operator.caller, request_id="r", intent=BY_GATEWAY),
        "app.create",
        {"app_id": "a"},
        None,
        {},
    )
    audit.close()
    assert (audit.written, audit.lost) == (0, 1)


async def test_a_line_of_the_audit_log_is_bounded(tmp_path: Path) -> None:
    """An oversized record is logged without its content."""
    audit = Audit(str(tmp_path / "audit"), "g1", "east")
    await audit.record(
        Mock(service=Operator.caller, request_id="r", intent=BY_GATEWAY),
        "app.create",
        {"app_id": "a"},
        None,
        "x" * 70_000,
    )
    audit.close()
    line = json.loads((tmp_path / "audit").read_text())
    assert (line["after"], line["truncated"]) == (None, True)


# ---- rules ----

RULES = {
    "routes": [
        {"name": "down", "priority": 5, "match": [{"prefix": "/a"}]},
        {"name": "api", "match": [{"path": "/a/{id}"}], "to": {"hosts": 9, "pay": 1}},
        {"name": "all", "plugins": [{"headers": {"request": {"set": {"X-Key": "secret"}}}}]},
    ],
    "upstreams": {"pay": {"app": "checkout"}},
}


async def test_rules_are_replaced_as_a_whole(call: Caller) -> None:
    """A document is returned as written, and shadowed routes are reported."""
    path = "/api/v3/apps/shop/rules"
    assert (await call("PUT", path, RULES)).error["reason"] == "unknown_app"
    await call("PUT", "/api/v3/apps/shop", {"tenant": "t1"})
    await call("PUT", "/api/v3/apps/checkout", {"tenant": "t2"})
    rejected = await call("PUT", path, RULES)
    assert (rejected.status, rejected.error["pointer"]) == (400, "/upstreams/pay/app")
    await call("PUT", "/api/v3/apps/checkout?force=true", {"tenant": "t1"})
    written = await call("PUT", path, RULES)
    assert written.status == 201
    assert [(warning["route"], warning["hidden_by"]) for warning in written.body["advice"]] == [
        ("api", "down")
    ]
    read = await call("GET", path)
    assert read.body == RULES
    unchanged = await call("PUT", path, RULES, If_Match=read.headers["ETag"])
    assert (unchanged.status, unchanged.headers["ETag"]) == (200, read.headers["ETag"])
    assert (await call("PUT", path, {}, If_Match='"1-0"')).status == 412
    assert "secret" not in call.log.read_text()
    assert (await call("DELETE", path)).status == 204
    assert (await call("GET", path)).status == 404


async def test_likely_mistakes_produce_warnings(call: Caller) -> None:
    """Likely mistakes in rules, such as another router's syntax, produce warnings."""
    await call("PUT", "/api/v3/apps/shop", {})
    plugins = [{"python": {"file": "guard.py"}}]
    rules = {"routes": [{"name": "item", "match": [{"path": "/a/:id"}]}], "plugins": plugins}
    written = await call("PUT", "/api/v3/apps/shop/rules", rules)
    assert [warning["route"] for warning in written.body["advice"]] == ["item", None, None]
    assert "404" in written.body["advice"][1]["message"]
    written = await call("PUT", "/api/v3/plugins", {"plugins": plugins})
    assert "guard.py" in written.body["advice"][0]["message"]


async def test_all_errors_in_rules_are_reported(call: Caller) -> None:
    """Every error in the rules is reported with a JSON pointer."""
    routes = [{"name": "A b", "match": [{"path": "/a*"}]}, {"plugins": [{"cors": {}}]}]
    await call("PUT", "/api/v3/apps/shop", {})
    rejected = await call("PUT", "/api/v3/apps/shop/rules", {"routes": routes})
    assert [error["pointer"] for error in rejected.error["errors"]] == [
        *("/routes/0/name", "/routes/0/match/0/path", "/routes/1", "/routes/1/plugins/0"),
    ]
    rejected = await call("PUT", "/api/v3/apps/shop/rules", data=b'{"routes": [], "routes": []}')
    assert rejected.error["reason"] == "bad_body"


async def test_rules_may_be_toml(call: Caller) -> None:
    """TOML and JSON are equivalent, except that TOML has no null."""
    await call("PUT", "/api/v3/apps/shop", {})
    toml = b'[[routes]]\nname = "a"\nmatch = [{ headers = { x = false } }]\n'
    path, kind = "/api/v3/apps/shop/rules", {"Content_Type": "application/toml"}
    assert (await call("PUT", path, data=toml, **kind)).status == 201
    read = await call("GET", path)
    assert read.body == {"routes": [{"name": "a", "match": [{"headers": {"x": False}}]}]}
    assert (await call("PUT", path, data=b"[[", **kind)).error["reason"] == "bad_body"


@pytest.mark.parametrize(
    "value",
    ["nan", "inf", "[" * 5_000, "[" + "{a=1}," * 43_000 + "]", "{" + "a." * 90_000 + "a=1}"],
    ids=["nan", "inf", "nested", "large", "dotted"],
)
async def test_toml_that_no_gateway_could_read_is_refused(call: Caller, value: str) -> None:
    """TOML is rejected if it has non-JSON values, is too large or is slow to parse."""
    await call("PUT", "/api/v3/apps/shop", {})
    text = f"plugins = [{{python = {{file = 'a.py', settings = {{a = {value}}}}}}}]".encode()
    kind = {"Content_Type": "application/toml"}
    rejected = await call("PUT", "/api/v3/apps/shop/rules", data=text, **kind)
    assert (rejected.status, rejected.body["error"]["reason"]) == (400, "bad_body")


async def test_large_rules_are_stored_in_parts(call: Caller) -> None:
    """256 KiB of rules apply atomically, and the previous parts are deleted."""
    await call("PUT", "/api/v3/apps/shop", {})
    memory_store = call.store
    for size in (3_000, 4_000, 1):
        names = [f"r{number}" for number in range(size // 10 or 1)]
        routes = [{"name": n, "match": [{"path": f"/{n}/{'x' * 150}"}]} for n in names]
        assert (await call("PUT", "/api/v3/apps/shop/rules", {"routes": routes})).status < 300
        assert (await call("GET", "/api/v3/apps/shop/rules")).body == {"routes": routes}
        parts = [
            key for key in dict(memory_store.state.records.items()) if key.startswith("ruleparts")
        ]
        assert len(parts) == {3_000: 1, 4_000: 1, 1: 0}[size]
    await call("DELETE", "/api/v3/apps/shop")
    assert get_rules(memory_store.state, "shop") is None


async def test_a_refused_deletion_deletes_nothing(call: Caller) -> None:
    """An app that is not deleted keeps its rules, which may protect it."""
    await call("PUT", "/api/v3/apps/shop", {})
    await call("PUT", "/api/v3/apps/shop/rules", {"literal_paths": True})
    assert (await call("DELETE", "/api/v3/apps/shop", If_Match='"x"')).status == 412
    assert (await call("GET", "/api/v3/apps/shop/rules")).body == {"literal_paths": True}


async def test_the_platform_has_plugins_for_all_apps(call: Caller) -> None:
    """Platform plugins are one list, separate from each app's rules."""
    plugins = {"plugins": [{"headers": {"response": {"set": {"X-Frame-Options": "DENY"}}}}]}
    assert (await call("PUT", "/api/v3/plugins", {"routes": []})).status == 400
    assert (await call("PUT", "/api/v3/plugins", plugins)).status == 201
    assert (await call("GET", "/api/v3/plugins")).body == plugins
