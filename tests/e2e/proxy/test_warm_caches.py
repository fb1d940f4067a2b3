"""A request that a real gateway has just accepted is refused once the configuration changes.

Each test repeats the identical request, so that any cache on its path is warm: parsed headers,
hostname lookups, compiled rules, password hashes and client addresses.
"""

import os
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.api.api_keys import change_key, make_key
from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.plugin_gateway import PluginGateway
from tests.support.processes.servers import Valkey

ORIGIN = "https://shop.example"


@pytest.fixture(scope="module")
def plugged(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PluginGateway]:
    with PluginGateway(tmp_path_factory.mktemp("caches")) as plugged:
        yield plugged


def status(plugged: PluginGateway, hostname: str, *headers: str) -> int:
    return plugged.gateway.request(hostname, "/", "GET", *headers).status


def warm(plugged: PluginGateway, hostname: str, *headers: str) -> None:
    assert [status(plugged, hostname, *headers) for _ in range(3)] == [200] * 3


def basic_auth(password: str) -> dict[str, Any]:
    return {"basic_auth": {"users": {"anna": hash_password(password.encode(), os.urandom(16))}}}


def login(credentials: str) -> str:
    return f"Authorization: Basic {b64encode(credentials.encode()).decode()}"


def test_a_verified_password_is_valid_only_for_its_hash(plugged: PluginGateway) -> None:
    first = plugged.app([basic_auth("first")])
    second = plugged.app([basic_auth("second")])
    warm(plugged, first.hostname, login("anna:first"))
    assert status(plugged, first.hostname, login("eve:first")) == 401
    assert status(plugged, second.hostname, login("anna:first")) == 401
    # Wrong passwords are cached too.
    assert [status(plugged, first.hostname, login("anna:second")) for _ in range(2)] == [401, 401]
    plugged.put(first.app, "/rules", {"plugins": [basic_auth("second")]})
    assert status(plugged, first.hostname, login("anna:first")) == 401
    assert status(plugged, first.hostname, login("anna:second")) == 200


def test_forward_auth_is_consulted_again_after_a_logout(plugged: PluginGateway) -> None:
    logged_out = threading.Event()

    def verify(connection: Connection, request: Request) -> None:
        result = "401 Unauthorized" if logged_out.is_set() else "200 OK"
        connection.reply(b"", result, "Cache-Control: max-age=3600")

    with closing(Upstream(per_request(verify))) as service:
        host = plugged.app([{"forward_auth": {"url": f"http://127.0.0.1:{service.port}"}}])
        warm(plugged, host.hostname, "Cookie: session=1")
        logged_out.set()
        assert status(plugged, host.hostname, "Cookie: session=1") == 401


def test_an_admitted_address_is_refused_once_it_is_denied(plugged: PluginGateway) -> None:
    host = plugged.app([{"ip_filter": {"allow": ["127.0.0.0/8"]}}])
    warm(plugged, host.hostname)
    plugged.put(
        host.app, "/rules?force=true", {"plugins": [{"ip_filter": {"deny": ["127.0.0.0/8"]}}]}
    )
    assert status(plugged, host.hostname) == 403


@pytest.mark.parametrize(
    ("change", "expected"),
    [({"callers": ["keys"]}, 401), ({"exposure": "internal"}, 404), ({"state": "suspended"}, 503)],
    ids=["closed", "internal", "suspended"],
)
def test_a_cached_hostname_follows_the_policy_of_its_app(
    plugged: PluginGateway, change: dict[str, Any], expected: int
) -> None:
    host = plugged.app({})
    warm(plugged, host.hostname)
    plugged.put(host.app, "", change)
    assert status(plugged, host.hostname) == expected


def test_a_cached_hostname_is_removed_and_then_moves_to_another_app(plugged: PluginGateway) -> None:
    first = plugged.app({})
    second = plugged.app({})
    plugged.put(first.app, "", {"hostnames": ["moving.example"]})
    warm(plugged, "moving.example")
    plugged.put(first.app, "", {})
    assert status(plugged, "moving.example") == 404
    plugged.put(second.app, "", {"hostnames": ["moving.example"]})
    warm(plugged, "moving.example")
    assert (len(first.upstream.requests), len(second.upstream.requests)) == (3, 3)


def test_a_removed_cors_origin_is_no_longer_allowed(plugged: PluginGateway) -> None:
    host = plugged.app({})

    def allowed_origins() -> list[bytes]:
        origin = f"Origin: {ORIGIN}"
        preflight = (origin, "Access-Control-Request-Method: PUT")
        responses = [
            plugged.gateway.request(host.hostname, "/", "OPTIONS", *preflight),
            plugged.gateway.request(host.hostname, "/", "GET", origin),
        ]
        return [
            value
            for response in responses
            for value in response.header_values("access-control-allow-origin")
        ]

    plugged.put(host.app, "", {"origins": [ORIGIN]})
    assert allowed_origins() + allowed_origins() == [ORIGIN.encode()] * 4
    plugged.put(host.app, "", {"origins": ["https://other.example"]})
    assert allowed_origins() == []


def test_a_cached_api_key_follows_changes_made_through_the_api(plugged: PluginGateway) -> None:
    first = plugged.app({})
    second = plugged.app({})
    for host in (first, second):
        plugged.put(host.app, "", {"callers": ["keys"]})
    key_id, key = make_key(plugged.gateway, first.app)
    header = f"X-Api-Key: {key}"
    warm(plugged, first.hostname, header)
    assert status(plugged, second.hostname, header) == 403
    change_key(plugged.gateway, "POST", f"{key_id}/rotate", {"overlap": 2})
    # The cached entry must expire by time alone, because no record changes after this.
    wait_until(lambda: status(plugged, first.hostname, header) == 401)


def test_a_cached_rate_limit_refusal_ends_when_the_limit_is_raised(tmp_path: Path) -> None:
    with Valkey() as valkey:
        redis_settings = {"servers": [f"valkey://127.0.0.1:{valkey.port}"], "timeout": 1}
        with PluginGateway(tmp_path, {"redis": redis_settings}) as plugged:
            host = plugged.app({})
            plugged.put(host.app, "", {"limit": 1})
            wait_until(lambda: status(plugged, host.hostname) == 429)
            assert status(plugged, host.hostname) == 429
            plugged.put(host.app, "", {"limit": 100})
            assert status(plugged, host.hostname) == 200
