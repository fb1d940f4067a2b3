"""A host compares a new version of its app with the one that it is serving."""

import asyncio
from contextlib import AsyncExitStack, closing

import aiohttp
import h2.events
import pytest
from aiohttp import web

from smartgw_hosts.deploy.checks import BrokenVersion, Checks, verify
from smartgw_hosts.sidecar.options import read_app_address
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.server import Sidecar
from smartgw_hosts.sidecar.upstream import AppPool
from tests.support.apps.upstreams import Upstream
from tests.support.hosts.http2_hosts import Http2HostConnection
from tests.support.hosts.sidecars import responder
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

HOST = "shop.example.com"
ROBOTS = "User-agent: *\nDisallow: /private\n"


def answering(status):
    async def page(request):
        return web.Response(status=status, text=f"page {status}")

    return page


async def hang(request):
    await asyncio.Event().wait()


async def crash(request):
    request.transport.abort()
    return web.Response()


async def truncate(request):
    response = web.StreamResponse(headers={"Content-Length": "100"})
    await response.prepare(request)
    request.transport.close()
    return response


def allowing(*hosts, status=200):
    """Return a page that behaves like Django with these ALLOWED_HOSTS and SECURE_SSL_REDIRECT."""

    async def page(request):
        if request.host.partition(":")[0] not in hosts:
            return web.Response(status=400)
        if request.headers.get("X-Forwarded-Proto") != "https":
            return web.Response(status=301, headers={"Location": "https://elsewhere.example/"})
        return web.Response(status=status)

    return page


def linking(*paths, page=None, robots=None):
    """Return a site whose home page links to `paths`, which `page` answers."""

    async def site(request):
        if request.path == "/":
            html = "".join(f'<a href="{path}">link</a>' for path in paths)
            return web.Response(text=html, content_type="text/html")
        if request.path == "/robots.txt":
            return web.Response(status=200 if robots else 404, text=robots)
        return await (page or answering(200 if request.path in paths else 404))(request)

    return site


async def to_itself(request):
    return web.Response(status=301, headers={"Location": f"https://{request.host}{request.path}"})


def pool_of(provider, http2=False):
    return AppPool(provider.address.host, provider.address.port, provider=provider, http2=http2)


class Host:
    """A sidecar with an old version. `seen` lists the requests of the latest version."""

    def __init__(self, stack):
        self._stack = stack
        self.seen = []
        self.said = []

    async def version(self, page, check=None):
        seen = self.seen = []

        async def handle(request):
            if request.path == "/healthz":
                return web.Response()
            seen.append(f"{request.method} {request.path}")
            return await page(request)

        port = free_port()
        if page is not None:
            runner = web.ServerRunner(web.Server(handle, handler_cancellation=True))
            await runner.setup()
            self._stack.push_async_callback(runner.cleanup)
            await web.TCPSite(runner, "127.0.0.1", port).start()
        return Provider(read_app_address(f"http://127.0.0.1:{port}"), check=check)

    async def serve(self, page):
        provider = await self.version(page)
        to = (provider.address.host, provider.address.port)
        sidecar = Sidecar(
            responder(), ("127.0.0.1", 0), to, provider=provider, on_app=lambda _: None
        )
        self.pool = sidecar.pool
        await sidecar.start()
        self._stack.push_async_callback(sidecar.stop, 0)
        headers = {"Host": HOST, "X-Forwarded-Proto": "https"}
        session = aiohttp.ClientSession(f"http://127.0.0.1:{sidecar.port}", headers=headers)
        self.session = await self._stack.enter_async_context(session)

    async def visit(self, path, method="GET", **options):
        async with self.session.request(method, path, allow_redirects=False, **options) as response:
            await response.read()
            return response.status

    async def deploy(self, page, *, check=None, timeout=WAIT_TIMEOUT, is_public=True, **options):
        """Return why the version is rejected, or ""."""
        new = pool_of(await self.version(page, check))
        checks = Checks(url=f"https://{HOST}", timeout=timeout, is_public=is_public, **options)
        try:
            await verify(self.pool, new, checks, self.said.append)
        except BrokenVersion as error:
            return str(error)
        return ""


@pytest.fixture
async def host():
    async with AsyncExitStack() as stack:
        yield Host(stack)


@pytest.mark.parametrize("check", [None, "/healthz"])
@pytest.mark.parametrize("status", [200, 401, 404])
async def test_an_idle_app_accepts_only_a_version_that_answers(host, status, check):
    await host.serve(answering(status))
    for page, seen in ((answering(500), "status 500"), (crash, "a closed"), (truncate, "a closed")):
        assert f"/ got {seen}" in await host.deploy(page, check=check)
    assert await host.deploy(answering(status), check=check) == ""
    assert any("health check" in line for line in host.said) == (check is not None)


async def test_a_version_that_hangs_is_rejected_and_delays_no_visitor(host):
    await host.serve(answering(200))
    deploy = asyncio.create_task(host.deploy(hang, timeout=0))
    assert await host.visit("/cart") == 200
    assert not deploy.done()
    assert "no response within 3 s" in await deploy


@pytest.mark.parametrize("status", [200, 404])
async def test_the_hosts_own_request_looks_like_a_visitors(host, status):
    await host.serve(allowing(HOST, "127.0.0.1", status=status))
    assert "status 400" in await host.deploy(allowing("127.0.0.1", "localhost", status=status))
    assert "status 500" in await host.deploy(allowing(HOST, status=500))
    assert await host.deploy(allowing(HOST, status=status)) == ""


async def test_the_hostname_that_visitors_use_is_preferred(host):
    await host.serve(allowing("shop.example.org"))
    assert await host.visit("/", headers={"Host": "shop.example.org"}) == 200
    assert "status 400" in await host.deploy(allowing("localhost"))


async def test_a_redirect_from_the_home_page_is_followed(host):
    def with_login(status):
        async def page(request):
            location = {"Location": f"https://{HOST}/login?next=/"}
            return web.Response(status=302 if request.path == "/" else status, headers=location)

        return page

    await host.serve(with_login(200))
    assert "status 500" in await host.deploy(with_login(500))
    assert await host.deploy(with_login(200)) == ""


async def test_a_redirect_loop_is_rejected_unless_the_old_version_loops_too(host):
    async def to_ever_longer_urls(request):
        return web.Response(status=302, headers={"Location": f"/login?next={request.path_qs}"})

    await host.serve(answering(200))
    for page in (to_itself, to_ever_longer_urls, linking("/cart", page=to_itself)):
        assert "got a redirect loop from the new version" in await host.deploy(page)
    await host.serve(to_itself)
    assert await host.deploy(to_itself) == ""


async def test_a_redirect_that_sets_a_cookie_is_no_loop(host):
    async def page(request):
        response = web.Response() if "seen" in request.cookies else await to_itself(request)
        response.set_cookie("seen", "1")
        return response

    await host.serve(answering(200))
    assert await host.deploy(page) == ""
    assert host.seen == ["GET /", "GET /"]


@pytest.mark.parametrize("status", [400, 500])
async def test_a_version_whose_linked_pages_fail_is_rejected(host, status):
    await host.serve(linking("/cart"))
    failure = await host.deploy(linking("/cart", page=answering(status)))
    assert f"/cart got status {status} from the new version, and status 200 from the old" in failure


async def test_a_version_may_lack_the_old_versions_pages(host):
    await host.serve(linking("/inbox", "/alerts"))
    assert await host.visit("/alerts") == 200
    assert await host.deploy(linking("/about")) == ""


async def test_only_harmless_links_of_a_public_app_are_followed(host):
    site = linking("/logout", "/notes/7/delete", "/private", "/about", robots=ROBOTS)
    await host.serve(site)
    assert await host.deploy(site) == ""
    assert host.seen == ["GET /", "GET /robots.txt", "GET /about"]
    assert not any("none of its links" in line for line in host.said)
    assert await host.deploy(site, is_public=False) == ""
    assert host.seen == ["GET /"]
    assert any("none of its links" in line and "--upstream-check" in line for line in host.said)


async def test_each_visitors_request_arrives_once_through_good_and_rejected_deploys(host):
    sent, arrived = [], []

    def logging_to_list(page):
        async def logged(request):
            if request.query or request.cookies:
                arrived.append(request.path_qs)
            return await page(request)

        return logged

    async def visit_repeatedly():
        while not is_over.is_set():
            sent.append(f"/paid?order={len(sent)}")
            assert await host.visit(sent[-1], headers={"Cookie": "session=1"}) == 200

    good, is_over = linking("/paid"), asyncio.Event()
    await host.serve(logging_to_list(good))
    visiting = asyncio.create_task(visit_repeatedly())
    for broken in (crash, to_itself, answering(400), answering(500)) * 5:
        assert await host.deploy(logging_to_list(good)) == ""
        assert await host.deploy(logging_to_list(broken)) != ""
    is_over.set()
    await visiting
    assert arrived == sent != []


async def test_a_cold_version_may_be_too_busy_for_its_health_check(host):
    """The health check shares the only worker with a first page that outlasts its timeout."""
    worker = asyncio.Lock()

    async def cold(request):
        async with worker:
            if request.path == "/":
                await asyncio.sleep(1.5)
        return web.Response()

    await host.serve(answering(200))
    provider = await host.version(cold, "/ready")
    provider.check_timeout = 1
    await verify(host.pool, pool_of(provider), Checks(), host.said.append)
    assert any(line.endswith("answered / with status 200.") for line in host.said)


@pytest.mark.parametrize("old", [None, answering(500), crash], ids=["down", "500", "crash"])
async def test_a_broken_version_can_be_replaced_but_not_without_evidence(host, old):
    await host.serve(old)
    assert await host.deploy(answering(200)) == ""
    assert await host.deploy(answering(404)) == ""
    assert "answered no read well" in await host.deploy(answering(500))


async def test_a_version_that_replaces_nothing_must_still_answer(host):
    async def deploy(page):
        provider = await host.version(page)
        new = AppPool(provider.address.host, provider.address.port, provider=provider)
        await verify(None, new, Checks(), host.said.append)

    await deploy(answering(404))
    with pytest.raises(BrokenVersion, match="/ got status 500 from the new version; see"):
        await deploy(answering(500))


async def test_skipping_the_comparison_keeps_the_health_check(host):
    await host.serve(answering(200))
    assert await host.deploy(answering(500), check="/healthz", skip_comparison=True) == ""
    assert host.seen == []
    failure = await host.deploy(answering(500), check="/", timeout=0, skip_comparison=True)
    assert "fails its health check" in failure


@pytest.mark.parametrize(
    ("old", "new", "is_accepted"),
    [("200", "200", True), ("200", "500", False), ("415", "415", True), ("", "", True)],
)
async def test_http2_apps_are_compared(old, new, is_accepted):
    """An empty status stands for a gRPC server that resets the stream of a GET."""
    authorities = []

    def serving(status):
        def script(connection):
            app = Http2HostConnection(connection, {})
            while True:
                for event in app.events():
                    if isinstance(event, h2.events.RequestReceived):
                        authorities.append(dict(event.headers)[b":authority"])
                        if status:
                            app.respond(event.stream_id, status=status)
                        else:
                            app.h2.reset_stream(event.stream_id, 2)
                            app.flush()

        return closing(Upstream(script))

    with serving(old) as first, serving(new) as second:
        pool = pool_of(Provider(read_app_address(first.address)), http2=True)
        version = pool_of(Provider(read_app_address(second.address)), http2=True)
        verifying = verify(pool, version, Checks(url=f"https://{HOST}"), lambda _: None)
        (result,) = await asyncio.gather(verifying, return_exceptions=True)
    assert result is None if is_accepted else isinstance(result, BrokenVersion)
    assert set(authorities) == {HOST.encode()}
