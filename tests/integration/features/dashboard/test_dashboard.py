"""Tests for the dashboard on the internal listener: sign-in and access control."""

import hashlib
import re
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest
from aiohttp import ClientSession

from smartgw.control.api.access import SIGN_OUT_PATH
from smartgw.control.api.authentication import (
    CODE_SECONDS,
    MAX_CODES,
    TOKEN_SECONDS,
    Credentials,
    DashboardSignIn,
    Operator,
)
from smartgw.control.api.openapi import document
from smartgw.features.dashboard import pages
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.registry.records import HostRecord
from smartgw.features.traffic.feature import TrafficFeature
from smartgw.telemetry.traffic_counts import TrafficCounts
from tests.support.api.fakes import FakeGateway, FakeHost, make_fake_api
from tests.support.api.server import serving
from tests.support.gateways.gateway import identity_of
from tests.support.problems.hosts import host, problems


class DashboardClient:
    """A client of the internal listener. `operator` holds the operator token."""

    def __init__(
        self,
        session: ClientSession,
        address: str,
        operator: str,
        gateway: FakeGateway,
        credentials: Credentials,
    ) -> None:
        self.session = session
        self.address = address
        self.operator = operator
        self.gateway = gateway
        self.credentials = credentials

    async def request(
        self, method: str, path: str, token: str = "", **fields: str
    ) -> tuple[int, Any]:
        """Return status and body."""
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        url = f"http://{self.address}{path}"
        async with self.session.request(method, url, headers=headers | fields) as response:
            return response.status, await response.json()

    async def get_headers(self, path: str) -> tuple[int, Mapping[str, str]]:
        """Return the status and the response headers."""
        async with self.session.get(f"http://{self.address}{path}") as response:
            return response.status, response.headers


@pytest.fixture
async def visitor() -> AsyncIterator[DashboardClient]:
    gateway = FakeGateway()
    api, credentials = make_fake_api(gateway)
    application = api.internal("gw.internal")
    async with serving(application) as address, ClientSession() as session:
        operator = credentials.operator._token
        yield DashboardClient(session, address, operator, gateway, credentials)


async def test_a_sign_in_link_is_single_use_and_read_only(visitor: DashboardClient) -> None:
    """Only API users get a code, which works once and grants read access."""
    assert (await visitor.request("POST", "/dashboard/code"))[0] == 401
    _, issued = await visitor.request("POST", "/dashboard/code", visitor.operator)
    status, signed_in = await visitor.request("POST", "/dashboard/token", issued["code"])
    assert status == 200
    for code in (issued["code"], "", "x"):
        status, rejection = await visitor.request("POST", "/dashboard/token", code)
        assert (status, rejection["error"]["reason"]) == (403, "invalid_login_code")
    token = signed_in["token"]
    same_origin = f"http://{visitor.address}"
    for path in ("/api/v3/problems", "/api/v3/hosts", "/api/v3/status"):
        assert (await visitor.request("GET", path, token, Origin=same_origin))[0] == 200
        assert (await visitor.request("GET", path, f"{token[:-1]}x"))[0] == 401
    for method, path in (
        *(("POST", "/api/v3/drain"), ("PUT", "/api/v3/apps/shop"), ("DELETE", "/api/v3/apps/shop")),
        ("POST", "/dashboard/code"),
    ):
        status, rejection = await visitor.request(method, path, token, Origin=same_origin)
        assert (status, rejection["error"]["reason"]) == (403, "read_only")


async def test_a_read_only_token_cannot_write(visitor: DashboardClient) -> None:
    """Every write but signing out is rejected for a read-only dashboard (Envoy 42347).

    No write uses GET, which an image on any site could trigger in a browser (Envoy 2769).
    """
    sign_in = visitor.credentials.page
    token = sign_in.token(sign_in.code(time.time()), time.time()) or ""
    served = [operation for operation, _ in visitor.gateway.api.routes]
    openapi = document(served, visitor.gateway.features, internal=True)
    writes = [
        (method.upper(), path, operations)
        for path, operations in openapi["paths"].items()
        for method, operation in operations.items()
        if method != "get" and operation.get("security") and path != SIGN_OUT_PATH
    ]
    assert len(writes) > 20
    for method, path, operations in writes:
        url = re.sub(r"{\w+}", "x", path)
        status, rejection = await visitor.request(method, url, token)
        gateway_only = operations[method.lower()]["security"] == [{"gateway": []}]
        expected = (401, "unauthorized") if gateway_only else (403, "read_only")
        assert (status, rejection["error"]["reason"]) == expected, (method, url)
        if "get" not in operations and not gateway_only:
            assert (await visitor.request("GET", url, visitor.operator))[0] == 405, url


async def test_a_dashboard_token_can_inherit_its_creators_permissions(
    visitor: DashboardClient,
) -> None:
    """Write access is opt-in, and the token cannot create further sign-in codes."""
    _, issued = await visitor.request("POST", "/dashboard/write", visitor.operator)
    _, signed_in = await visitor.request("POST", "/dashboard/token", issued["code"])
    url = f"http://{visitor.address}/api/v3/drain"
    fields = {
        "Authorization": f"Bearer {signed_in['token']}",
        "Origin": f"http://{visitor.address}",
    }
    async with visitor.session.post(url, json={}, headers=fields) as response:
        assert await response.json() == {"phase": "unready"}
    for path in ("/dashboard/code", "/dashboard/write"):
        assert (await visitor.request("POST", path, signed_in["token"]))[0] == 403


def test_codes_and_tokens_expire_and_tokens_survive_a_restart() -> None:
    """Codes last 2 minutes. Tokens last 12 hours on any gateway of the cluster."""
    first, restarted = DashboardSignIn(identity_of("c1")), DashboardSignIn(identity_of("c1"))
    assert first.token(first.code(0.0), CODE_SECONDS) is None
    token = first.token(first.code(0.0), CODE_SECONDS - 1)
    field, end = f"Bearer {token}", CODE_SECONDS - 1 + TOKEN_SECONDS
    for sign_in in (first, restarted):
        assert sign_in.caller(field, end - 1) is not None
        assert sign_in.caller(field, end) is None
    writer = first.token(first.code(0.0, Operator.caller), 1.0)
    assert restarted.caller(f"Bearer {writer}", 1.0) == Operator.caller
    for other in (DashboardSignIn(identity_of("c2")), DashboardSignIn(None)):
        assert other.caller(field, 0.0) is None
    codes = [first.code(0.0) for _ in range(MAX_CODES + 1)]
    assert [first.token(code, 1.0) is None for code in codes] == [True, *[False] * MAX_CODES]


@pytest.mark.parametrize(
    "fields",
    [
        *({"Origin": "http://evil.example"}, {"Origin": "null"}, {"Host": "evil.example"}),
        # Another program on this machine.
        {"Origin": "http://127.0.0.1:3000"},
        # DNS rebinding: the browser treats both as the same site.
        {"Origin": "http://evil.example:9080", "Host": "evil.example:9080"},
        # Nearly the same origin as the fronting proxy.
        {"Origin": "https://ops.example:444", "Host": "ops.example"},
    ],
)
async def test_cross_site_requests_are_rejected(
    visitor: DashboardClient, fields: Mapping[str, str]
) -> None:
    """Another site cannot get the dashboard, a code, a token or API data."""
    _, issued = await visitor.request("POST", "/dashboard/code", visitor.operator)
    for method, path, token in (
        *(("GET", "/", ""), ("POST", "/dashboard/code", visitor.operator)),
        *(("POST", "/dashboard/token", issued["code"]), ("GET", "/api/v3/hosts", visitor.operator)),
    ):
        assert (await visitor.request(method, path, token, **fields))[0] == 403
    assert (await visitor.request("POST", "/dashboard/token", issued["code"]))[0] == 200


async def test_a_reverse_proxy_can_serve_the_dashboard(visitor: DashboardClient) -> None:
    """The proxy uses one of `dashboard.origins` and adds a token."""
    fields = {"Origin": "https://ops.example", "Host": "ops.example"}
    assert (await visitor.request("GET", "/api/v3/hosts", visitor.operator, **fields))[0] == 200


async def test_the_dashboard_forbids_framing_and_external_resources(
    visitor: DashboardClient,
) -> None:
    """Only the dashboard's own files are served."""
    status, fields = await visitor.get_headers("/")
    assert (status, fields["X-Frame-Options"]) == (200, "DENY")
    policy = fields["Content-Security-Policy"]
    assert "default-src 'none'" in policy
    assert "frame-ancestors 'none'" in policy
    assert "unsafe" not in policy
    assert "Set-Cookie" not in fields
    status, fields = await visitor.get_headers("/dashboard/vendor/lit-html/directives/repeat.js")
    assert (status, fields["Content-Type"]) == (200, "text/javascript; charset=utf-8")
    for path in ("/dashboard/..%2F__init__.py", "/dashboard/README.md", "/dashboard/"):
        assert (await visitor.get_headers(path))[0] == 404


async def test_browsers_are_redirected_to_the_dashboard(visitor: DashboardClient) -> None:
    """Any non-API path redirects, with or without a trailing slash (Traefik 6751).

    Other clients get 404.
    """
    fields = {"Accept": "text/html,application/xhtml+xml;q=0.9"}
    for path, status in (("/status", 302), ("/dashboard/", 302), ("/api/v3/nothing", 404)):
        url = f"http://{visitor.address}{path}"
        async with visitor.session.get(url, headers=fields, allow_redirects=False) as response:
            assert response.status == status
    assert (await visitor.get_headers("/status"))[0] == 404


async def test_the_public_listener_has_no_dashboard() -> None:
    """Dashboard tokens are valid only on the internal listener."""
    api, credentials = make_fake_api(FakeGateway())
    token = credentials.page.token(credentials.page.code(time.time()), time.time())
    assert token is not None
    application = api.public(control=True)
    async with serving(application) as address, ClientSession() as session:
        visitor = DashboardClient(session, address, "", FakeGateway(), credentials)
        assert (await visitor.request("GET", "/"))[0] == 404
        assert (await visitor.request("GET", "/api/v3/hosts", token))[0] == 401


async def test_tables_list_problems_first(visitor: DashboardClient) -> None:
    """The gateway sorts, filters and pages the lists, since it has all rows."""
    gateway = visitor.gateway
    gateway.all_hosts = hosts = [
        *(FakeHost("shop-1"), FakeHost("shop-2"), FakeHost("shop-3", state="drained")),
        FakeHost("bank-1", state="unhealthy", apps=("bank",)),
    ]
    gateway.feature(HostsFeature).monitor.apply_changes(cast(list[HostRecord], hosts), [])
    counts = TrafficCounts()
    counts.count("shop", "shop-2", 500, 0.1)
    recorder = gateway.feature(TrafficFeature).recorder
    recorder.add(counts, time.time())

    async def query_table(kind: str, query: str = "") -> tuple[list[str], int, int]:
        path = f"/api/v3/{'traffic/apps' if kind == 'apps' else kind}?{query}"
        status, result = await visitor.request("GET", path, visitor.operator)
        assert status == 200
        return [row[f"{kind[:-1]}_id"] for row in result[kind]], result["found"], result["total"]

    assert await query_table("hosts") == (["bank-1", "shop-3", "shop-1", "shop-2"], 4, 4)
    assert await query_table("hosts", "limit=1&sort=-failed") == (["shop-2"], 4, 4)
    assert await query_table("hosts", "match=Bank") == (["bank-1"], 1, 4)
    assert await query_table("hosts", "app=bank") == (["bank-1"], 1, 1)
    # Rows without a latency come last in either sort direction.
    for order in ("p95_ms", "-p95_ms"):
        assert (await query_table("hosts", f"sort={order}"))[0][0] == "shop-2"
    assert await query_table("apps") == (["bank", "shop"], 2, 2)
    assert await query_table("apps", "sort=-rate") == (["shop", "bank"], 2, 2)
    assert (await visitor.request("GET", "/api/v3/traffic/apps?sort=x", visitor.operator))[0] == 400
    # Ties are ordered by ID in either sort direction.
    assert (await query_table("hosts", "sort=failed&cursor=1"))[0] == ["shop-1", "shop-3", "shop-2"]
    assert (await query_table("hosts", "limit=3&sort=-failed"))[0] == ["shop-2", "bank-1", "shop-1"]


async def test_unhealthy_hosts_and_apps_are_prominent(visitor: DashboardClient) -> None:
    """A host that fails its checks appears in the overview (Traefik 6166).

    Its app is listed first and is not shown as healthy (Traefik 6599). Healthy rows can be hidden
    (HAProxy 1250).
    """
    gateway = visitor.gateway
    host_monitor = gateway.feature(HostsFeature).monitor
    records = [host("shop-1"), replace(host("bank-1", "lease_expired"), apps=("bank",))]
    gateway.all_hosts = cast(list[FakeHost], records)
    host_monitor.apply_changes(records, [])
    for now in (1.0, 2.0):
        gateway.monitor.history.update(problems(host_monitor), now)
    _, result = await visitor.request("GET", "/api/v3/problems", visitor.operator)
    assert "1 of 2 hosts in east is unavailable: bank-1" in result["problems"][0]["message"]
    _, result = await visitor.request("GET", "/api/v3/traffic/apps", visitor.operator)
    healthy = [(app["app_id"], app["hosts"]["healthy"]) for app in result["apps"]]
    assert healthy == [("bank", 0), ("shop", 1)]
    _, result = await visitor.request("GET", "/api/v3/hosts?match=unhealthy", visitor.operator)
    assert [row["host_id"] for row in result["hosts"]] == ["bank-1"]


async def test_a_change_is_shown_with_the_previous_value(visitor: DashboardClient) -> None:
    """A change is identified by its request ID, as in the audit log."""
    visitor.gateway.all_hosts = [FakeHost("shop-1")]
    url = f"http://{visitor.address}/api/v3/drain"
    fields = {"Authorization": f"Bearer {visitor.operator}"}
    async with visitor.session.post(url, json={"host": "shop-1"}, headers=fields) as response:
        assert response.status == 200
    _, listed = await visitor.request("GET", "/api/v3/changes?match=SHOP", visitor.operator)
    (change,) = listed["changes"]
    assert (change["action"], change["author"], change["gateway"]) == (
        *("drain", "operator"),
        "east/g1",
    )
    path = f"/api/v3/changes/{change['request_id']}"
    _, full = await visitor.request("GET", path, visitor.operator)
    assert full["changes"][0]["before"] == {"state": "healthy"}
    assert full["changes"][0]["after"] == {"host": "shop-1", "cluster": "east", "drained": True}
    assert (await visitor.request("GET", "/api/v3/changes/x", visitor.operator))[0] == 404
    assert (await visitor.request("GET", "/api/v3/changes?match=no", visitor.operator))[1][
        "found"
    ] == 0


async def test_the_dashboard_is_small(visitor: DashboardClient) -> None:
    """A browser that accepts compression downloads at most 300 KiB, for all views."""
    names = [f"/dashboard/{name}" for name in pages.FILES if not name.endswith(".html")]
    fields = [(await visitor.get_headers(path))[1] for path in ("/", *names)]
    assert sum(int(response_headers["Content-Length"]) for response_headers in fields) < 300 << 10


@pytest.mark.parametrize(
    ("accepted", "coding"), [("gzip, deflate, br", "br"), ("gzip, deflate", "gzip"), ("", None)]
)
async def test_a_file_comes_in_the_best_accepted_coding(visitor, accepted, coding):
    url = f"http://{visitor.address}/dashboard/app.css"
    async with visitor.session.get(url, headers={"Accept-Encoding": accepted}) as response:
        assert response.headers.get("Content-Encoding") == coding
        assert await response.read() == pages.FILES["app.css"].read_bytes()


def test_vendored_files_match_their_checksums() -> None:
    """The package records each file's version, license and checksum."""
    folder = Path(pages.__file__).parent / "files"
    listed = dict(
        re.findall(r"\| `(\S+)` \| `([0-9a-f]{64})` \|", (folder / "README.md").read_text())
    )
    result = {
        path.relative_to(folder).as_posix(): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in folder.glob("vendor/**/*.*")
    }
    assert listed == result
