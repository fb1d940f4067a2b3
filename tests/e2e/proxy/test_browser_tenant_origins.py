"""Forms that hide their origin, in a real browser: another site's login, and a neighbor's page."""

from collections.abc import Iterator
from contextlib import closing
from urllib.parse import parse_qs, urlencode, urlsplit

import pytest

from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import open_url
from tests.support.gateways.private_site import PrivateSite, run_private_site

pytestmark = pytest.mark.needs("chromium")

REFUSED = "You do not have access to this page"


def pages(connection: Connection, request: Request) -> None:
    """Serve `/form?to=URL`, which posts itself, `/bounce?to=URL`, and a page for other requests."""
    connection.read_body(request)
    url = urlsplit(request.raw_target.decode())
    to = parse_qs(url.query).get("to", [""])[0]
    html = "Content-Type: text/html"
    if url.path == "/form":
        form = f'<form method="post" action="{to}"><input name="code" value="1"></form>'
        page = f"{form}<script>document.forms[0].submit()</script>"
        connection.reply(page.encode(), "200 OK", html, "Referrer-Policy: no-referrer")
    elif url.path == "/bounce":
        connection.reply(b"", "307 Temporary Redirect", f"Location: {to}")
    else:
        seen = f"{request.method} {request.raw_target.decode()} [{request.header('cookie')}]"
        connection.reply(seen.encode(), "200 OK", html)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrivateSite]:
    with run_private_site(tmp_path_factory.mktemp("origins")) as site:
        site.put("tenants/rival", {})
        site.put("apps/neighbor", {"tenant": "rival"})
        yield site


@pytest.mark.parametrize("order", [("login", "neighbor", "detour"), ("detour", "login")])
async def test_a_login_returns_but_a_neighbor_cannot_write(
    site: PrivateSite, order: tuple[str, ...]
) -> None:
    shop = site.app(None, per_request(pages))
    neighbor = shop.replace(urlsplit(shop).netloc.partition(".")[0], "neighbor")
    with (
        closing(Upstream(per_request(pages))) as server,
        Chromium(*site.browser_flags()) as browser,
    ):
        other_site = f"{server.address}/"
        callback = f"{shop}/callback?state=1"

        def via(origin: str, path: str, to: str) -> str:
            return f"{origin}{path}?{urlencode({'to': to})}"

        def serve_neighbor(to: str) -> str:
            form = f'<form method="post" action="{to}"></form>'
            page = f"{form}<script>document.forms[0].submit()</script>"
            reply = {"status": 200, "body": page}
            hide = {"response": {"set": {"Referrer-Policy": "no-referrer"}}}
            site.put("apps/neighbor/rules", {"plugins": [{"headers": hide}, {"respond": reply}]})
            return neighbor

        async with open_url(browser, "about:blank", settle=False, check_errors=False) as tab:
            # The gateway has never seen these cookies, like those from before an upgrade.
            for name, same_site in (("session", "Lax"), ("attempt", "None")):
                cookie = {"name": name, "value": "1", "secure": True, "sameSite": same_site}
                await tab.page.command("Network.setCookie", url=shop, **cookie)
            for sender in order:
                await tab.page.command("Page.navigate", url="about:blank")
                await tab.page.wait_for("location.href === 'about:blank'")
                if sender == "login":
                    url = via(other_site, "form", callback)
                    expected = "POST //callback?state=1 [attempt=1]"
                else:
                    detour = via(other_site, "bounce", callback)
                    url = serve_neighbor(detour if sender == "detour" else callback)
                    expected = REFUSED
                await tab.page.command("Page.navigate", url=url)
                await tab.wait_text(expected)


UPLOAD_PAGE = """<form method="post" enctype="multipart/form-data" action="%s">
<input type="file" name="file"></form><script>
const files = new DataTransfer();
files.items.add(new File(["~".repeat(%d)], "scan.pdf"));
document.forms[0].file.files = files.files;
document.forms[0].submit();
</script>"""


@pytest.mark.parametrize("flags", [(), ("--disable-http2",)], ids=["http2", "http1"])
async def test_a_repeated_upload_arrives_once_and_whole(
    site: PrivateSite, flags: tuple[str, ...]
) -> None:
    size = 24_000_000
    uploads: list[tuple[str, int]] = []

    def receive(connection: Connection, request: Request) -> None:
        is_upload = request.method == "POST"
        position = len(uploads)
        if is_upload:
            uploads.append(("incomplete", 0))
        body = connection.read_body(request).body
        if is_upload:
            uploads[position] = request.raw_target.decode(), body.count(b"~")
        connection.reply(b"received", "200 OK", "Content-Type: text/html")

    shop = site.app(None, per_request(receive))
    page = (UPLOAD_PAGE % (f"{shop}upload?a=%2F", size)).encode()

    def send_form(connection: Connection, request: Request) -> None:
        connection.reply(page, "200 OK", "Content-Type: text/html", "Referrer-Policy: no-referrer")

    with (
        closing(Upstream(per_request(send_form))) as other_site,
        Chromium(*site.browser_flags(), *flags) as browser,
    ):
        async with open_url(browser, "about:blank", settle=False, check_errors=False) as tab:
            cookie = {"name": "attempt", "value": "1", "secure": True, "sameSite": "None"}
            await tab.page.command("Network.setCookie", url=shop, **cookie)
            await tab.page.command("Page.navigate", url=f"{other_site.address}/")
            await tab.wait_text("received")
            cookies = (await tab.page.command("Network.getCookies", urls=[shop]))["cookies"]
    assert len(cookies) == 3, "the gateway had the browser repeat the request"
    assert uploads == [("/upload?a=%2F", size)]
