"""Tests for the internal API's paths, schemas and errors, using a fake gateway."""

import asyncio
import json
import re
import socket
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from aiohttp import ClientSession

from smartgw.base.encryption import Encryptor
from smartgw.control.api import health as observed
from smartgw.control.api import parsing
from smartgw.control.api.server import ApiListeners
from smartgw.control.health.queries import GatewayQuery
from smartgw.features.hosts.api import drain, hosts
from smartgw.settings.sections.timeouts import TimeoutsConfig
from smartgw.telemetry.readiness import Phase
from smartgw_hosts.protocol.identity import Identity
from tests.support.api.fakes import (
    FakeGateway,
    FakeHost,
    FakeKnownHosts,
    FakeReadiness,
    make_fake_api,
)
from tests.support.api.server import serving
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.state.state_stores import until

RFC3339 = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z")


class Api:
    """The API on a real port: `get` returns status, headers and the JSON (or text) body."""

    def __init__(
        self, session: ClientSession, address: str, gateway: FakeGateway, token: str
    ) -> None:
        self.session = session
        self.address = address
        self.gateway = gateway
        self.token = token

    async def call(
        self,
        path: str,
        *,
        method: str = "GET",
        headers: Mapping[str, str] | None = None,
        body: str | None = None,
    ) -> tuple[int, Mapping[str, str], Any]:
        address = self.address + path
        fields = {"Authorization": f"Bearer {self.token}", **(headers or {})}
        async with self.session.request(method, address, headers=fields, data=body) as response:
            text = await response.text()
            is_json = response.content_type == "application/json"
            return response.status, response.headers, json.loads(text) if is_json else text

    async def drain(self, body: str = "{}", **headers: str) -> tuple[int, Mapping[str, str], Any]:
        """POST to drain, as JSON."""
        fields = {"Content-Type": "application/json", **headers}
        return await self.call("/api/v3/drain", method="POST", headers=fields, body=body)


@pytest.fixture
async def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Api]:
    frozen_clock = SimpleNamespace(monotonic=lambda: 100.0, time=lambda: 1_700_000_000.0)
    monkeypatch.setattr(observed, "time", frozen_clock)
    monkeypatch.setattr(hosts, "time", frozen_clock)
    gateway = FakeGateway()
    control_api, credentials = make_fake_api(gateway)
    credentials.operator.write([tmp_path], "127.0.0.1:9080")
    token = json.loads((tmp_path / "operator.json").read_text())["token"]
    async with serving(control_api.internal("gw.internal")) as address, ClientSession() as session:
        yield Api(session, f"http://{address}", gateway, token)


async def test_healthz_says_alive(api: Api) -> None:
    """`/healthz` reports liveness regardless of readiness."""
    api.gateway.current_readiness = FakeReadiness(False, ("bus",))
    status, headers, body = await api.call("/healthz")
    assert (status, body) == (200, {"status": "alive"})
    assert headers["Cache-Control"] == "no-store"


async def test_readyz_says_what_is_missing_and_what_is_degraded(api: Api) -> None:
    """`/readyz` lists missing and degraded components."""
    api.gateway.current_readiness = FakeReadiness(True, (), ("bus: away for 3 s",))
    assert (await api.call("/readyz"))[::2] == (
        200,
        {"ready": True, "missing": [], "degraded": ["bus: away for 3 s"], "state": None},
    )
    api.gateway.current_readiness = FakeReadiness(False, ("table",), ())
    assert (await api.call("/readyz"))[::2] == (
        503,
        {"ready": False, "missing": ["table"], "degraded": [], "state": None},
    )


async def test_metrics_are_prometheus_text(api: Api) -> None:
    """The output has the gateway's metrics, its readiness and its hosts by state."""
    api.gateway.all_hosts = [FakeHost("h1"), FakeHost("h2", state="unhealthy")]
    status, headers, text = await api.call("/metrics")
    assert status == 200
    assert headers["Content-Type"].startswith("text/plain; version=0.0.4")
    lines = text.splitlines()
    assert "smartgw_requests_total 3.0" in lines
    assert "smartgw_ready 1.0" in lines
    assert 'smartgw_hosts{state="healthy"} 1.0' in lines
    assert 'smartgw_hosts{state="provisional"} 0.0' in lines


async def test_a_host_is_shown_in_full(api: Api) -> None:
    """Each state has a reason and a start time, and each rejected app has a reason."""
    api.gateway.all_hosts = [
        FakeHost(
            "h1",
            state="unhealthy",
            reason="verification: timeout",
            detail="no answer within 2 s",
            refused_apps=(("bank", "not enrolled for this app"),),
            pending_address="http://127.0.0.1:9001",
        )
    ]
    _, _, body = await api.call("/api/v3/hosts/h1")
    assert body == {
        "condition": "unhealthy",
        "cluster": "east",
        "gateway": "east/g1",
        "tunnel": False,
        "host_id": "h1",
        "state": "unhealthy",
        "reason": "verification: timeout",
        "detail": "no answer within 2 s",
        "since": "2023-11-14T22:13:10.000Z",
        "since_seconds": 10.0,
        "verified_at": "2023-11-14T22:13:15.000Z",
        "address": "http://127.0.0.1:9000",
        "pending_address": "http://127.0.0.1:9001",
        "pending_reason": "",
        "apps": ["shop"],
        "refused_apps": [{"app_id": "bank", "reason": "not enrolled for this app"}],
        "open_port": [],
        "key": "ed25519:" + "A" * 43,
        "weight": 100,
        "region": "",
        "version": "1",
        "deployment": "",
        "http2": False,
        "boot": 1,
        "tunnels": [],
        "last_tunnel_end": None,
        "label_problems": [],
        "avoided": [],
        "release": "",
        "outdated": False,
    }
    (row,) = (await api.call("/api/v3/hosts"))[2]["hosts"]
    assert row.pop("stats")["requests"] == 0
    assert row.pop("revocable") is True
    assert row.items() < body.items()


async def test_a_long_list_of_hosts_is_scanned_once(api: Api) -> None:
    """Clients cannot force repeated scans of all hosts."""
    hosts = [FakeHost(f"h{n}") for n in range(300)]
    with patch.object(FakeKnownHosts, "all", return_value=hosts) as scan:
        answers = await asyncio.gather(*(api.call("/api/v3/hosts") for _ in range(10)))
    assert {(len(body["hosts"]), body["total"]) for _, _, body in answers} == {(100, 300)}
    assert scan.call_count <= 2, "the list also expires once a minute"


async def test_a_local_change_of_a_host_is_listed_at_once(api: Api) -> None:
    for state in ("healthy", "drained"):
        api.gateway.all_hosts = [FakeHost("h1", state=state)]
        assert (await api.call("/api/v3/hosts"))[2]["hosts"][0]["state"] == state


async def test_pagination_returns_every_host(api: Api) -> None:
    """Lists that can grow are paginated."""
    api.gateway.all_hosts = [FakeHost(f"h{n:03d}", verified_at=None) for n in reversed(range(25))]
    host_ids: list[str] = []
    cursor: str | None = ""
    while cursor is not None:
        _, _, body = await api.call(f"/api/v3/hosts?limit=10&cursor={cursor}")
        host_ids += [host["host_id"] for host in body["hosts"]]
        cursor = body["next_cursor"]
    assert host_ids == [f"h{n:03d}" for n in range(25)]


async def test_status_counts_hosts_and_apps(api: Api) -> None:
    """Status shows the gateway, NATS, and hosts and apps by state."""
    api.gateway.all_hosts = [
        *(FakeHost(f"h{n}") for n in range(600)),
        FakeHost("down", state="unhealthy", apps=("shop", "blog")),
    ]
    status, _, body = await api.call("/api/v3/status")
    assert status == 200
    assert RFC3339.fullmatch(body.pop("time"))
    assert body == {
        "gateway": {"id": "g1", "cluster": "east"},
        "nats_client": {"connected": True},
        "readiness": {"ready": True, "missing": [], "degraded": [], "state": None},
        "hosts": {"total": 601, "by_state": {"healthy": 600, "unhealthy": 1}, "revoked": 0},
        "apps": {
            "total": 2,
            "items": [
                {"app_id": "blog", "hosts": {"unhealthy": 1}},
                {"app_id": "shop", "hosts": {"healthy": 600, "unhealthy": 1}},
            ],
        },
    }


async def test_status_counts_revoked_hosts_separately(api: Api) -> None:
    """A host that was never enrolled, or has only failed, still needs attention."""
    api.gateway.all_hosts = [
        FakeHost("revoked", state="unhealthy", reason="not_enrolled"),
        FakeHost("stranger", state="provisional", reason="not_enrolled"),
        FakeHost("lost", state="unhealthy", reason="lease_expired"),
    ]
    _, _, body = await api.call("/api/v3/status")
    assert (body["hosts"]["total"], body["hosts"]["revoked"]) == (3, 1)


@pytest.mark.parametrize(
    ("method", "path", "status", "reason"),
    [
        ("GET", "/nothing", 404, "not_found"),
        ("POST", "/readyz", 405, "method_not_allowed"),
        ("GET", "/api/v3/hosts?limit=0", 400, "bad_parameter"),
        ("GET", "/api/v3/hosts?limit=1001", 400, "bad_parameter"),
        ("GET", "/api/v3/hosts?limit=%D9%A1", 400, "bad_parameter"),
    ],
)
async def test_errors_have_one_shape(
    api: Api, method: str, path: str, status: int, reason: str
) -> None:
    """All errors share one format and repeat the request ID from the header."""
    actual_status, headers, body = await api.call(
        path, method=method, headers={"X-Request-Id": "r:1"}
    )
    assert actual_status == status
    assert headers["X-Request-Id"] == "r:1"
    assert set(body) == {"error"}
    assert set(body["error"]) - {"parameter"} == {"status", "reason", "message", "request_id"}
    assert body["error"]["status"] == status
    assert (body["error"]["reason"], body["error"]["request_id"]) == (reason, "r:1")


async def test_an_internal_error_reveals_only_the_request_id(
    api: Api, caplog: pytest.LogCaptureFixture
) -> None:
    """An internal error is a standard 500, and the details are only logged."""
    api.gateway.broken = True
    status, headers, body = await api.call("/api/v3/status", headers={"X-Request-Id": "a b"})
    assert (status, body["error"]["reason"]) == (500, "internal_error")
    assert body["error"]["request_id"] == headers["X-Request-Id"]
    assert re.fullmatch(r"[0-9a-f]{32}", headers["X-Request-Id"])
    assert "secret detail" not in json.dumps(body)
    assert "secret detail" in caplog.text


async def test_drain_and_undo(api: Api) -> None:
    """A drain takes the gateway out of service and can be undone unless it is final."""
    assert (await api.drain())[2] == {"phase": "unready"}
    undo = '{"undo": true}'
    assert (await api.drain(undo))[2] == {"phase": "serving"}
    api.gateway.drain.final = True
    status, _, answer = await api.drain(undo)
    assert (status, answer["error"]["reason"]) == (409, "shutting_down")


async def test_drain_of_a_host(api: Api) -> None:
    """A drain removes one host from load balancing. An unknown host gets 404."""
    api.gateway.all_hosts = [FakeHost("h1")]
    body = '{"host": "h1"}'
    answer = await api.drain(body)
    assert answer[2] == {
        "host": "h1",
        "cluster": "east",
        "drained": True,
        "shared": False,
        "pending": [],
    }
    status, _, response_body = await api.drain('{"host": "h2"}')
    assert (status, response_body["error"]["reason"]) == (404, "unknown_host")


@pytest.mark.parametrize("body", ["[]", "{", '{"hosts": "h1"}', '{"undo": 1}', '{"host": 1}'])
async def test_an_invalid_drain_request_is_rejected(api: Api, body: str) -> None:
    """An invalid body gets 400 and changes nothing."""
    status, _, answer = await api.drain(body)
    assert (status, answer["error"]["reason"]) == (400, "bad_body")
    assert api.gateway.drain.phase is Phase.SERVING


@pytest.mark.parametrize("path", ["/metrics", "/api/v3/status"])
async def test_status_and_metrics_are_current(api: Api, path: str) -> None:
    """All processes are queried before status or metrics are returned."""
    await api.call(path)
    assert api.gateway.refreshed == 1


@pytest.mark.parametrize(
    "content_type",
    [
        "text/plain",
        "application/x-www-form-urlencoded",
        "multipart/form-data; boundary=b",
        "text/plain; application/json",
    ],
)
async def test_an_html_form_cannot_drain_the_gateway(api: Api, content_type: str) -> None:
    """A request that browsers send without a preflight changes nothing."""
    fields = {"Content-Type": content_type}
    status, _, answer = await api.call("/api/v3/drain", method="POST", headers=fields, body="{}")
    assert (status, answer["error"]["reason"]) == (415, "bad_content_type")
    assert api.gateway.drain.phase is Phase.SERVING


@pytest.mark.parametrize("origin", ["http://evil.example", "null", "http://127.0.0.1:9080"])
@pytest.mark.parametrize("path", ["/api/v3/drain", "/api/v3/hosts", "/healthz"])
async def test_browser_requests_are_rejected(api: Api, origin: str, path: str) -> None:
    """The internal listener is for programs, and an Origin header implies a browser."""
    fields = {"Content-Type": "application/json", "Origin": origin}
    method = "POST" if path.endswith("drain") else "GET"
    status, _, answer = await api.call(path, method=method, headers=fields)
    assert (status, answer["error"]["reason"]) == (403, "origin_not_allowed")
    assert api.gateway.drain.phase is Phase.SERVING


@pytest.mark.parametrize(
    ("hostname", "status"),
    [
        *(("127.0.0.1:9080", 200), ("[::1]:9080", 200), ("[::1]", 200), ("10.0.0.2", 200)),
        *(("localhost:9080", 200), ("LocalHost", 200), ("GW.internal:9080", 200)),
        *(("evil.example", 403), ("evil.example:9080", 403), ("127.0.0.1.evil.example", 403)),
        *(("localhost.evil.example:9080", 403), ("[::1].evil.example", 403), ("", 403)),
    ],
)
async def test_dns_rebinding_is_blocked(api: Api, hostname: str, status: int) -> None:
    """A site that points its hostname at the gateway's address can read nothing."""
    actual_status, _, answer = await api.call("/api/v3/status", headers={"Host": hostname})
    assert actual_status == status
    if actual_status != 200:
        assert answer["error"]["reason"] == "host_not_allowed"


async def test_a_binary_request_id_is_replaced(api: Api) -> None:
    """A malformed request ID is replaced, whatever bytes it contains."""
    reader, writer = await asyncio.open_connection(*api.address.removeprefix("http://").split(":"))
    writer.write(b"GET /healthz HTTP/1.0\r\nX-Request-Id: a\xffb\r\n\r\n")
    answer = await reader.read()
    writer.close()
    assert answer.startswith(b"HTTP/1.0 200 ")
    assert re.search(rb"\r\nX-Request-Id: [0-9a-f]{32}\r\n", answer)


@pytest.mark.parametrize(
    "head",
    [
        b"GET /%s HTTP/1.1\r\nHost: localhost\r\n\r\n" % (b"x" * 70_000),
        b"GET / HTTP/1.1\r\nHost: localhost\r\nX: %s\r\n\r\n" % (b"x" * 70_000),
        b"nonsense\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"GET / HTTP/1.1\r\nHost: localhost\r\nContent-Length: x\r\n\r\n",
    ],
    ids=["target", "field", "nonsense", "tls", "length"],
)
async def test_a_malformed_request_gets_a_standard_error(
    api: Api, head: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """An unparsable request gets the usual error format and does not flood the log."""
    reader, writer = await asyncio.open_connection(*api.address.removeprefix("http://").split(":"))
    writer.write(head)
    answer = await reader.read()
    writer.close()
    top, _, body = answer.partition(b"\r\n\r\n")
    assert re.match(rb"HTTP/1\.[01] 400 ", top)
    assert b"Content-Type: application/json" in top
    assert json.loads(body)["error"]["reason"] == "bad_request"
    assert caplog.text == ""


@pytest.mark.parametrize("path", ["/healthz", "/api/v3/status", "/api/v3/drain", "/nothing"])
async def test_a_corrupt_compressed_body_logs_no_error(
    api: Api, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Bodies are not decompressed, which prevents decompression bombs and log flooding."""
    api.token = "none"
    for method in ("GET", "POST"):
        fields = {"Content-Encoding": "gzip", "Content-Type": "application/json"}
        status, _, _ = await api.call(path, method=method, headers=fields, body="no gzip" * 9)
        assert status in (200, 401, 404, 405)
    assert (await api.call("/healthz"))[0] == 200
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


@pytest.mark.parametrize("ends", ["goes", "waits", "lies"])
async def test_an_incomplete_body_is_not_an_internal_error(
    api: Api, ends: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that disconnects causes no error, and one that stalls times out."""
    monkeypatch.setattr(parsing, "BODY_SECONDS", 0.2)
    reader, writer = await asyncio.open_connection(*api.address.removeprefix("http://").split(":"))
    head = (
        f"POST /api/v3/drain HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {api.token}\r\n"
        "Content-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n{"
    )
    writer.write(head.encode())
    await writer.drain()
    await asyncio.sleep(0.05)
    if ends == "lies":
        writer.write(b"    \r\nno number\r\n")
    if ends != "goes":
        assert (await asyncio.wait_for(reader.readline(), WAIT_TIMEOUT)).startswith(
            b"HTTP/1.1 400 "
        )
    writer.close()
    await asyncio.sleep(0.05)
    assert (await api.call("/healthz"))[0] == 200
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


async def test_the_token_file_is_written_once_the_disk_allows_it(tmp_path: Path) -> None:
    """Otherwise the supervisor would kill a gateway that took over on a full disk."""
    state = tmp_path / "state"
    state.touch()  # A file in place of the directory makes the first attempt fail.
    control_api, credentials = make_fake_api(FakeGateway())
    listeners = ApiListeners(control_api, credentials.operator, "gw", state, TimeoutsConfig())
    with socket.create_server(("127.0.0.1", 0)) as sock:
        listeners.write_token(sock)
        state.unlink()
        try:
            await until((state / "operator.json").exists)
        finally:
            await listeners.close()


async def test_readyz_names_no_hosts_without_a_token(api: Api) -> None:
    problem = "rotation_unfinished: these hosts have not confirmed both keys: payroll-1"
    api.gateway.current_readiness = FakeReadiness(True, (), (problem,))
    for headers in ({}, {"Authorization": "Bearer wrong"}):
        async with api.session.get(f"{api.address}/readyz", headers=headers) as response:
            assert (await response.json())["degraded"] == ["rotation_unfinished"]


async def test_a_relayed_drain_cannot_be_forged_or_replayed(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared, foreign = (Encryptor([Identity.from_seed(bytes([seed]) * 32)]) for seed in range(2))
    monkeypatch.setattr(drain, "require_encryptor", lambda _: shared)
    relay = api.gateway.api.relay
    challenge = (await relay.answer(GatewayQuery(operation="drain"))).body["challenge"]

    async def send(encryptor: Encryptor, target: str) -> tuple[int, bool]:
        command = encryptor.seal(f"drain {target} {challenge}", b"drain")
        answer = await relay.answer(GatewayQuery(operation="drain", query={"command": command}))
        return answer.status, api.gateway.drain.phase is Phase.SERVING

    assert await send(foreign, relay.own_name) == (409, True)
    assert await send(shared, "east/another") == (409, True)
    assert await send(shared, relay.own_name) == (200, False)
    await api.drain('{"undo": true}')
    assert await send(shared, relay.own_name) == (409, True)
