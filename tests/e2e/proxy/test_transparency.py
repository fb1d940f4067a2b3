"""Real clients and apps see the same through a default installation as they do without it.

Each test runs one visit twice. `same` compares what the client and the app saw, apart from the
differences that docs/apps/frameworks.md lists. A test of such a difference names its row.
"""

import asyncio
import contextlib
import hashlib
import json
import os
import random
import shutil
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.support.browsers.browser import Chromium
from tests.support.gateways.gateway import wait_until
from tests.support.paths import DATA_DIR
from tests.support.processes.servers import WAIT_TIMEOUT, find_binary
from tests.support.processes.third_party import CommandServer, npm_install
from tests.support.transparency import apps
from tests.support.transparency.bad_link import bad_link
from tests.support.transparency.differences import DIFFERENCES, without_headers_of
from tests.support.transparency.site import Address, App, Site, installation

MIB = 1 << 20
FILE = random.Random(1).randbytes(20 * MIB)
JOURNAL = apps.Journal()

both_protocols = pytest.mark.parametrize("http2", [False, True], ids=["http1", "http2"])


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with installation(tmp_path_factory.mktemp("m")) as site:
        yield site


@pytest.fixture(scope="module")
def asgi_port() -> Iterator[int]:
    with apps.asgi_app(JOURNAL) as port:
        yield port


@pytest.fixture(scope="module")
def shop(site: Site, asgi_port: int) -> App:
    return site.serve("shop", asgi_port)


@pytest.fixture(scope="module")
def notes(site: Site) -> Iterator[App]:
    with apps.wsgi_app(JOURNAL) as port:
        yield site.serve("notes", port)


@pytest.fixture(scope="module", params=["host", "url"])
def inbox(site: Site, request: pytest.FixtureRequest) -> Iterator[App]:
    with apps.early_app(JOURNAL) as port:
        serve = site.serve if request.param == "host" else site.serve_as_url
        yield serve(f"inbox-{request.param}", port)


@dataclass(frozen=True, slots=True)
class Seen:
    """What the client and the app saw during a visit."""

    client: Any
    app: list[dict[str, Any]]


def observe(address: Address, visit: Callable[[Address], object], *differences: str) -> Seen:
    JOURNAL.requests.clear()
    result = visit(address)
    wait_until(lambda: all(request.ending for request in JOURNAL.requests))

    def comparable(headers: Any, added: str) -> list[tuple[str, str]]:
        # The two visits have different addresses and times.
        own = ((name, value) for name, value in headers if name not in ("host", "date"))
        return without_headers_of(own, added, "Framing", *differences)

    if isinstance(result, httpx.Response):
        headers = comparable(result.headers.multi_items(), "Response headers")
        result = result.status_code, result.text, headers
    requests = [
        {
            "request": f"{request.method} {request.target}",
            "headers": comparable(request.headers, "Request headers"),
            "size": len(request.body),
            "body": hashlib.sha256(request.body).hexdigest(),
            "ending": request.ending,
        }
        for request in JOURNAL.requests
    ]
    return Seen(result, requests)


def same(app: App, visit: Callable[[Address], object], *differences: str) -> Seen:
    """Assert that a visit is the same directly and through the gateway, and return it."""
    direct = observe(app.direct, visit, *differences)
    proxied = observe(app.proxied, visit, *differences)
    assert proxied.client == direct.client
    assert proxied.app == direct.app
    return direct


def output_of(command: list[str], **options: Any) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, timeout=WAIT_TIMEOUT, **options)
    return str(done.stdout.decode())


def file_of(size: int) -> dict[str, Any]:
    """Return a body for httpx, whose HTTP/2 client is slow unless the parts are small."""
    parts = (FILE[start : min(start + 65_536, size)] for start in range(0, size, 65_536))
    return {"content": parts, "headers": {"Content-Length": str(size)}}


def wait_until_received(size: int) -> None:
    wait_until(
        lambda: sum(len(request.body) for request in JOURNAL.requests) == size,
        description=f"the app to receive {size} bytes",
    )


def node_environment(address: Address) -> dict[str, str]:
    preload = f"--require {DATA_DIR / 'apps/loopback.js'}"
    variables = {"AT": "127.0.0.1", "NODE_EXTRA_CA_CERTS": str(address.root)}
    return {**os.environ, **variables, "NODE_OPTIONS": preload}


def test_the_docs_list_the_differences_that_are_tested() -> None:
    assert set(DIFFERENCES) == {
        *("Request headers", "Response headers", "Framing", "Uploads", "Compression"),
        "Time limits",  # in tests/e2e/transport/test_timeouts.py
    }


# ---- uploads ----


@both_protocols
@pytest.mark.parametrize("size", [0, 7, 3 * MIB, len(FILE)])
def test_an_upload(shop: App, size: int, http2: bool) -> None:
    def visit(address: Address) -> httpx.Response:
        with address.httpx(http2=http2) as client:
            return client.put("/files/a?name=%2F+b", **file_of(size))

    assert same(shop, visit).client[:2] == (200, str(size))


@pytest.mark.parametrize("version", ["--http1.1", "--http2-prior-knowledge"])
def test_a_slow_upload(notes: App, version: str, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(FILE[:300_000])

    def visit(address: Address) -> str:
        options = ["--limit-rate", "200k", "--upload-file", str(file)]
        return output_of(address.curl("/1", *options, *[version] * (address.scheme == "https")))

    assert same(notes, visit).client == "stored 300000"


@pytest.mark.parametrize("version", ["--http1.1", "--http2-prior-knowledge"])
def test_an_interrupted_upload(shop: App, version: str, tmp_path: Path) -> None:
    """The app can keep the start, and can tell that the rest is missing."""
    file = tmp_path / "file"
    file.write_bytes(FILE[: 12 * MIB])

    def visit(address: Address) -> tuple[bool, bool]:
        options = ["--limit-rate", "1M", "--max-time", "2", "--write-out", "%{size_upload}"]
        options += ["--upload-file", str(file), *[version] * (address.scheme == "https")]
        sent = int(output_of(address.curl("/files/a", *options)))
        wait_until(lambda: JOURNAL.requests and JOURNAL.requests[0].ending)
        kept = JOURNAL.requests[0].body
        result = FILE.startswith(kept), len(kept) > sent // 2
        kept.clear()  # where the link breaks differs from run to run
        return result

    seen = same(shop, visit)
    assert (seen.client, seen.app[0]["ending"]) == ((True, True), "broken off")


@both_protocols
@pytest.mark.parametrize(
    "headers",
    [
        {"Tus-Resumable": "1.0.0", "Upload-Offset": "0", "Content-Length": str(2 * MIB)},
        {"Upload-Complete": "?1", "Content-Length": str(2 * MIB)},
        {},
    ],
    ids=["tus", "ietf", "chunked"],
)
def test_an_upload_that_the_app_follows(shop: App, headers: dict[str, str], http2: bool) -> None:
    """A resumable upload, or one that stays open, reaches the app while it is being sent."""

    def parts() -> Iterator[bytes]:
        yield FILE[:MIB]
        wait_until_received(MIB)
        yield FILE[MIB : 2 * MIB]

    def visit(address: Address) -> httpx.Response:
        with address.httpx(http2=http2) as client:
            return client.patch("/files/a", content=parts(), headers=headers)

    assert same(shop, visit).client[:2] == (200, str(2 * MIB))


def test_a_chunked_upload(shop: App, notes: App) -> None:
    """Node.js sends no length after `write`. Only the gateway lets the WSGI app read that body."""
    script = """
        const url = process.argv[1];
        const request = require(url.split(':')[0]).request(url, { method: 'PUT' });
        request.on('response', (response) => response.pipe(process.stdout));
        request.write('my text');
        request.end();
    """

    def visit(address: Address) -> str:
        command = [find_binary("node"), "--eval", script, f"{address.url}/files/a"]
        return output_of(command, env=node_environment(address))

    assert same(shop, visit).client == "7"
    assert observe(notes.proxied, visit, "Framing").client == "stored 7"


@both_protocols
def test_an_unfinished_upload_occupies_no_worker(notes: App, http2: bool) -> None:
    """Directly, the only worker would wait for the rest of the upload."""

    def visit(address: Address) -> httpx.Response:
        def parts() -> Iterator[bytes]:
            yield FILE[: 8 * MIB]
            with address.httpx() as other_visitor:
                assert other_visitor.get("/page").status_code == 200
            yield FILE[8 * MIB : 9 * MIB]

        with address.httpx(http2=http2) as client:
            return client.put("/1", content=parts(), headers={"Content-Length": str(9 * MIB)})

    seen = observe(notes.proxied, visit, "Uploads")
    assert [(item["request"], item["size"]) for item in seen.app] == [
        ("GET /page", 0),
        ("PUT /1", 9 * MIB),
    ]


@both_protocols
@pytest.mark.parametrize("size", [12 * MIB, len(FILE)], ids=["collected", "streamed"])
def test_an_app_that_answers_before_it_reads(inbox: App, size: int, http2: bool) -> None:
    def visit(address: Address) -> httpx.Response:
        with address.httpx(http2=http2) as client:
            return client.post("/202", **file_of(size))

    seen = same(inbox, visit)
    assert (seen.client[0], seen.app[0]["size"]) == (202, size)


@pytest.mark.parametrize("version", ["--http1.1", "--http2"])
@pytest.mark.parametrize("is_chunked", [False, True], ids=["sized", "chunked"])
def test_curl_goes_on_after_an_early_answer(
    inbox: App, is_chunked: bool, version: str, tmp_path: Path
) -> None:
    """Unlike httpx, curl reads while it sends, and stops if it is told to."""
    file = tmp_path / "file"
    file.write_bytes(FILE)

    def visit(address: Address) -> str:
        options = ["--request", "POST", "--header", "Expect:", "--write-out", "%{http_code}"]
        options += ["--upload-file", "-" if is_chunked else str(file)]
        with file.open("rb") as piped:
            command = address.curl("/202", *options, *[version] * (address.scheme == "https"))
            return output_of(command, stdin=piped)

    seen = same(inbox, visit)
    assert (seen.client, seen.app[0]["size"]) == ("202", len(FILE))


def test_a_body_that_stays_open_beyond_its_answer(inbox: App) -> None:
    """The client ends its request only after it has read the whole answer."""
    script = """
        const url = process.argv[1];
        const request = require(url.split(':')[0]).request(url, { method: 'POST' });
        request.on('response', (response) => response.resume().on('end', () => {
          request.end('after');
          console.log(response.statusCode);
        }));
        request.write('before ');
    """

    def visit(address: Address) -> str:
        command = [find_binary("node"), "--eval", script, f"{address.url}/202"]
        return output_of(command, env=node_environment(address))

    seen = same(inbox, visit)
    assert (seen.client, seen.app[0]["size"]) == ("202\n", len("before after"))


@pytest.mark.parametrize("size", [3 * MIB, len(FILE)], ids=["collected", "streamed"])
def test_an_app_that_refuses_before_it_reads(inbox: App, size: int, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(FILE[:size])

    def visit(address: Address) -> str:
        options = ("--http1.1", "--data-binary", f"@{file}", "--write-out", "%{http_code}")
        return output_of(address.curl("/413", *options))

    assert same(inbox, visit).client == "413"


@pytest.fixture(scope="module")
def tus(site: Site, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[App, Path]]:
    """The real tus server, and the folder with its packages and its uploads."""
    folder = tmp_path_factory.mktemp("tus")
    for name in ("package.json", "tus_app.js"):
        shutil.copy(DATA_DIR / "apps" / name, folder)
    npm_install(folder)
    command = ["env", "PORT={port}", f"FILES={folder}", "node", str(folder / "tus_app.js")]
    with CommandServer(command) as server:
        yield site.serve("files", server.port), folder


@pytest.mark.external
@pytest.mark.parametrize("is_silent", [False, True], ids=["reset", "silent"])
@pytest.mark.parametrize("size", [12_000_000, 24_000_000])
async def test_tus_on_a_bad_link(tus: tuple[App, Path], size: int, is_silent: bool) -> None:
    app, folder = tus
    script = f"""
        const upload = new (require('tus-js-client').Upload)(Buffer.alloc({size}, 'smart'), {{
          endpoint: process.argv[1],
          onError: (error) => console.log(JSON.stringify({{ error: error.message }})),
          onSuccess: () => console.log(JSON.stringify({{ name: upload.url.split('/').pop() }})),
        }});
        upload.start();
    """
    for address in (app.direct, app.proxied):
        async with bad_link(address.port, is_silent=is_silent) as port:
            url = f"{replace(address, port=port).url}/files"
            client = await asyncio.create_subprocess_exec(
                *(find_binary("node"), "--eval", script, url),
                cwd=folder,
                env=node_environment(address),
                stdout=subprocess.PIPE,
            )
            result = json.loads((await client.communicate())[0])
        assert "error" not in result, address
        is_intact = (folder / result["name"]).read_bytes() == b"smart" * (size // 5)
        assert is_intact, address


# ---- responses that take their time ----


@both_protocols
def test_a_long_poll(shop: App, http2: bool) -> None:
    def visit(address: Address) -> str:
        command = address.curl("/poll", *["--http1.1"] * (not http2))
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as poll:
            wait_until(lambda: JOURNAL.requests)
            with address.httpx() as other_visitor:
                other_visitor.put("/files/message", content=b"news")
            assert poll.poll() is None
            JOURNAL.messages.release()
            return poll.communicate(timeout=WAIT_TIMEOUT)[0]

    assert same(shop, visit).client == '"news"'


@both_protocols
def test_a_streamed_answer_to_a_post(shop: App, http2: bool) -> None:
    """The app sends each event only after the client has received the previous one."""

    def visit(address: Address) -> list[str]:
        events = []
        with (
            address.httpx(http2=http2) as client,
            client.stream("POST", "/chat", json={}) as answer,
        ):
            for event in filter(None, answer.iter_lines()):
                events.append(event)
                JOURNAL.messages.release()
        return events

    assert same(shop, visit).client == ["data: 0", "data: 1", "data: 2"]


# ---- a shared cache ----


@contextlib.contextmanager
def shared_cache(address: Address, folder: Path) -> Iterator[Address]:
    """Run nginx as a cache in front of an address."""
    folder.mkdir()
    server = CommandServer([find_binary("nginx"), "-p", str(folder), "-c", "conf", "-e", "stderr"])
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (folder / "conf").write_text(f"""
        daemon off; master_process off; pid pid; events {{}}
        http {{
            access_log off; {" ".join(f"{kind}_temp_path temp;" for kind in kinds)}
            proxy_cache_path cache keys_zone=pages:1m;
            server {{
                listen 127.0.0.1:{server.port};
                location / {{
                    proxy_pass {address.scheme}://127.0.0.1:{address.port};
                    proxy_set_header Host {address.hostname};
                    proxy_ssl_server_name on; proxy_ssl_name {address.hostname};
                    proxy_http_version 1.1; proxy_cache pages; proxy_cache_revalidate on;
                    add_header X-Cache $upstream_cache_status;
                }}
            }}
        }}
    """)
    with server:
        yield replace(address, scheme="http", port=server.port)


def test_compress_behind_a_shared_cache(site: Site, asgi_port: int, tmp_path: Path) -> None:
    """Each client gets a page that it can read, also after the cache has revalidated its copy."""
    rules = tmp_path / "rules.toml"
    rules.write_text("plugins = [{ compress = {} }]")
    site.run("apps", "create", "blog")
    site.run("apps", "rules", "set", "blog", str(rules))
    blog = site.serve("blog", asgi_port)
    browser, plain = {"Accept-Encoding": "gzip"}, {"Accept-Encoding": "identity"}

    def through_cache(address: Address) -> list[object]:
        with shared_cache(address, tmp_path / address.scheme) as cache, cache.httpx() as client:
            first = client.get("/page", headers=browser)
            assert ("content-encoding" in first.headers) == (address is blog.proxied)
            wait_until(
                lambda: client.get("/page", headers=browser).headers["x-cache"] == "REVALIDATED"
            )
            last = client.get("/page", headers=plain)
        return [first.text, last.text, last.headers.get("content-encoding")]

    def revalidate(address: Address) -> httpx.Response:
        with address.httpx() as client:
            page = client.get("/page", headers=browser)
            answer = client.get("/page", headers=browser | {"If-None-Match": page.headers["etag"]})
        # Unlike nginx, Apache and browsers replace the headers of their copy with these.
        assert answer.headers["vary"] == page.headers["vary"]
        return answer

    # The app sees one request more for each encoding that the cache stores.
    for address in (blog.direct, blog.proxied):
        assert through_cache(address) == [apps.PAGE, apps.PAGE, None]
    assert same(blog, revalidate, "Compression").client[0] == 304


# ---- the app's own logins ----


def test_a_login_that_returns_from_another_site(shop: App) -> None:
    """SAML and `form_post` providers send a form, which may hide its origin."""
    provider = f"id.example:{shop.direct.port}"
    flags = ("--host-resolver-rules=MAP * 127.0.0.1", "--ignore-certificate-errors")

    async def log_in(address: Address) -> str:
        async with browser.page(f"{address.url}/login?provider={provider}") as page:
            await page.wait_for("location.pathname + document.readyState == '/callbackcomplete'")
            return str(await page.evaluate("document.body.innerText"))

    def visit(address: Address) -> object:
        text = asyncio.run(log_in(address))
        # Chromium's other headers depend on the scheme, and the provider is not behind the gateway.
        callbacks = [request for request in JOURNAL.requests if request.method == "POST"]
        JOURNAL.requests.clear()
        return text, [(dict(call.headers).get("cookie"), call.body) for call in callbacks]

    with Chromium(*flags) as browser:
        assert same(shop, visit).client == ("Signed in", [("state=1", b"code=7")])


def test_a_basic_login_of_the_app_itself(site: Site, asgi_port: int) -> None:
    """Anna has one password at the gateway, and another in the app."""
    site.run_with_input("correct horse\n", "apps", "create", "drive", "--policy", "user:anna")
    exempt = ("--exempt", "/dav", apps.READY_PATH)
    site.run("policies", "set", "drive", *exempt, "--allow-key-group", "sync")
    key = site.run("api-keys", "create", "laptop", "--app", "drive", "--group", "sync").strip()
    drive = site.serve("drive", asgi_port)

    def visit(address: Address) -> list[str]:
        # With --anyauth, curl sends the password only after the app's 401.
        login = ("--user", f"anna:{apps.APP_PASSWORD}")
        with_key = ("--header", f"X-API-Key: {key}") * (address is drive.proxied)
        return [
            output_of(address.curl("/dav/me", *login, "--anyauth")),
            output_of(address.curl("/me", *login, *with_key)),
        ]

    assert same(drive, visit).client == ["anna", "anna"]
