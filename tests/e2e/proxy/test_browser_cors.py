"""CORS as enforced by a real browser when a script calls an app on another origin."""

import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.browsers.browser import Chromium, Page
from tests.support.gateways.gateway import BROWSER_DOMAIN, Cluster, Host, MakeHost, wait_until
from tests.support.gateways.policy_gateway import PolicyGateway
from tests.support.processes.process_logs import read_json_log

PAGE, UNLISTED_APP, API, PASSTHROUGH_APP = "cors-page", "cors-unlisted", "cors-api", "cors-own-api"
LIMITED, LIMIT = "cors-limited", 3

# A new tab starts out as a blank page.
LOADED = "location.protocol == 'http:' && document.readyState == 'complete'"


def api(connection: Connection, request: Request) -> None:
    """Respond as a CORS-unaware app that sets a cookie. `/broken` returns invalid HTTP."""
    connection.read_body(request)
    if request.raw_target == b"/broken":
        connection.send(b"nonsense\r\n\r\n")
        return
    seen = {
        "method": request.method,
        "cookie": request.header("cookie"),
        "x_asked": request.header("x-asked"),
    }
    headers = ("Content-Type: application/json", "Set-Cookie: seen=yes; Path=/", "X-Own: 1")
    connection.reply(json.dumps(seen).encode(), "200 OK", *headers)


def cors_passthrough(connection: Connection, request: Request) -> None:
    """Respond as an app that allows all origins."""
    connection.read_body(request)
    connection.reply(b'"open"', "200 OK", "Access-Control-Allow-Origin: *")


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The path of the gateway's access log."""
    return tmp_path_factory.mktemp("cors") / "access.log"


@pytest.fixture(scope="module")
def cors_gateway(cluster: Cluster, log: Path) -> Iterator[PolicyGateway]:
    """A gateway that allows only the page's origin to read the API."""
    policy_gateway = PolicyGateway(cluster, {}, {"log": {"access": str(log)}})
    origin = f"http://{PAGE}.{BROWSER_DOMAIN}:{policy_gateway.port}"
    policies: dict[str, dict[str, Any]] = {
        API: {"origins": [origin]},
        PASSTHROUGH_APP: {"cors_passthrough": True},
        LIMITED: {"origins": [origin], "limit": LIMIT},
    }
    policy_gateway.policies.write_text(json.dumps({"apps": policies, "hostnames": {}}))
    with policy_gateway as gateway:
        cluster.gateways.append(gateway)
        yield gateway


@pytest.fixture
def host(make_host: MakeHost) -> Host:
    """The host of the API."""
    return make_host(per_request(api), API)


@pytest.fixture
async def page(
    cors_gateway: PolicyGateway, chromium: Chromium, make_host: MakeHost, host: Host
) -> AsyncIterator[Page]:
    """A page on the allowed origin."""
    make_host(app=PAGE)
    async with chromium.page(url(cors_gateway, PAGE)) as page:
        await page.wait_for(LOADED)
        yield page


def url(gateway: PolicyGateway, app: str, path: str = "/") -> str:
    """Return the app's URL for use in a browser."""
    return f"http://{app}.{BROWSER_DOMAIN}:{gateway.port}{path}"


async def fetch_in_page(page: Page, address: str, **options: Any) -> Any:
    """Call `fetch` in the page and return the status, body and headers, or the error."""
    return await page.evaluate(
        f"fetch({json.dumps(address)}, {json.dumps(options)}).then(async answer => ({{"
        "status: answer.status, body: await answer.text(), fields: [...answer.headers.keys()]"
        "}), error => ({error: error.name}))"
    )


def logged_methods(log: Path, path: str) -> list[str]:
    """Return the methods of the logged requests for this path, in order."""
    entries = read_json_log(log)
    return [entry["method"] for entry in entries if entry["uri"] == path]


async def test_allowed_origin(cors_gateway: PolicyGateway, page: Page) -> None:
    """A page on an allowed origin can read the response and its exposed headers."""
    answer = await fetch_in_page(page, url(cors_gateway, API))
    assert answer["status"] == 200
    assert json.loads(answer["body"])["method"] == "GET"
    assert "x-request-id" in answer["fields"]
    assert "x-own" not in answer["fields"]


async def test_refused_origin(
    cors_gateway: PolicyGateway, chromium: Chromium, make_host: MakeHost, host: Host
) -> None:
    """Other origins can read nothing, and preflighted requests are never sent."""
    make_host(app=UNLISTED_APP)
    async with chromium.page(url(cors_gateway, UNLISTED_APP)) as page:
        await page.wait_for(LOADED)
        assert await fetch_in_page(page, url(cors_gateway, API)) == {"error": "TypeError"}
        refused = await fetch_in_page(page, url(cors_gateway, API, "/refused"), method="DELETE")
        assert refused == {"error": "TypeError"}
    assert [request.raw_target for request in host.upstream.requests] == [b"/"]


async def test_credentials(cors_gateway: PolicyGateway, page: Page, host: Host) -> None:
    """With credentials, the app receives its cookie and the page can read the response."""
    first = await fetch_in_page(page, url(cors_gateway, API), credentials="include")
    second = await fetch_in_page(page, url(cors_gateway, API), credentials="include")
    anonymous = await fetch_in_page(page, url(cors_gateway, API))
    cookies = [json.loads(answer["body"])["cookie"] for answer in (first, second, anonymous)]
    assert cookies == ["", "seen=yes", ""]


async def test_preflight_is_cached(
    cors_gateway: PolicyGateway, page: Page, host: Host, log: Path
) -> None:
    """The browser caches the preflight response, and the app never sees the preflight."""
    for _ in range(3):
        answer = await fetch_in_page(
            page,
            url(cors_gateway, API, "/cached"),
            method="PUT",
            headers={"X-Asked": "yes", "Content-Type": "application/json"},
            body="{}",
        )
        assert answer["status"] == 200
        assert json.loads(answer["body"]) == {"method": "PUT", "cookie": "", "x_asked": "yes"}
    assert [request.method for request in host.upstream.requests] == ["PUT"] * 3
    wait_until(lambda: len(logged_methods(log, "/cached")) >= 4, description="the lines in the log")
    assert logged_methods(log, "/cached") == ["OPTIONS", "PUT", "PUT", "PUT"]


async def test_page_can_read_gateway_errors(cors_gateway: PolicyGateway, page: Page) -> None:
    """A page can read gateway errors for both reads and writes."""
    for method in ("GET", "POST", "DELETE"):
        answer = await fetch_in_page(page, url(cors_gateway, API, "/broken"), method=method)
        assert answer["status"] == 502
        assert json.loads(answer["body"])["error"]["reason"] == "upstream_malformed"
        assert ("x-smartgw-request-sent" in answer["fields"]) == (method != "GET")
        assert "proxy-status" in answer["fields"]


async def test_page_can_read_rate_limit_headers(
    cors_gateway: PolicyGateway, page: Page, make_host: MakeHost
) -> None:
    """A page can read its quota and retry delay. Preflights are not counted."""
    host = make_host(per_request(api), LIMITED)
    read = "answer.headers.get('x-ratelimit-remaining')"
    call = (
        f"fetch({json.dumps(url(cors_gateway, LIMITED))}, "
        f"{{method: 'PUT', headers: {{'X-Asked': 'a'}}}})"
        f".then(async answer => [answer.status, {read}, answer.headers.get('retry-after'),"
        " await answer.text()])"
    )
    for expected_remaining in reversed(range(LIMIT)):
        status, remaining, *_ = await page.evaluate(call)
        assert (status, remaining) == (200, str(expected_remaining))
    status, remaining, wait, body = await page.evaluate(call)
    assert (status, remaining) == (429, "0")
    assert 0 < int(wait) <= 60
    assert json.loads(body)["error"]["reason"] == "rate_limited"
    assert [request.method for request in host.upstream.requests] == ["PUT"] * LIMIT


async def test_error_behind_a_preflight_with_no_host(
    cors_gateway: PolicyGateway, page: Page, host: Host
) -> None:
    """Preflights succeed when every upstream is down, so the page can read the 502."""
    host.upstream.kill()
    answer = await fetch_in_page(page, url(cors_gateway, API, "/down"), method="DELETE")
    assert answer["status"] in (502, 503)
    assert json.loads(answer["body"])["error"]["reason"]


async def test_cors_passthrough(
    cors_gateway: PolicyGateway, page: Page, make_host: MakeHost
) -> None:
    """An app that handles CORS itself controls which origins can read it."""
    make_host(per_request(cors_passthrough), PASSTHROUGH_APP)
    answer = await fetch_in_page(page, url(cors_gateway, PASSTHROUGH_APP))
    assert (answer["status"], answer["body"]) == (200, '"open"')
    assert await fetch_in_page(page, url(cors_gateway, PASSTHROUGH_APP), credentials="include") == {
        "error": "TypeError"
    }
