"""Guards on real connections: between clusters, for waiting writes, and for streamed forms."""

import asyncio
import base64
import json
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from smartgw.features.apps.access_config import read_access_config
from smartgw.features.apps.records import RulesHead, register
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw_hosts.sidecar.options import AppAddress
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.tunnel.agent import TunnelAgent
from tests.support.gateways.gateway import seed_file
from tests.support.in_process.gateway import InProcessGateway, in_process_gateway
from tests.support.in_process.local_plane import until
from tests.support.in_process.wired_gateways import WiredHost, wired_gateways

OFFICE = [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]
USERS = {"anna": hash_password(b"secret", bytes(16))}
PASSWORD = [{"basic_auth": {"users": USERS}}]
ANNA = {"Authorization": "Basic " + base64.b64encode(b"anna:secret").decode()}
TO_SHOP = {"routes": [{"name": "all", "to": "shop"}], "upstreams": {"shop": {"app": "shop"}}}
KEYS = read_access_config({"callers": ["keys"]})


def rules_of(app_id: str, document: object) -> RulesHead:
    return RulesHead(app_id, json.dumps(document, separators=(",", ":")).encode())


async def test_a_route_to_an_app_in_another_cluster(tmp_path: Path) -> None:
    async with wired_gateways(tmp_path, "c1", "c2") as (near, far):
        host = await far.add_host()
        shop = replace(register(app_id="shop"), owner="c2", owner_epoch=2)
        for gateway in (near, far):
            await gateway.write(shop, rules_of("blog", TO_SHOP))
        assert (await near.send(app_id="blog")).source == "c2"
        for gateway in (near, far):
            await gateway.write(rules_of("shop", {"plugins": PASSWORD}))
        refused = await near.send(app_id="blog")
        assert (refused.status, "WWW-Authenticate" in refused.headers) == (401, True)
        served = await near.send(app_id="blog", headers=ANNA)
        assert (served.source, served.headers["Cache-Control"]) == ("c2", "private")
        await far.write(replace(shop, access=KEYS))  # the first gateway has yet to apply this
        assert (await near.send(app_id="blog", headers=ANNA)).source == "unauthorized"
        assert len(host.requests) == 2


async def test_a_write_that_has_waited_is_authorized_again(tmp_path: Path) -> None:
    waiting = {"restart_timeout": 30}
    async with wired_gateways(tmp_path, "c1", "c2", upstream=waiting) as (gateway, _):
        host = await gateway.add_host()
        await gateway.place("c1", 3, "c2")
        write = asyncio.create_task(gateway.send("POST"))
        await until(lambda: gateway.counters.requests_in_flight or write.done())
        await gateway.write(
            replace(register(app_id="shop", access=KEYS), owner="c1", owner_epoch=4)
        )
        assert (await write).source == "unauthorized"
        assert not host.requests


async def test_a_form_is_read_before_it_is_sent_on(tmp_path: Path) -> None:
    async with wired_gateways(tmp_path, "c1") as (gateway,):
        host = await gateway.add_host()
        deletes = {"name": "deletes", "match": [{"methods": ["DELETE"]}], "plugins": PASSWORD}
        await gateway.write(rules_of("shop", {"routes": [deletes, {"name": "rest"}]}))

        async def post(body: bytes, *, chunked: bool, **headers: str) -> int:
            async def parts() -> AsyncIterator[bytes]:
                for start in range(0, len(body), 10_000):
                    yield body[start : start + 10_000]

            headers |= {
                "Host": "shop.apps.test",
                "Content-Type": "application/x-www-form-urlencoded",
            }
            async with gateway.client.post(
                gateway.url, data=parts() if chunked else body, headers=headers, expect100=chunked
            ) as response:
                return response.status

        for chunked in (False, True):
            host.requests.clear()
            assert await post(b"_method=DELETE", chunked=chunked) == 401
            assert not host.requests
            assert await post(b"_method=DELETE", chunked=chunked, **ANNA) == 200
            assert await post(b"title=a", chunked=chunked) == 200
            assert await post(b"text=" + b"a" * 100_000, chunked=chunked) == 200


class App:
    """A server that reads each request completely, and keeps its path and headers."""

    def __init__(self) -> None:
        self.seen: list[tuple[str, dict[str, str]]] = []

    async def handle(self, request: web.Request) -> web.Response:
        await request.read()
        self.seen.append((request.path, dict(request.headers)))
        return web.Response(status=403 if request.path == "/login/no" else 200)


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[tuple[InProcessGateway, App, str]]:
    app = App()
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", app.handle)
    encryption = {"key_file": str(seed_file(tmp_path / "encryption.seed", "state"))}
    async with (
        TestServer(application) as server,
        in_process_gateway({}, encryption=encryption) as gateway,
    ):
        for app_id in ("shop", "blog"):
            await gateway.ok(f"PUT apps/{app_id}", {})
        yield gateway, app, f"http://127.0.0.1:{server.port}"


async def test_sign_in_login_services_and_late_overrides(
    served: tuple[InProcessGateway, App, str],
) -> None:
    gateway, app, url = served

    async def put(app_id: str, document: dict[str, Any]) -> None:
        await gateway.ok(f"PUT apps/{app_id}/rules?force=true", document)

    async def status(app_id: str, line: str, body: object = None, **headers: str) -> int:
        host = f"{app_id}.apps.test"
        return (await gateway.request(line, host=host, headers=headers, body=body)).status

    sign_in = [{"sign_in": {"users": USERS, "exempt": ["/hooks", "/open"]}}]
    routes = [
        {"name": "hooks", "match": [{"prefix": "/hooks"}], "to": "app", "strip_path": True},
        {"name": "delete", "match": [{"methods": ["DELETE"]}], "to": "app", "plugins": OFFICE},
        {"name": "rest", "to": "app"},
    ]
    await put("shop", {"plugins": sign_in, "routes": routes, "upstreams": {"app": {"urls": [url]}}})
    assert await status("shop", "GET /hooks/admin") == 401
    assert await status("shop", "GET /hooks/admin", **ANNA) == 200
    assert await status("shop", "GET /open", **ANNA) == 200
    assert await status("shop", "GET /open", Authorization="Basic Ym9iOng=") == 200
    passwords = [headers.get("Authorization") for _, headers in app.seen]
    assert passwords == [None, None, "Basic Ym9iOng="]

    form = {"Content-Type": "application/x-www-form-urlencoded"}
    padding = b"text=" + b"a" * 400_000
    assert await status("shop", "POST /open", padding, **form) == 200
    app.seen.clear()
    assert await status("shop", "POST /open", padding + b"&_method=DELETE", **form) == 403
    assert not app.seen

    # The app has no hosts, so a request that passes its guards gets 503.
    await put("blog", TO_SHOP)
    await put("shop", {"plugins": sign_in})
    assert await status("blog", "GET /admin") == 401
    assert await status("blog", "GET /admin", Accept="text/html") == 403
    assert await status("blog", "GET /admin", **ANNA) == 503
    assert await status("blog", "GET /open") == 503
    for path, expected in (("/login/no", 403), ("/login/yes", 503)):
        await put("shop", {"plugins": [{"forward_auth": {"url": url + path}}]})
        assert await status("blog", "GET /admin") == expected
        assert app.seen[-1][1]["X-Forwarded-Host"] == "shop.apps.test"


V1_GUARD = {
    "routes": [{"name": "api", "match": [{"prefix": "/v1"}], "plugins": OFFICE}, {"name": "rest"}]
}


@pytest.mark.parametrize(("tunneled", "expected"), [(True, "c1"), (False, "ip_denied")])
async def test_a_guard_on_v1_leaves_other_pages_open(
    tmp_path: Path, tunneled: bool, expected: str
) -> None:
    """The direct host stands for an old one, which says nothing about its base path."""
    async with wired_gateways(tmp_path, "c1") as (gateway,):
        await gateway.add_host(tunneled=tunneled)
        await gateway.write(rules_of("shop", V1_GUARD), rules_of("blog", TO_SHOP))
        for app_id in ("shop", "blog"):
            assert (await gateway.send("GET", "/models/sedan", app_id)).source == expected
            assert (await gateway.send("POST", "/messages", app_id)).source == expected
            assert (await gateway.send("GET", "/v1/models", app_id)).source == "ip_denied"


@pytest.mark.parametrize(("tunneled", "expected"), [(True, "c2"), (False, "not_allowed")])
async def test_another_clusters_hosts_must_tell_the_spellings_apart_too(
    tmp_path: Path, tunneled: bool, expected: str
) -> None:
    async with wired_gateways(tmp_path, "c1", "c2") as (near, far):
        await near.add_host(tunneled=True)
        host = await far.add_host(tunneled=tunneled)
        for gateway in (near, far):
            await gateway.place("c2", 2)
            await gateway.write(rules_of("shop", V1_GUARD))
        assert (await near.send("GET", "/models")).source == expected
        assert (await near.send("GET", "/docs/models")).source == "c2"
        assert not any("x-smartgw-one-spelling" in each.headers for each in host.requests)


async def test_a_host_with_a_versioned_base_path_is_guarded_under_both(tmp_path: Path) -> None:
    async with wired_gateways(tmp_path, "c1") as (gateway,), TestServer(web.Application()) as app:
        host = WiredHost("c1", "c1")
        await gateway.write(host.enrollment, rules_of("shop", V1_GUARD))
        async with TunnelAgent(
            gateways=[gateway.url],
            to=("127.0.0.1", app.port),
            provider=Provider(AppAddress("http", "127.0.0.1", app.port, base_path="/v1")),
            apps=["shop"],
            host_id=host.host_id,
            identity=host.identity,
        ):
            await until(lambda: gateway.routes_to(host))
            assert (await gateway.send("POST", "/embeddings")).source == "ip_denied"


async def test_a_guard_on_v1_leaves_other_pages_of_an_app_without_hosts(tmp_path: Path) -> None:
    async with wired_gateways(tmp_path, "c1", "c2") as (near, _):
        await near.write(rules_of("shop", V1_GUARD))
        # The other cluster may have a model server, behind a gateway that does not check.
        assert (await near.send("GET", "/models")).source == "ip_denied"
        near.list_clusters(near)
        await near.plane.wait_applied()
        assert (await near.send("GET", "/models")).source == "no_upstream"
        assert (await near.send("GET", "/v1/models")).source == "ip_denied"
