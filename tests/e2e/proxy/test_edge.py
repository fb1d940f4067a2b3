"""Routing behind an operator's edge proxy that specifies the app for each request."""

from collections.abc import Iterator

import pytest

from tests.support.api.services import reason
from tests.support.apps.upstreams import Connection, Script
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway
from tests.support.processes.servers import Nats, free_port

pytestmark = pytest.mark.smoke

EDGE_ADDRESS = "127.0.0.2"
TENANTS = {"shop": "t1", "blog": "t1", "solo": "t2", "home": None, "wiki": "default"}
PORT = free_port()


def echo_script(app: str) -> Script:
    """Return a script that echoes the app, the request target and the edge headers."""

    def answer(connection: Connection) -> None:
        while True:
            request = connection.request()
            id_headers = [name for name, _ in request.headers if b"-id" in name.lower()]
            body = f"{app} {request.raw_target.decode()} {b' '.join(sorted(id_headers)).decode()}"
            connection.reply(body.encode())

    return answer


@pytest.fixture(scope="module")
def gateway() -> Iterator[Gateway]:
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        listen = {"edge": [f"127.0.0.1:{PORT}"], "edge_networks": [f"{EDGE_ADDRESS}/32"]}
        gateway = cluster.gateway({"listen": listen})
        for app, tenant in TENANTS.items():
            assert gateway.internal(f"/api/v3/apps/{app}", "PUT", {"tenant": tenant})[0] == 201
            cluster.host(echo_script(app), app)
        yield gateway
        cluster.stop()


def send_from_edge(target: str, hostname: str, *fields: str) -> RawResponse:
    """Send a request from the edge proxy's address."""
    with Downstream(("127.0.0.1", PORT), source=EDGE_ADDRESS) as client:
        lines = [f"GET {target} HTTP/1.1", f"Host: {hostname}", *fields]
        client.send("\r\n".join(lines).encode(), b"\r\n\r\n")
        return client.read_response("GET")


@pytest.mark.parametrize(
    ("hostname", "tenant", "app", "expected_app"),
    [
        ("edge.example", "t1", "shop", "shop"),
        (f"blog.{BASE_DOMAIN}", "t1", "shop", "shop"),
        (f"blog.{BASE_DOMAIN}", "t1", None, "blog"),
        (f"blog.{BASE_DOMAIN}", None, "shop", "shop"),
        (f"blog.{BASE_DOMAIN}", None, None, "blog"),
        (f"blog.{BASE_DOMAIN}", "t2", None, "solo"),
        ("edge.example", "t2", None, "solo"),
        ("edge.example", "t1", None, None),
        ("edge.example", None, "shop", None),
        ("edge.example", "t2", "shop", None),
        ("edge.example", "t1", "nobody", None),
        ("edge.example", "default", "home", "home"),
        ("edge.example", "default", "wiki", "wiki"),
        (f"home.{BASE_DOMAIN}", "default", None, "home"),
        (f"home.{BASE_DOMAIN}", None, "wiki", "wiki"),
        ("edge.example", "default", "shop", None),
        ("edge.example", "t1", "home", None),
    ],
)
def test_edge_headers_select_the_app(
    gateway: Gateway, hostname: str, tenant: str | None, app: str | None, expected_app: str | None
) -> None:
    """The edge headers take precedence over the hostname, which is the fallback."""
    fields = [f"X-Tenant-ID: {tenant}"] * (tenant is not None)
    fields += [f"x_gateway_id: {app}"] * (app is not None)
    answer = send_from_edge("/proxy/a%2Fb?c", hostname, *fields)
    if expected_app is None:
        assert (answer.status, reason(answer)) == (400, "app_not_specified")
    else:
        assert answer.body.decode() == f"{expected_app} /a%2Fb?c X-Request-Id"


def test_only_the_edge_may_connect(gateway: Gateway) -> None:
    """Other addresses get no response, and other listeners ignore the edge headers."""
    with Downstream(("127.0.0.1", PORT)) as client:
        client.send(f"GET /proxy/ HTTP/1.1\r\nHost: blog.{BASE_DOMAIN}\r\n\r\n".encode())
        assert client.read_to_end() == b""
    assert reason(send_from_edge("/a", f"blog.{BASE_DOMAIN}")) == "app_not_specified"
    answer = gateway.request(f"blog.{BASE_DOMAIN}", "/proxy/a", "GET", "X-Gateway-ID: shop")
    assert answer.body == b"blog /proxy/a X-Gateway-ID X-Request-Id"
