"""A tunneled host whose list of apps is longer than an ordinary handshake."""

import json

import pytest

from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.messages import MAX_APPS_PER_HOST
from tests.support.apps.upstreams import serve
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.hosts.tunnel_hosts import TunneledHost


def start_host(gateway: Gateway, host_id: str, id_length: int) -> tuple[TunneledHost, list[str]]:
    apps = [
        f"{host_id}-{number:0{id_length - len(host_id) - 1}}" for number in range(MAX_APPS_PER_HOST)
    ]
    status, invited = gateway.internal("/api/v3/join-tokens", "POST", {"apps": [f"{host_id}-*"]})
    assert status == 201, invited
    token = JoinToken.parse(json.loads(invited)["join"])
    pins = {"pin": token.pins, "pin_file": gateway.folder / f"{host_id}.pins"}
    host = TunneledHost(
        gateway.cluster, apps[0], host_id, serve, token.urls, apps=apps, token=token.secret, **pins
    )
    return host, apps


def test_a_host_with_the_most_apps_serves_all_of_them(gateway: Gateway) -> None:
    host, apps = start_host(gateway, "many", id_length=60)
    try:
        for app in (apps[0], apps[-1]):
            wait_until(lambda app=app: status_of(gateway, app) == 200, description=gateway.log)
    finally:
        host.stop()


def test_a_list_that_is_still_too_long_is_explained(
    gateway: Gateway, caplog: pytest.LogCaptureFixture
) -> None:
    host, _ = start_host(gateway, "long", id_length=100)
    try:
        wait_until(lambda: "the list of apps is too long: divide it" in caplog.text)
    finally:
        host.stop()


def status_of(gateway: Gateway, app: str) -> int:
    with gateway.downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {app}.{BASE_DOMAIN}\r\n\r\n".encode())
        return client.read_response().status
