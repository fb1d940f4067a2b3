"""Applies infra/examples and the rules in docs/apps/frameworks.md to a gateway."""

import gzip
import json
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli import main
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Upstream,
    accept_websocket,
    per_request,
)
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import Cluster, Host
from tests.support.paths import REPO
from tests.support.processes.servers import Nats

EXAMPLES = REPO / "infra/examples"
MIB = 1 << 20
SERVICE_ADDRESS = re.compile(r"10\.0\.0\.\d+:(\d+)")


def code_block(page: str, heading: str, language: str) -> str:
    """Return the first code block in the given language under a heading."""
    text = (REPO / "docs" / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return text.split(f"```{language}\n")[1].split("```")[0]


def stand_in(connection: Connection, request: Request) -> None:
    """Respond as an app or, on the forward auth path, as authentik's outpost."""
    if request.header("upgrade"):
        accept_websocket(connection, request)
    elif request.header("expect"):
        connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        connection.wait_closed()
    elif request.raw_target.endswith(b"/auth/traefik"):
        if request.header("cookie") == "session=anna":
            identity = ("X-authentik-username: anna", "X-authentik-meta-app: wiki")
            connection.reply(b"", "200 OK", *identity, "X-Internal: 1")
        else:
            return_url = request.header("x-forwarded-host") + request.header("x-forwarded-uri")
            connection.reply(
                b"", "302 Found", f"Location: https://auth.example.com/?rd={return_url}"
            )
    else:
        connection.read_body(request)
        status = "404 Not Found" if b"missing" in request.raw_target else "200 OK"
        headers = ("Content-Type: text/html", "Server: stand-in", "X-Powered-By: PHP")
        connection.reply(b"page " * 400, status, *headers)


class Site:
    """One example on a gateway, with a stand-in for each of its servers.

    Attributes:
        host: The app's main server.
        hostname: The hostname that requests are sent to.
        services: The servers that the rules list by URL, by their port in the example.
    """

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.services: dict[int, Upstream] = {}
        self._cluster = cluster
        self._gateway = cluster.gateways[0]
        self._folder = folder
        self.hostname = ""
        self.host: Host

    def apply(self, example: str) -> None:
        """Apply a folder in infra/examples, and connect a host for its app."""
        (path,) = (EXAMPLES / example).glob("*.toml")
        text = path.read_text()
        ((app, settings),) = tomllib.loads(text)["apps"].items()
        self._run("apply", self._save(path.name, text))
        self.hostname = settings["hostnames"][0]
        self.host = self._cluster.host(per_request(stand_in), app)

    def apply_rules(self, heading: str) -> None:
        """Give a new app the rules in a section of docs/apps/frameworks.md."""
        app = self._cluster.new_app()
        self._run("apps", "create", app)
        self._run(
            "apps",
            "rules",
            "set",
            app,
            self._save("rules.toml", code_block("apps/frameworks.md", heading, "toml")),
        )
        self.host = self._cluster.host(per_request(stand_in), app)
        self.hostname = self.host.hostname

    def request(self, target: str, *headers: str, method: str = "GET") -> RawResponse:
        return self._gateway.request(self.hostname, target, method, *headers)

    def forwarded(self, target: str, *headers: str, port: int | None = None) -> Request:
        """Send a request, and return it as the main server or the service on `port` got it."""
        server = self.host.upstream if port is None else self.services[port]
        before = len(server.requests)
        answer = self.request(target, *headers)
        assert answer.status == 200, answer.body
        (request,) = server.requests[before:]
        assert request.header("host") == self.hostname
        return request

    def websocket(self, target: str) -> int:
        """Return the status of a WebSocket handshake."""
        handshake = HANDSHAKE.format(hostname=self.hostname).replace("/ws", target)
        with self._gateway.downstream() as client:
            client.send(handshake.encode())
            return client.head().status

    def upload(self, target: str, size: int) -> int:
        """Announce an upload, and return 100 if it may begin or else the error status."""
        head = (
            f"POST {target} HTTP/1.1\r\nHost: {self.hostname}\r\n"
            f"Content-Length: {size}\r\nExpect: 100-continue\r\n\r\n"
        )
        with self._gateway.downstream() as client:
            client.send(head.encode())
            return client.head().status

    def record(self) -> Any:
        return json.loads(self._gateway.internal(f"/api/v3/apps/{self.host.app}")[1])

    def _run(self, *words: str) -> None:
        endpoint = f"127.0.0.1:{self._gateway.internal_port}"
        assert main.main([*words, "--wait", "--wait-timeout", "60", "--endpoint", endpoint]) == 0

    def _save(self, filename: str, rules: str) -> str:
        for port in {int(port) for port in SERVICE_ADDRESS.findall(rules)}:
            self.services[port] = Upstream(per_request(stand_in))
        path = self._folder / filename
        path.write_text(
            SERVICE_ADDRESS.sub(lambda old: f"127.0.0.1:{self.services[int(old[1])].port}", rules)
        )
        return str(path)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            cluster.gateway()
            yield cluster
        finally:
            cluster.stop()


@pytest.fixture
def site(cluster: Cluster, tmp_path: Path) -> Iterator[Site]:
    site = Site(cluster, tmp_path)
    yield site
    for service in site.services.values():
        service.close()


def test_index_links_to_every_example() -> None:
    links = re.findall(r"\]\(([^)#]+)", (EXAMPLES / "README.md").read_text())
    assert [link for link in links if not (EXAMPLES / link).exists()] == []
    assert {path.name for path in EXAMPLES.iterdir() if path.is_dir()} <= set(links)


def test_nextcloud(site: Site) -> None:
    site.apply("nextcloud")
    document = "/cool/https%3A%2F%2Fcloud.example.com%2Fwopi%2Ffiles%2F7/ws?compat=/ws"
    for target in ("/browser/dist/cool.html", "/hosting/discovery", document):
        assert site.forwarded(target, port=9980).raw_target == target.encode()
    assert site.websocket(document) == 101
    prefixes = {
        "/onlyoffice": 80,
        "/push": 7867,
        "/standalone-signaling": 8081,
        "/whiteboard": 3002,
    }
    for prefix, port in prefixes.items():
        request = site.forwarded(f"{prefix}/a?b=1", "X-Forwarded-Prefix: /forged", port=port)
        assert request.raw_target == b"/a?b=1"
        assert request.header("x-forwarded-prefix") == prefix
    for target in ("/.well-known/carddav", "/.well-known/caldav"):
        answer = site.request(target, method="PROPFIND")
        assert (answer.status, answer.header("location")) == (301, "/remote.php/dav/")
    assert site.forwarded("/pushups").raw_target == b"/pushups"
    answer = site.request("/remote.php/dav/files/anna/", method="PROPFIND")
    assert answer.status == 200
    assert answer.header("strict-transport-security") == "max-age=31536000"
    assert answer.header("server") == answer.header("x-powered-by") == ""


def test_mastodon(site: Site) -> None:
    site.apply("mastodon")
    for target, port in (("/@anna", None), ("/api/v1/streaming/public", 4000)):
        request = site.forwarded(target, "X-Real-IP: 192.0.2.1", "Proxy: evil", port=port)
        assert (request.header("x-real-ip"), request.header("proxy")) == ("127.0.0.1", "")
    assert site.websocket("/api/v1/streaming?stream=user") == 101
    assert site.services[4000].requests[-1].header("upgrade") == "websocket"
    for target, cache_control in (
        ("/sw.js", "public, max-age=604800, must-revalidate"),
        ("/packs/app.js", "public, max-age=2419200, must-revalidate"),
        ("/system/media/1.png", "public, max-age=2419200, immutable"),
        ("/packs/missing.js", ""),
        ("/system/missing.png", ""),
        ("/@anna", ""),
    ):
        assert site.request(target).header("cache-control") == cache_control, target
    assert site.request("/system/media/1.png").header("x-content-type-options") == "nosniff"
    answer = site.request("/about", "Accept-Encoding: gzip")
    assert gzip.decompress(answer.body) == b"page " * 400
    assert answer.header("strict-transport-security") == "max-age=63072000; includeSubDomains"
    assert site.upload("/api/v2/media", 99 * MIB) == 100
    assert site.upload("/api/v2/media", 99 * MIB + 1) == 413
    site.host.upstream.kill()
    answer = site.request("/packs/app.js", "Accept: text/html")
    assert answer.body == b"<h1>Mastodon is unavailable</h1>"
    assert answer.header("cache-control") == "no-store"


def test_synapse(site: Site) -> None:
    site.apply("synapse")
    event = "/_matrix/federation/v1/event/%24a%2Fb%2bc%3Aexample.org?x=%2F"
    for target in (event, "/_matrix/client/v3/rooms/!a:b/state/m.room.name/", "/_synapse/client/x"):
        assert site.forwarded(target).raw_target == target.encode()
    assert site.request("/_synapse/admin/v1/users").status == 404
    assert site.request("/_synapse/client/../admin/v1/users").status == 400
    assert site.upload("/_matrix/media/v3/upload", 50 * MIB) == 100
    assert site.upload("/_matrix/media/v3/upload", 50 * MIB + 1) == 413
    for name, document in (
        ("server", {"m.server": "matrix.example.com:443"}),
        ("client", {"m.homeserver": {"base_url": "https://matrix.example.com"}}),
    ):
        site.hostname = "example.com"
        answer = site.request(f"/.well-known/matrix/{name}", "Origin: https://chat.example.org")
        assert (answer.status, json.loads(answer.body)) == (200, document)
        assert answer.header("content-type").startswith("application/json")
        assert answer.header("access-control-allow-origin") == "*"


def test_immich(site: Site) -> None:
    site.apply("immich")
    request = site.forwarded("/api/server/ping", "X-Real-IP: 192.0.2.1")
    assert request.header("x-real-ip") == request.header("x-forwarded-for") == "127.0.0.1"
    assert request.header("x-forwarded-proto") == "http"
    assert site.websocket("/api/socket.io/?transport=websocket") == 101
    assert site.upload("/api/assets", 50_000 * MIB) == 100
    assert site.upload("/api/assets", 50_000 * MIB + 1) == 413
    assert site.record()["timeouts"] == {"response_headers": 600, "idle": 600}


def test_authentik(site: Site) -> None:
    site.apply("authentik")
    answer = site.request("/page", "X-authentik-username: admin")
    assert answer.status == 302
    assert answer.header("location") == "https://auth.example.com/?rd=wiki.example.com/page"
    assert site.request("/outpost.goauthentik.io/../page").status == 400
    assert site.host.upstream.requests == []
    callback = "/outpost.goauthentik.io/callback?code=1"
    assert site.forwarded(callback, port=9000).raw_target == callback.encode()
    request = site.forwarded("/page", "Cookie: session=anna", "X-authentik-groups: admins")
    assert request.header("x-authentik-username") == "anna"
    assert request.header("x-authentik-meta-app") == "wiki"
    assert request.header("x-authentik-groups") == request.header("x-internal") == ""


def test_app_under_a_path_prefix(site: Site) -> None:
    site.apply_rules("Serve an app under a subpath")
    answer = site.request("/wiki?page=1")
    assert (answer.status, answer.header("location")) == (308, "/wiki/?page=1")
    for target, stripped in (("/wiki/", b"/"), ("/wiki/a?b=1", b"/a?b=1")):
        request = site.forwarded(target, port=3000)
        assert (request.raw_target, request.header("x-forwarded-prefix")) == (stripped, "/wiki")
    assert site.forwarded("/", "X-Forwarded-Prefix: /forged").header("x-forwarded-prefix") == ""


def test_x_real_ip(site: Site) -> None:
    site.apply_rules("X-Real-IP")
    assert site.forwarded("/", "X-Real-IP: 192.0.2.1").header("x-real-ip") == "127.0.0.1"
