"""A stranger's WebSockets and streams end with every way of closing an app, on all gateways."""

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count

import pytest

from tests.support.apps.upstreams import HANDSHAKE, Connection, accept_websocket
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.tenant_gateways import Platform, run_platform

DENY = {"plugins": [{"ip_filter": {"deny": ["127.0.0.0/8"]}}]}
_NUMBERS = count()


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform(processes={"workers": 2}) as platform:
        platform.cluster.gateway(platform.settings)
        platform.call_ok("PUT", "policies/closed", DENY)
        yield platform


def hold(connection: Connection) -> None:
    request = connection.head()
    if request.header_values("upgrade"):
        accept_websocket(connection, request)
    else:
        connection.send(b"HTTP/1.1 200 OK\r\n\r\nbegun")
    connection.wait_closed()


def open_streams(platform: Platform, hostname: str, stack: ExitStack) -> list[Downstream]:
    streams = []
    for gateway in platform.cluster.gateways * 2:
        socket, download = (stack.enter_context(gateway.downstream()) for _ in range(2))
        socket.send(HANDSHAKE.format(hostname=hostname).encode())
        assert socket.final_head().status == 101
        download.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        download.read_until(b"begun")
        streams += [socket, download]
    return streams


def new_app(platform: Platform, tenant: str = "") -> tuple[str, str]:
    """Return the ID and the hostname of a public app, by default in a tenant of the same name."""
    app = f"open-{next(_NUMBERS)}"
    platform.call_ok("PUT", f"apps/{app}?wait=30", {"tenant": tenant or app})
    return app, platform.cluster.host(hold, app).hostname


def test_closing_an_app_ends_only_its_streams(platform: Platform) -> None:
    changes = [
        ("PATCH", "apps/{}", {"callers": ["keys"]}),
        ("PATCH", "apps/{}", {"exposure": "internal"}),
        ("PATCH", "apps/{}", {"state": "suspended"}),
        ("PATCH", "apps/{}", {"state": "retired"}),
        ("PUT", "apps/{}/rules", DENY),
        ("PUT", "tenants/{}", {"suspended": True}),
        ("DELETE", "apps/{}", None),
    ]
    with ExitStack() as stack:
        other, other_hostname = new_app(platform, "default")
        bystanders = open_streams(platform, other_hostname, stack)
        platform.call_ok("PATCH", f"apps/{other}", {"origins": ["https://ui.example"]})
        platform.call_ok("PUT", f"apps/{other}/rules", {"plugins": [{"compress": {}}]})
        for method, path, body in changes:
            app, hostname = new_app(platform)
            streams = open_streams(platform, hostname, stack)
            platform.call_ok(method, path.format(app), body)
            assert all(stream.closed() for stream in streams), (path, body)
        assert not any(stream.closed(0.05) for stream in bystanders)
        platform.call_ok("PATCH", f"apps/{other}", {"policy": "closed"})
        assert all(stream.closed() for stream in bystanders)


def test_a_route_ends_with_the_app_behind_it(platform: Platform) -> None:
    front, hostname = new_app(platform)
    back, _ = new_app(platform, front)
    rules = {"routes": [{"name": "all", "to": "back"}], "upstreams": {"back": {"app": back}}}
    platform.call_ok("PUT", f"apps/{front}/rules?wait=30", rules)
    with ExitStack() as stack:
        streams = open_streams(platform, hostname, stack)
        platform.call_ok("PATCH", f"apps/{back}", {"state": "suspended"})
        assert all(stream.closed() for stream in streams)


def test_streams_end_when_their_route_leads_elsewhere(platform: Platform) -> None:
    front, hostname = new_app(platform)
    back, _ = new_app(platform, front)
    upstreams = {"back": {"app": back}, "renamed": {"app": back}, "closed": {"status": 403}}

    def route_to(to: object) -> None:
        rules = {"routes": [{"name": "all", "to": to}], "upstreams": upstreams}
        platform.call_ok("PUT", f"apps/{front}/rules?wait=30&force=true", rules)

    with ExitStack() as stack:
        streams = open_streams(platform, hostname, stack)
        route_to({"hosts": 1, "back": 99})
        assert not any(stream.closed(0.05) for stream in streams)
        route_to({"hosts": 0, "back": 100})
        assert all(stream.closed() for stream in streams)

        streams = open_streams(platform, hostname, stack)
        route_to("renamed")
        assert not any(stream.closed(0.05) for stream in streams)
        route_to("closed")
        assert all(stream.closed() for stream in streams)


def test_a_platform_guard_ends_streams(platform: Platform) -> None:
    with ExitStack() as stack:
        streams = open_streams(platform, new_app(platform)[1], stack)
        stack.callback(platform.call_ok, "PUT", "plugins?wait=30&force=true", {})
        platform.call_ok("PUT", "plugins", DENY)
        assert all(stream.closed() for stream in streams)
